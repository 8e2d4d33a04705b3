"""Compares ddiloco with three other libraries, with and without failures.

  pip install '.[peers]' && make .venv/torchft  # needs python3.13
  python -m experiments.perf.peers [--output=peers.json]

Three learners synchronize 0.5 M or 52 M parameters in 8 fragments, with H = 24
and an outer step without momentum. So ddiloco joins with such a step too.
It and gradientmail poll an S3 emulator (moto) ten times a second. A step only
adds noise to a sixteenth of the parameters and then sleeps, so that the speed
of JAX and PyTorch does not matter. ddiloco runs twice: with a JAX loop, and
with the PyTorch module and optimizer that torchft and gradientmail get.

- With the small model, a step lasts 0.2 s and a lease 3 s. The benchmark
  observes three periods of 19 s: without faults, after killing a learner, and
  after killing the syncer just after it has renewed its lease.
- With the large model, a step lasts 2 s and a lease 30 s, so that two cores can
  keep up. The benchmark observes 96 s without faults.

A pause lasts until the next step's parameters are ready. CPU time is that of
all learners, syncers, standbys and coordinators, with their steps but without
the store. It is divided by the parameters that all learners synchronize.

Not all figures are comparable:

- ddiloco and gradientmail send 4 bits per parameter. Their traffic is the
  bodies of the learners' requests and responses. ddiloco's upload includes its
  event log, but not its syncer, which `peer_hosts` counts.
- torchft has no syncer and sends float32. Its traffic is everything on the
  loopback interface.
- With drjax, all learners are one process, which sends nothing and fails as a
  whole. It merges the whole model once in 24 steps.
- Lost steps are the difference between two periods, so they are uncertain by
  one step, and can be negative.

The published figures are from one run. Those of ddiloco with PyTorch are in
none of the ratios. torchft runs on Python 3.13, as it has no build for 3.14.

- ddiloco needs less CPU time than gradientmail, but more than torchft, which
  encodes nothing.
- With the large model, its pause includes the pass over a fragment that adds a
  version to the unmerged steps. Overwriting needs no such pass. The encoding is
  not in that figure, because JAX runs it while the next step sleeps, whereas on
  an accelerator it would delay that step.
- With the large model, drjax's figures rest on a single sync.
"""

import collections
import contextlib
import importlib.metadata
import os
import pathlib
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

import ddiloco
from ddiloco.checks.chaos import s3
from experiments.perf import _torchft
from experiments.perf import peer_loops as loops
from experiments.perf.targets import Label, Table, Target, command

_PACKAGES = "ddiloco", "gradientmail", "torchft-nightly", "drjax"
_FAULT_TOLERANT = "gradientmail", "torchft-nightly"
_WITH_TORCH = "_ddiloco_torch"
_START_S = 300
_PAUSE, _CPU = "held for each sync, ms", "CPU per synced parameter, ns"


class Run(contextlib.ExitStack):
  """The processes of one system, which end with the block."""

  def __init__(
    self, system: str, folder: pathlib.Path, case: loops.Case = loops.SMALL
  ):
    super().__init__()
    self.case = case
    self.stretch_s = case.intervals * loops.INTERVAL * case.step_s
    self._processes: list[subprocess.Popen] = []
    self._system, self._folder = system, folder
    self._bodies = collections.Counter()
    self.learners: list[subprocess.Popen] = []
    self.syncer: subprocess.Popen | None = None

  def start(self) -> None:
    """Starts them, and returns once all learners have seen commits."""
    self._folder.mkdir(parents=True)
    if self._system == "drjax":
      self.learners = [self._loop(0)]
    elif self._system == "torchft":
      lighthouse = _torchft.run_lighthouse(2, self.case.lease_s)
      address, process = self.enter_context(lighthouse)
      self._processes.append(process)
      self._start_learners(address)
    else:
      self._start_on_a_store()
    for m in range(len(self.learners)):
      self._await(lambda m=m: len(set(self.steps(m)[2])) > 3)
    time.sleep(self.stretch_s / 2)  # every fragment has had its turn

  def _start_on_a_store(self) -> None:
    server = self.enter_context(contextlib.closing(s3.Server()))
    meter = self.enter_context(s3.proxy_of(server.port))
    meter.inject(self._count)
    self._to_syncers = self.enter_context(s3.proxy_of(server.port))
    bucket, host = server.new_bucket(), "http://127.0.0.1"
    endpoint = f"{host}:{self._to_syncers.port}"
    self._start_learners(f"{host}:{meter.port}", bucket, self._folder)
    if self._system == "gradientmail":
      self.syncer = self._loop(loops.SYNCER, endpoint, bucket)
      return
    self._await((self._folder / "0/cache/initial.npz").exists)
    url = server.url(bucket, port=self._to_syncers.port)
    where = f"--workdir={self._folder}/0", f"--exchange={url}"
    self.syncer = self._python("syncer", "ddiloco._launch.syncer", *where)
    if self.case.has_faults:
      self._await(lambda: self.steps(0).size)
      self._python("standby", "ddiloco._launch.syncer", "--standby", *where)

  def _start_learners(self, *where: Any) -> None:
    self.learners = [self._loop(m, *where) for m in range(loops.LEARNERS)]

  def _loop(self, learner: int, *where: Any) -> subprocess.Popen:
    return self._python(learner, loops.__name__, self._system, learner, *where)

  def _python(self, name: Any, *arguments: Any) -> subprocess.Popen:
    out = self.enter_context(open(self._folder / f"{name}.txt", "w"))
    threads = os.environ | {"OMP_NUM_THREADS": "1", "PJRT_NPROC": "1"}
    threads[loops.CASE_VARIABLE] = self.case.name
    python = _torchft.PYTHON if self._system == "torchft" else sys.executable
    line = [python, "-m", *map(str, arguments)]
    process = self.enter_context(
      subprocess.Popen(line, stdout=out, env=threads)
    )
    self.callback(process.kill)
    self._processes.append(process)
    return process

  def _await(self, condition: Callable[[], Any]) -> None:
    end_s = time.monotonic() + _START_S
    while not condition():
      if time.monotonic() > end_s or any(x.poll() for x in self.learners):
        sys.exit(f"error: {self._system} did not start; see above")
      time.sleep(0.2)

  def _count(self, request: Any) -> None:
    status, headers, body = request.forward()
    self._bodies.update(up=len(request.body), down=len(body))
    request.send(status, headers, body)

  def traffic(self) -> np.ndarray:
    """The bytes that all learners have sent, and received, so far."""
    if self.syncer:
      return np.array([self._bodies["up"], self._bodies["down"]])
    devices = pathlib.Path("/proc/net/dev").read_text()
    return np.full(2, int(devices.split("lo:")[1].split()[0]))

  def _measure_cpu_s(self) -> float:
    """The CPU time so far of all of the system's processes, without a store."""
    ticks = 0
    for process in self._processes:
      stat = pathlib.Path(f"/proc/{process.pid}/stat").read_text()
      user, system = stat.rpartition(")")[2].split()[11:13]
      ticks += int(user) + int(system)
    return ticks / os.sysconf("SC_CLK_TCK")

  def steps(self, learner: int, since_s: float = 0.0) -> np.ndarray:
    """What a learner has printed, [3, steps]."""
    lines = (self._folder / f"{learner}.txt").read_text().split("\n")[:-1]
    rows = [line.split() for line in lines if line[:1].isdigit()]
    steps = np.array(rows, float).reshape(-1, 3)
    return steps[steps[:, 0] >= since_s].T

  def await_renewal(self) -> None:
    """Returns when the syncer has just renewed its lease."""
    renewed = threading.Event()

    def note(request: Any) -> None:
      request.send(*request.forward())
      renewed.set()

    self._to_syncers.inject(note, "PUT .*/(lease|syncers)/", times=1)
    if not renewed.wait(_START_S):
      sys.exit(f"error: the syncer of {self._system} renews no lease")

  def stretch(self, victim: subprocess.Popen | None = None) -> np.ndarray:
    """Kills a process, if one is given; learner 0's steps from then on."""
    begun_s = time.monotonic()
    if victim:
      if victim.poll() is not None:
        sys.exit(f"error: a process of {self._system} has ended by itself")
      victim.kill()  # not waited for, or our standby would know at once
    time.sleep(self.stretch_s)
    return self.steps(0, begun_s)


def _longest_gap_s(run: Run, steps: np.ndarray) -> float:
  """The longest time without a commit, in a stretch that has just ended."""
  end_s, seen_s = time.monotonic(), steps[1, 1:][np.diff(steps[2]) > 0]
  return np.diff([end_s - run.stretch_s, *seen_s, end_s]).max()


# The titles of the keys that `observe` returns.
_TITLES = {
  "tokens/s of all": "tokens/s of all learners",
  "syncs in an interval": "syncs per 24 steps",
  "held between steps, median, ms": "pause between steps, median, ms",
  "held, 99th percentile, ms": "pause between steps, 99th percentile, ms",
  "held for each sync, ms": "total pause per sync, ms",
  "bits up, a synced value": "upload, bits per synced parameter",
  "bits down": "download, bits per synced parameter",
  "a learner dies: steps that another loses": (
    "a learner is killed: steps that another learner loses"
  ),
  "a learner dies: no commit for, s": (
    "a learner is killed: longest time without a commit, s"
  ),
  "the syncer dies: no commit for, s": (
    "the syncer is killed: longest time without a commit, s"
  ),
}


def observe(run: Run) -> dict[str, Any]:
  """What a system shows when all is calm, and after each death."""
  before, cpu_s, calm = run.traffic(), run._measure_cpu_s(), run.stretch()
  cpu_s = run._measure_cpu_s() - cpu_s
  held_ms, count = 1e3 * (calm[0, 1:] - calm[1, :-1]), calm.shape[1]
  syncs = np.count_nonzero(np.diff(calm[2]))
  fragments = loops.LAYERS if len(run.learners) == 1 else 1  # in a sync
  values = syncs * fragments * loops.LEARNERS * run.case.width**2
  speed = loops.LEARNERS * loops.TOKENS / np.diff(calm[0]).mean()
  column = {
    "tokens/s of all": speed,
    "syncs in an interval": syncs * loops.INTERVAL / count,
    "held between steps, median, ms": np.median(held_ms),
    "held, 99th percentile, ms": np.percentile(held_ms, 99),
    _PAUSE: held_ms.sum() / syncs,
    _CPU: 1e9 * cpu_s / values,
    "longest time without a commit, s": _longest_gap_s(run, calm),
  }
  if len(run.learners) > 1:
    up, down = 8 * (run.traffic() - before) / values
    column |= {"bits up, a synced value": up, "bits down": down}
  if len(run.learners) > 1 and run.case.has_faults:
    steps = run.stretch(run.learners[-1])
    column["a learner dies: steps that another loses"] = count - steps.shape[1]
    column["a learner dies: no commit for, s"] = _longest_gap_s(run, steps)
  if run.syncer and run.case.has_faults:
    run.await_renewal()
    steps = run.stretch(run.syncer)
    column["the syncer dies: no commit for, s"] = _longest_gap_s(run, steps)
  return column


def _compare(
  case: loops.Case, columns: dict[str, dict[str, Any]]
) -> Iterator[Target]:
  """Our costs, as multiples of the lowest of a fault-tolerant peer."""
  for what, name in (_PAUSE, "pause per sync"), (_CPU, "CPU time"):
    lowest = min(columns[peer][what] for peer in _FAULT_TOLERANT)
    yield Target(
      f"{case.name}: {name}, relative to the best fault-tolerant peer",
      columns["ddiloco"][what] / lowest,
      at_most=None if what == _CPU else 1,
    )


def measure(folder: pathlib.Path) -> Iterator[Target | Table]:
  """A table for each case, with a column for each system."""
  # The metadata of an editable install may be that of an earlier version.
  known = {
    "ddiloco": ddiloco.__version__,
    "torchft-nightly": _torchft.read_version(),
  }
  try:
    names = [
      f"{x} {known.get(x) or importlib.metadata.version(x)}" for x in _PACKAGES
    ]
  except importlib.metadata.PackageNotFoundError as error:
    sys.exit(f"error: {error}. Run: pip install '.[peers]'")
  names.append(f"{names[0]} with PyTorch")
  for case in loops.CASES.values():
    columns = {}
    for package in (*_PACKAGES, _WITH_TORCH):
      place = folder / str(case.width) / package
      with Run(package.partition("-")[0], place, case) as run:
        run.start()
        columns[package] = observe(run)
      print(f"{package} is measured with {case.name}", file=sys.stderr)
    rows = [
      [Label(x, _TITLES.get(x, x)), *(y.get(x) for y in columns.values())]
      for x in columns["ddiloco"]
    ]
    yield [[case.name, *names], *rows]
    yield from _compare(case, columns)


if __name__ == "__main__":
  command("peers", measure)
