"""Compares ddiloco with three other libraries, with and without failures.

  pip install '.[peers]'  # with Python 3.12 or newer
  python -m experiments.perf.peers [--output=peers.json]

Three learners train 0.5 M parameters in 8 fragments, with H = 24. Every step is
padded to 0.2 s, so that the speed of JAX and PyTorch does not matter. Leases
last 3 s. ddiloco and gradientmail poll an S3 emulator (moto) ten times a
second. The benchmark observes three periods of 19 s: without faults, after
killing a learner, and after killing the syncer just after it has renewed its
lease.

Not all figures are comparable:

- ddiloco and gradientmail send 4 bits per value, and their traffic is the
  bodies of the learners' requests and responses. ddiloco's upload includes its
  event log.
- torchft has no syncer and sends float32. Its traffic is everything on the
  loopback interface.
- With drjax, all learners are one process, which sends nothing and fails as a
  whole. It merges the whole model once in 24 steps.
- Step counts are accurate to one step, so a loss of -1 steps means none.

ddiloco sees a commit one step later than gradientmail. It sends an update or
applies a commit in two of every three steps. gradientmail synchronizes less
often, so more of its steps have no such work, and its median pause is shorter
in every run. Which of the two is better in the 99th percentile, and per sync,
varies between runs.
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

from ddiloco.chaos import proxy, s3
from experiments.perf import peer_loops as loops
from experiments.perf.targets import Label, Table, command

_PACKAGES = "ddiloco", "gradientmail", "torchft-nightly", "drjax"
_STRETCH_S = 4 * loops.INTERVAL * loops.STEP_S
_START_S = 120


class Run(contextlib.ExitStack):
  """The processes of one system, which end with the block."""

  def __init__(self, system: str, folder: pathlib.Path):
    super().__init__()
    self._system, self._folder = system, folder
    self._bodies = collections.Counter()
    self.learners: list[subprocess.Popen] = []
    self.syncer: subprocess.Popen | None = None

  def start(self) -> None:
    """Starts them, and returns once all learners have seen commits."""
    self._folder.mkdir()
    if self._system == "drjax":
      self.learners = [self._loop(0)]
    elif self._system == "torchft":
      from torchft.coordination import LighthouseServer

      dead_ms = round(1e3 * loops.DEAD_S)
      lighthouse = LighthouseServer("[::]:0", 2, dead_ms, 10, dead_ms)
      self.callback(lighthouse.shutdown)
      self._start_learners(lighthouse.address())
    else:
      self._start_on_a_store()
    for m in range(len(self.learners)):
      self._await(lambda m=m: len(set(self.steps(m)[2])) > 3)
    time.sleep(_STRETCH_S / 2)  # every fragment has had its turn

  def _start_on_a_store(self) -> None:
    server = self.enter_context(contextlib.closing(s3.Server()))
    meter = self.enter_context(proxy.proxy_of(server.port))
    meter.inject(self._count)
    self._to_syncers = self.enter_context(proxy.proxy_of(server.port))
    bucket, host = server.new_bucket(), "http://127.0.0.1"
    endpoint = f"{host}:{self._to_syncers.port}"
    self._start_learners(f"{host}:{meter.port}", bucket, self._folder)
    if self._system == "gradientmail":
      self.syncer = self._loop(loops.SYNCER, endpoint, bucket)
      return
    self._await((self._folder / "0/cache/initial.npz").exists)
    url = server.url(bucket, port=self._to_syncers.port)
    where = f"--workdir={self._folder}/0", f"--exchange={url}"
    self.syncer = self._python("syncer", "launch.syncer", *where)
    self._await(lambda: self.steps(0).size)
    self._python("standby", "launch.syncer", "--standby", *where)

  def _start_learners(self, *where: Any) -> None:
    self.learners = [self._loop(m, *where) for m in range(loops.LEARNERS)]

  def _loop(self, learner: int, *where: Any) -> subprocess.Popen:
    return self._python(learner, loops.__name__, self._system, learner, *where)

  def _python(self, name: Any, *arguments: Any) -> subprocess.Popen:
    out = self.enter_context(open(self._folder / f"{name}.txt", "w"))
    threads = os.environ | {"OMP_NUM_THREADS": "1", "PJRT_NPROC": "1"}
    line = [sys.executable, "-m", *map(str, arguments)]
    process = self.enter_context(
      subprocess.Popen(line, stdout=out, env=threads)
    )
    self.callback(process.kill)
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
    time.sleep(_STRETCH_S)
    return self.steps(0, begun_s)


def _longest_gap_s(steps: np.ndarray) -> float:
  """The longest time without a commit, in a stretch that has just ended."""
  end_s, seen_s = time.monotonic(), steps[1, 1:][np.diff(steps[2]) > 0]
  return np.diff([end_s - _STRETCH_S, *seen_s, end_s]).max()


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
  before, calm = run.traffic(), run.stretch()
  held_ms, count = 1e3 * (calm[0, 1:] - calm[1, :-1]), calm.shape[1]
  syncs = np.count_nonzero(np.diff(calm[2]))
  speed = loops.LEARNERS * loops.TOKENS / np.diff(calm[0]).mean()
  column = {
    "tokens/s of all": speed,
    "syncs in an interval": syncs * loops.INTERVAL / count,
    "held between steps, median, ms": np.median(held_ms),
    "held, 99th percentile, ms": np.percentile(held_ms, 99),
    "held for each sync, ms": held_ms.sum() / syncs,
    "longest time without a commit, s": _longest_gap_s(calm),
  }
  if len(run.learners) > 1:
    values = syncs * loops.LEARNERS * loops.WIDTH**2
    up, down = 8 * (run.traffic() - before) / values
    column |= {"bits up, a synced value": up, "bits down": down}
    steps = run.stretch(run.learners[-1])
    column["a learner dies: steps that another loses"] = count - steps.shape[1]
    column["a learner dies: no commit for, s"] = _longest_gap_s(steps)
  if run.syncer:
    run.await_renewal()
    steps = run.stretch(run.syncer)
    column["the syncer dies: no commit for, s"] = _longest_gap_s(steps)
  return column


def measure(folder: pathlib.Path) -> Iterator[Table]:
  """One table, with a column for each system."""
  try:
    names = [f"{x} {importlib.metadata.version(x)}" for x in _PACKAGES]
  except importlib.metadata.PackageNotFoundError as error:
    sys.exit(f"error: {error}. With Python 3.12+: pip install '.[peers]'")
  columns = []
  for package in _PACKAGES:
    with Run(package.partition("-")[0], folder / package) as run:
      run.start()
      columns.append(observe(run))
    print(package, "is measured", file=sys.stderr)
  rows = [
    [Label(what, _TITLES.get(what, what)), *(x.get(what) for x in columns)]
    for what in columns[0]
  ]
  yield [["", *names], *rows]


if __name__ == "__main__":
  command("peers", measure)
