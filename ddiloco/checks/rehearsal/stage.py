"""Runs and observes the processes of a rehearsal, and ages its run.

Processes are observed only from outside.

Aging moves a stopped run to a later round, without training the rounds between.
The newest commit is written again under the later round, with the newest
versions that are stored in full. All earlier rounds get the emptied commit keys
that a long run has. Members, leases, event logs and checkpoints stay as they
are.

The syncer and a quorum of islands then start and train for 16 rounds, with the
links' latency but no rate limit. For comparison, the same is done once without
skipping ahead.
"""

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
from typing import NamedTuple

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from ddiloco import _shipped
from ddiloco.checks import s3_server
from ddiloco.checks.rehearsal import program, role
from ddiloco.checks.rehearsal.report import CompileTime
from ddiloco.checks.rehearsal.scale import Scale, Weigher
from ddiloco.checks.s3_server import Bucket, ScaledLink
from ddiloco.config import Config, learner_value
from ddiloco.live.run import resolving
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.protocol import keys, messages, wire
from ddiloco.protocol.messages import Commit, FragmentState, Lease
from ddiloco.protocol.schedule import make_schedule
from ddiloco.store import parts

_PARTS = 2  # of a value, so that the next start is quick


def move_run(bucket: Bucket, config: Config, newest: Commit, least: int) -> int:
  """Moves the run to round `least` or a little later; returns that round.

  It is the same place in the schedule, whatever `least` is.
  """
  schedule = make_schedule(config.sync)
  period = schedule.interval * config.codec.down_full_every
  t = (max(least, newest.round) // period + 1) * period
  stored = _newest_stored(bucket)
  for folder in (keys.STATES, keys.ANSWERS):
    for name in [*bucket.names(folder), *bucket.names(parts.ROOT + folder)]:
      bucket.delete(name)
  fragments = []
  for p, ref in enumerate(newest.fragments):
    where = schedule.version_before(p, t + 1), p, ref.epoch
    params, outer = stored[p, "params"], stored[p, "outer"]
    _write(bucket, keys.params(*where), params)
    _write(bucket, keys.outer_state(*where), outer)
    fragments.append(
      FragmentState(
        version=where[0],
        epoch=ref.epoch,
        params_bytes=len(params),
        params_checksum=wire.checksum(params),
        outer_bytes=len(outer),
        outer_checksum=wire.checksum(outer),
      )
    )
  commit = replace(
    newest,
    round=t,
    fragments=tuple(fragments),
    counted=(),
    refused=(),
    upcoming=UNSET,  # Each step of the next interval is a round.
  )
  bucket.put(keys.commit(t), parts.frame(messages.encode(commit)))
  bucket.add_history(schedule, t)
  return t


def _newest_stored(bucket: Bucket) -> dict[tuple[int, str], bytes]:
  """Each fragment's newest parameters and outer state, by (fragment, kind)."""
  newest = {}
  for name in bucket.names(keys.STATES):  # in the order of versions
    if (parts := keys.state_parts(name)) and parts[2] != "step":
      newest[parts[1:]] = name
  return {what: _read(bucket, name) for what, name in newest.items()}


def _data(bucket: Bucket, name: str) -> bytes:
  found = bucket.get(name)
  assert found is not None, f"{name} is missing"
  return found.data


def _read(bucket: Bucket, key: str) -> bytes:
  data = _data(bucket, key)
  if not parts.is_manifest(data):
    return parts.unframe(data)
  manifest = parts.Manifest.decode(data)
  return b"".join(
    manifest.decode_part(i, _data(bucket, manifest.part_name(key, i)))
    for i in range(manifest.split.count)
  )


def _write(bucket: Bucket, key: str, value: bytes) -> None:
  if not value:
    bucket.put(key, parts.frame(value))
    return
  split = parts.Split(len(value), -(-len(value) // _PARTS))
  manifest = parts.Manifest(os.urandom(parts.TOKEN_BYTES), split)
  for i in range(split.count):
    bucket.put(manifest.part_name(key, i), manifest.encode_part(i, value))
  bucket.put(key, manifest.encode())


_LOOK_S = 0.1
_LAST_LINES = 6
_NOWHERE = f"{s3_server.HOST}:9"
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
    self,
    scale: Scale,
    folder: pathlib.Path,
    store: s3_server.Server,
    end_s: float,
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
    coordinator, commands = f"{s3_server.HOST}:{_free_port()}", []
    for i in range(count):
      settings = self._settings(name, 0 if i else size, checkpoint_port)
      flags = [f"--learner={learner}"]
      if count > 1:
        flags += [f"--process={i}", f"--coordinator={coordinator}"]
      commands.append([*self._command("learner", port, settings), *flags])
    return self._start(name, commands)

  def use_config(self, config: Config) -> None:
    """Sets the config of the processes that are started from now on."""
    self.config = resolving.settle_config(self._folder, config, started=False)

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
      f"--exchange={s3_server.url(port)}",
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

  def wait_for[T](self, what: str, find: Callable[[], T | None]) -> T:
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
    self, actor: Actor, what: str, fits: Callable[[s3_server.Request], bool]
  ) -> s3_server.Request:
    """The first request of an actor that fits."""
    requests, seen = self.store.requests, 0

    def find() -> s3_server.Request | None:
      nonlocal seen
      news = requests[seen:]
      seen += len(news)
      return next((x for x in news if x.actor == actor.name and fits(x)), None)

    return self.wait_for(what, find)

  def wait_until_up(self, actor: Actor) -> float:
    """The time of an actor's first request: it has done its imports."""
    what = f"{actor.name} to start"
    return self.wait_for_request(actor, what, lambda _: True).time_s

  def requests(self, begin_s: float, end_s: float) -> list[s3_server.Request]:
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
  with contextlib.closing(s3_server.Server(Weigher(scale))) as store:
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
  requests: Sequence[s3_server.Request], path: pathlib.Path
) -> None:
  with path.open("w", newline="") as file:
    csv.writer(file).writerows([s3_server.Request._fields, *requests])


def _free_port() -> int:
  with socket.socket() as free:
    free.bind((s3_server.HOST, 0))
    return int(free.getsockname()[1])
