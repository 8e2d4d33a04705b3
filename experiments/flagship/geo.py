"""Real processes on four network hosts of this machine, behind slow links.

The study `geo` measures them: `experiments/studies/geo.py`.
"""

import contextlib
import pathlib
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

from ddiloco import _shipped
from ddiloco.checks.chaos import s3
from ddiloco.engine.version import code_version
from ddiloco.live.run.exchanges import open_exchange
from ddiloco.live.run.monitor import Monitor
from ddiloco.live.run.stored_run import has_run, read_start
from ddiloco.planning.plan import model_of

from . import config as flagship

SITES = 4
GBPS = (5.0, 2.0)  # of the links between regions, as the paper has them
WAYS = "decoupled", "data-parallel"
LINKS = "no limit", *(f"as {gbps:g} Gbit/s" for gbps in GBPS)
PARAMETERS = 12e9  # of the model whose exchange is imitated
MEASURE_S, SETTLE_S = 30.0, 15.0
_BRIDGE, _NET = "ddiloco0", "10.77.0"
_HERE = f"{_NET}.254"  # where the server and the syncer are
_HOSTS = pathlib.Path("/etc/netns")
WAIT_S = 600.0  # for the next step
_FREE_MBPS = 1e4  # as good as none


def ip(command: str, tool: str = "ip") -> None:
  """Changes something about this machine's network."""
  subprocess.run([tool, *command.split()], check=True)


def _site(i: int) -> str:
  """The name of a site's network host, and of its link."""
  return f"ddiloco-site{i}"


def can_make_hosts() -> bool:
  """Whether this process may make network hosts; root of a container cannot."""
  if not all(map(shutil.which, ("ip", "tc", "unshare"))):
    return False
  probe = ["unshare", "--net", "ip", "link", "set", "lo", "up"]
  return not subprocess.call(probe, stderr=subprocess.DEVNULL)


@contextlib.contextmanager
def sites() -> Iterator[None]:
  """Makes a network host for each site, and a bridge that joins them."""
  names = [_site(i) for i in range(SITES)]
  ip(f"link add {_BRIDGE} type bridge")  # fails where another one measures
  try:
    ip(f"addr add {_HERE}/24 dev {_BRIDGE}")
    ip(f"link set {_BRIDGE} up")
    for i, name in enumerate(names):
      hosts = _HOSTS / name / "hosts"  # gloo looks its own address up
      hosts.parent.mkdir(parents=True)
      hosts.write_text(f"{_NET}.{i + 1} {socket.gethostname()}\n")
      ip(f"netns add {name}")
      ip(f"link add {name} type veth peer name eth0 netns {name}")
      ip(f"link set {name} master {_BRIDGE} up")
      ip(f"-n {name} addr add {_NET}.{i + 1}/24 dev eth0")
      ip(f"-n {name} link set eth0 up")
      ip(f"-n {name} link set lo up")
      ip(f"-n {name} route add default via {_HERE}")
    yield
  finally:
    links = [f"link del {name}" for name in (*names, _BRIDGE)]
    for command in (*links, *(f"netns del {name}" for name in names)):
      with contextlib.suppress(subprocess.CalledProcessError):
        ip(command)
    for name in names:
      shutil.rmtree(_HOSTS / name, ignore_errors=True)


def limit(mbps: float) -> None:
  """Makes each site's link so slow, both ways."""
  rate = f"root tbf rate {mbps * 1e3:.0f}kbit burst 16kb latency 300ms"
  for i in range(SITES):
    ip(f"qdisc replace dev {_site(i)} {rate}", tool="tc")
    ip(f"-n {_site(i)} qdisc replace dev eth0 {rate}", tool="tc")


@contextlib.contextmanager
def processes(folder: pathlib.Path, url: str, together: bool) -> Iterator[None]:
  """A syncer here and a process on each site: four learners, or one."""
  shared = [
    f"--config={flagship.__file__}:sites",
    "--config.recipe=none",
    "--config.merge.rule=rda",
    "--config.outer.learning_rate=0.7",
    "--config.sync.warmup_steps=0",
    f"--exchange={url}",
    f"--config.stop.tokens={10**9}",
    "--config.live.heartbeat_s=0.5",
    "--config.inner.learning_rate=0.001",  # as in the published runs
  ]
  if together:
    shared += [
      "--config.learners.count=1",
      f"--config.learners.processes=({SITES},)",
      f"--config.learners.devices=({SITES},)",
      f"--config.learners.batch_size=({SITES},)",
      "--config.learners.slowdown=(1.0,)",
      f"--config.sync.interval_steps={24 * 10**4}",  # it exchanges nothing else
    ]
  commands = [["syncer", *shared, f"--workdir={folder}/syncer"]]
  for i in range(SITES):
    who = [f"--learner={i}", f"--workdir={folder}/site{i}"]
    if together:
      meet = f"--coordinator={_NET}.1:29500"
      who = ["--learner=0", f"--process={i}", meet, f"--workdir={folder}/all"]
    commands.append(["learner", *shared, *who])
  started = []
  try:
    for i, command in enumerate(commands):
      where = ["ip", "netns", "exec", _site(i - 1)] if i else []
      command = [*where, *_shipped.python(), "-m", "ddiloco", *command]
      folder.mkdir(parents=True, exist_ok=True)
      with open(folder / f"{i}.log", "wb") as log:
        started.append(subprocess.Popen(command, stdout=log, stderr=log))
    yield
  finally:
    for process in started:
      process.kill()
    for process in started:
      process.wait()


class Onlooker:
  """Sees from here how the learners of a run go."""

  def __init__(self, url: str, learners: int):
    """Waits until each of them steps."""
    exchange, self._deadline_s = open_exchange(url), time.monotonic() + WAIT_S
    while not has_run(exchange):
      if time.monotonic() > self._deadline_s:
        raise RuntimeError("no run was started: read the logs in --output")
      time.sleep(1)
    _, self.config = read_start(exchange)
    self._monitor = Monitor(exchange, self.config)
    self._round, self._counted = 0, []
    members = self._monitor.view.members
    self._until(lambda: sum(m.steps > 0 for m in members.values()) == learners)

  def _until(self, condition: Callable[[], bool]) -> None:
    while not condition():
      if time.monotonic() > self._deadline_s:
        raise RuntimeError("nobody steps: read the logs in --output")
      time.sleep(0.05)
      self._monitor.poll()
      commit = self._monitor.view.commit
      if commit and commit.round > self._round:
        self._round = commit.round
        self._counted.append(len(commit.counted))

  def _look(self) -> tuple[float, int]:
    """The moment of the next step, and all steps so far."""
    members = self._monitor.view.members
    before = sum(member.steps for member in members.values())
    self._until(lambda: sum(m.steps for m in members.values()) > before)
    steps = sum(member.steps for member in members.values())
    return time.monotonic(), steps

  def measure(self) -> dict[str, float]:
    """What all learners do, from one step to another; each takes a sequence."""
    settled_s = time.monotonic() + SETTLE_S
    self._deadline_s = settled_s + WAIT_S
    self._until(lambda: time.monotonic() > settled_s)
    self._counted = []
    begin_s, first = end_s, last = self._look()
    while end_s < begin_s + MEASURE_S:
      end_s, last = self._look()
    counted, seconds = self._counted, end_s - begin_s
    steps_each = (last - first) / len(self._monitor.view.members)
    return {
      "sequences_per_s": (last - first) / seconds,
      "participants": sum(counted) / max(len(counted), 1),
      "rounds_per_step": len(counted) / steps_each,
    }


def _measured(
  onlooker: Onlooker, way: str, link: str, mbps: float
) -> dict[str, Any]:
  """What is kept of the running processes behind links of that speed."""
  limit(mbps)
  speeds = onlooker.measure()
  if way == "data-parallel":  # a step has everybody's sequences, and no round
    speeds = {"sequences_per_s": SITES * speeds["sequences_per_s"]}
  return speeds | {
    "labels": {"way": way, "link": link},
    "mbps": mbps,
    "config_hash": onlooker.config.digest,
    "code_version": code_version(),
  }


def slow_mbps(parameters: int, step_s: float) -> list[float]:
  """The links on which a model's copy takes as many steps as the real one's."""
  share = parameters / PARAMETERS * flagship.STEP_S / step_s
  return [1e3 * gbps * share for gbps in GBPS]


def measure(folder: pathlib.Path) -> Iterator[dict[str, Any]]:
  """What is kept of both ways on each link; `RuntimeError` without root."""
  if not can_make_hosts():
    raise RuntimeError(
      "network hosts take iproute2 and root; in a container, --privileged too"
    )
  signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # leaves no host
  shutil.rmtree(folder, ignore_errors=True)  # checkpoints of another run
  slow: list[float] = []
  with sites(), contextlib.closing(s3.Server(_HERE)) as server:
    for way in WAYS:
      url, together = server.url(server.new_bucket()), way == "data-parallel"
      limit(_FREE_MBPS)
      with processes(folder / way, url, together):
        onlooker = Onlooker(url, 1 if together else SITES)
        free = _measured(onlooker, way, LINKS[0], _FREE_MBPS)
        yield free
        if not slow:  # the first way's steps set the links of both
          step_s = SITES / free["sequences_per_s"]
          slow = slow_mbps(model_of(onlooker.config).parameters, step_s)
        for link, mbps in zip(LINKS[1:], slow, strict=True):
          yield _measured(onlooker, way, link, mbps)
