"""The processes of a rehearsal, and what can be seen of them from outside."""

import contextlib
import csv
import dataclasses
import os
import pathlib
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, TypeVar

import msgspec

from ddiloco import _shipped
from ddiloco._rehearsal import program, role, server
from ddiloco._rehearsal.links import ScaledLink
from ddiloco._rehearsal.measures import CompileTime
from ddiloco._rehearsal.scale import Scale, Weigher
from ddiloco.config import Config, learner_value
from ddiloco.live import workdir as workdir_lib
from ddiloco.live._store import parts
from ddiloco.protocol import keys, messages
from ddiloco.protocol.messages import Commit, Lease

_LOOK_S = 0.1
_LAST_LINES = 6
_NOWHERE = f"{server.HOST}:9"
# No process reads the user's credentials, or looks for a cloud's metadata.
ENVIRONMENT = {
  "AWS_ACCESS_KEY_ID": "rehearsal",
  "AWS_SECRET_ACCESS_KEY": "rehearsal",
  "AWS_CONFIG_FILE": os.devnull,
  "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
  "AWS_EC2_METADATA_DISABLED": "true",
  "GCE_METADATA_HOST": _NOWHERE,
  "GCE_METADATA_IP": _NOWHERE,
  "GCE_METADATA_ROOT": _NOWHERE,
  "NO_GCE_CHECK": "true",
  "TPU_SKIP_MDS_QUERY": "1",
  "JAX_PLATFORMS": "cpu",
  "PJRT_NPROC": "1",
}
_NOT_INHERITED = ("AWS_", "XLA_FLAGS", "MEGASCALE_", "TENSORSTORE_")
_T = TypeVar("_T")


class Failed(Exception):
  """The rehearsed run did not get through a stage; the message says why."""


class Committed(NamedTuple):
  """A commit, and when the store created it."""

  time_s: float
  commit: Commit


class Renewed(NamedTuple):
  """A write of a shard's lease."""

  time_s: float
  key: str
  lease: Lease


@dataclasses.dataclass
class Actor:
  """A syncer, or an island with all its processes."""

  name: str
  log: pathlib.Path
  processes: list[subprocess.Popen[bytes]]
  killed: bool = False

  def kill(self) -> None:
    """Sends SIGKILL. Its PIDs stay in use until `wait`."""
    self.killed = True
    for process in self.processes:
      if process.returncode is None:
        os.kill(process.pid, signal.SIGKILL)

  def wait(self) -> list[int]:
    """Waits for its processes to end; returns their exit codes."""
    for process in self.processes:
      process.communicate()
    return [process.returncode for process in self.processes]

  def check(self) -> None:
    """Raises `Failed` if a process has ended without being killed."""
    for process in () if self.killed else self.processes:
      if (code := process.poll()) is not None:
        lines = self.log.read_text(errors="replace").splitlines()
        words = "\n".join(lines[-_LAST_LINES:])
        raise Failed(f"{self.name} ended with exit code {code}:\n{words}")


class Stage:
  """Starts actors, each behind its own link, and watches the store."""

  def __init__(
    self, scale: Scale, folder: pathlib.Path, store: server.Server, end_s: float
  ) -> None:
    """Every wait fails from `end_s` of `time.monotonic` on."""
    self.scale, self.store = scale, store
    self.config = scale.config(str(folder))
    self.commits: list[Committed] = []
    self.leases: list[Renewed] = []
    self._folder, self._end_s = folder, end_s
    self._actors: list[Actor] = []
    self._decoded = 0  # entries of `store.written`

  # --- Processes --------------------------------------------------------------

  def start_syncer(self, name: str, link: ScaledLink, *flags: str) -> Actor:
    """Starts a shard of the syncer, or a standby."""
    port = self.store.open_port(name, link)
    command = self._command("syncer", port, self._settings(name))
    return self._start(name, [[*command, *flags]])

  def start_island(
    self, name: str, learner: int, link: ScaledLink, *, charged: bool = True
  ) -> Actor:
    """Starts all processes of a learner; `charged` for its checkpoints."""
    port = checkpoint_port = self.store.open_port(name, link)
    if near := self.scale.checkpoint_link():
      checkpoint_port = self.store.open_port(name, near)
    saved = self.scale.forecast.checkpoints
    size = saved.bytes if saved and charged else 0
    count = learner_value(self.config.learners.processes, learner)
    coordinator, commands = f"{server.HOST}:{_free_port()}", []
    for i in range(count):
      settings = self._settings(name, 0 if i else size, checkpoint_port)
      flags = [f"--learner={learner}"]
      if count > 1:
        flags += [f"--process={i}", f"--coordinator={coordinator}"]
      commands.append([*self._command("learner", port, settings), *flags])
    return self._start(name, commands)

  def use_config(self, config: Config) -> None:
    """Sets the config of the processes that are started from now on."""
    self.config = workdir_lib.settle_config(self._folder, config, started=False)

  def kill_all(self) -> None:
    """Kills every process that is left, and waits for it."""
    with _signals_deferred():
      for actor in self._actors:
        actor.kill()
      while self._actors:
        self._actors.pop().wait()

  def _settings(self, name: str, size: int = 0, port: int = 0) -> role.Settings:
    log, scale = str(self._path(name, "compiling")), self.scale
    return role.Settings(
      log, scale.piece_bytes, scale.merge_s, size, port, scale.is_grouped
    )

  def _path(self, name: str, suffix: str) -> pathlib.Path:
    return self._folder / f"{name.replace(' ', '-')}.{suffix}"

  def _command(
    self, command: str, port: int, settings: role.Settings
  ) -> list[str]:
    return [
      *_shipped.python(),
      "-m",
      role.__name__,
      msgspec.json.encode(settings).decode(),
      command,
      f"--workdir={self._folder}",
      f"--exchange={server.url(port)}",
    ]

  def _start(self, name: str, commands: Sequence[Sequence[str]]) -> Actor:
    inherited = {
      variable: value
      for variable, value in os.environ.items()
      if not variable.startswith(_NOT_INHERITED)
      and not variable.lower().endswith("_proxy")
    }
    actor = Actor(name, self._path(name, "log"), [])
    self._actors.append(actor)
    with _signals_deferred(), actor.log.open("ab") as log:
      for command in commands:
        process = subprocess.Popen(
          command,
          stdin=subprocess.PIPE,  # Its end tells them that this process died.
          stdout=log,
          stderr=log,
          env=inherited | ENVIRONMENT,
          start_new_session=True,  # Ctrl-C is for this process alone.
        )
        actor.processes.append(process)
    return actor

  # --- Watching ---------------------------------------------------------------

  def wait_for(self, what: str, find: Callable[[], _T | None]) -> _T:
    """Returns what `find` returns, once that is not None; raises `Failed`."""
    while True:
      self.look()
      if (found := find()) is not None:
        return found
      for actor in self._actors:
        actor.check()
      if time.monotonic() > self._end_s:
        raise Failed(
          f"the time ran out while waiting for {what}, after "
          f"{len(self.commits)} commits. If this machine is busy or the run is "
          "slower than planned, raise --minutes."
        )
      time.sleep(_LOOK_S)

  def look(self) -> None:
    """Brings `commits` and `leases` up to date."""
    news = self.store.written[self._decoded :]
    self._decoded += len(news)
    for time_s, name, data in news:
      value = parts.unframe(data)
      if name.startswith(keys.COMMITS):
        self.commits.append(Committed(time_s, messages.decode(Commit, value)))
      elif name in map(keys.lease, range(self.config.syncer.shards)):
        self.leases.append(Renewed(time_s, name, messages.decode(Lease, value)))

  def wait_for_commit(
    self, what: str, fits: Callable[[Commit], object]
  ) -> Committed:
    """The first commit that fits."""
    return self.wait_for(
      what, lambda: next((x for x in self.commits if fits(x.commit)), None)
    )

  def wait_for_round(self, t: int) -> Committed:
    """The first commit of round t or a later one."""
    return self.wait_for_commit(f"round {t}", lambda commit: commit.round >= t)

  def wait_for_request(
    self, actor: Actor, what: str, fits: Callable[[server.Request], bool]
  ) -> server.Request:
    """The first request of an actor that fits."""
    requests, seen = self.store.requests, 0

    def find() -> server.Request | None:
      nonlocal seen
      news = requests[seen:]
      seen += len(news)
      return next((x for x in news if x.actor == actor.name and fits(x)), None)

    return self.wait_for(what, find)

  def wait_until_up(self, actor: Actor) -> float:
    """The time of an actor's first request: it has done its imports."""
    what = f"{actor.name} to start"
    return self.wait_for_request(actor, what, lambda _: True).time_s

  def requests(self, begin_s: float, end_s: float) -> list[server.Request]:
    """The requests of a stretch of time."""
    return [x for x in self.store.requests[:] if begin_s < x.time_s <= end_s]

  def steps(self, learner: int) -> list[program.Step]:
    """The steps that a learner has completed."""
    return program.read_log(program.log_path(self._folder, learner))

  def compiling(self, actors: Sequence[Actor]) -> list[CompileTime]:
    """When the processes of these actors have compiled."""
    paths = [self._path(actor.name, "compiling") for actor in actors]
    texts = (path.read_text() for path in paths if path.exists())
    lines = (line for text in texts for line in text.split("\n")[:-1])
    return [
      CompileTime(float(a), float(b), c == "1")
      for a, b, c in map(str.split, lines)
    ]

  def has_checkpoint(self, learner: int) -> bool:
    """Whether a learner has a complete checkpoint."""
    where = workdir_lib.checkpoints_of(self.config.live, self._folder, learner)
    return any(path.name.isdecimal() for path in where.glob("*"))


@contextlib.contextmanager
def open_stage(
  scale: Scale, folder: pathlib.Path, end_s: float
) -> Iterator[Stage]:
  """A stage with an empty store. No process or port outlives the block."""
  with contextlib.closing(server.Server(Weigher(scale))) as store:
    stage = Stage(scale, folder, store, end_s)
    try:
      stage.use_config(stage.config)
      yield stage
    finally:
      stage.kill_all()
      _write_requests(store.requests[:], folder / "requests.csv")


@contextlib.contextmanager
def _signals_deferred() -> Iterator[None]:
  """Handles SIGINT and SIGTERM after the block; for the main thread.

  An exception from a handler inside `Popen` would lose the process just made.
  """
  arrived: list[int] = []
  handlers = {
    number: signal.signal(number, lambda number, _: arrived.append(number))
    for number in (signal.SIGINT, signal.SIGTERM)
  }
  try:
    yield
  finally:
    for number, handler in handlers.items():
      signal.signal(number, handler)
    for deferred in arrived:
      signal.raise_signal(deferred)


def _write_requests(
  requests: Sequence[server.Request], path: pathlib.Path
) -> None:
  with path.open("w", newline="") as file:
    csv.writer(file).writerows([server.Request._fields, *requests])


def _free_port() -> int:
  with socket.socket() as free:
    free.bind((server.HOST, 0))
    return int(free.getsockname()[1])
