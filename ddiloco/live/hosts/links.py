"""The processes of an island: how they meet, tell each other lines, and end.

They set `jax_traceback_in_locations_limit` to 0, so an island's profiles
name operations but no source lines.
"""

import contextlib
import functools
import hmac
import ipaddress
import json
import math
import os
import secrets
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from queue import SimpleQueue
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils

from ddiloco.config import Config, ConfigError, from_dict
from ddiloco.config.keys import differences
from ddiloco.config.types import Exit
from ddiloco.engine.learner.compiling import compiles_jointly
from ddiloco.engine.version import code_version
from ddiloco.live import activity, coordination
from ddiloco.live.children import PARENT_VARIABLE
from ddiloco.live.hosts import messages
from ddiloco.live.hosts.messages import Line, Record
from ddiloco.live.log import logger
from ddiloco.protocol import wire
from ddiloco.store import interface

_SILENCE_S = 20.0  # then a process hangs, or its machine is gone
_BEAT, _BEAT_S = "beat", 2.0
_HEARTBEAT_S = 100  # of JAX's own service, for what the links do not see
_ADDRESS_BYTES, _GREETING_BYTES = 512, 1024
_KIND = "island"
_LOOPBACK = "127.0.0.1"
_SIZE = struct.Struct("!I")
_PIECE_BYTES = 16 * 1024 * 1024  # what a link carries long before a silence


class Link:
  """One TCP connection. Any thread may send, one receives."""

  def __init__(self, connection: socket.socket):
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.settimeout(_SILENCE_S)
    self._socket = connection
    self._sending = threading.Lock()

  def send(self, what: str, *values: Any, blobs: Sequence[Any] = ()) -> None:
    """Sends a line; `OSError`."""
    views = [memoryview(blob).cast("B") for blob in blobs]
    head = wire.frame(_KIND, [what, values, [x.nbytes for x in views]])
    with self._sending:
      self._socket.sendall(_SIZE.pack(len(head)) + head)
      for view in views:
        for start in range(0, len(view), _PIECE_BYTES):
          self._socket.sendall(view[start : start + _PIECE_BYTES])

  def send_record(self, message: Record) -> None:
    """Sends a record; `OSError`."""
    what, values, blobs = messages.encode(message)
    self.send(what, *values, blobs=blobs)

  def receive(self, bytes_max: float = math.inf) -> Line:
    """The next line, no part of it larger than this; `OSError`, `WireError`."""
    take = functools.partial(self._take, bytes_max=bytes_max)
    while True:
      (size,) = _SIZE.unpack(take(_SIZE.size))
      hint = tuple[str, tuple[Any, ...], tuple[int, ...]]
      what, values, sizes = wire.unframe(_KIND, bytes(take(size)), hint)
      line = Line(what, values, [take(size) for size in sizes])
      if what != _BEAT:
        return line
      activity.counts.island += any(values)

  def _take(self, size: int, bytes_max: float) -> bytearray:
    if size > bytes_max:
      raise ConnectionAbortedError(f"it sends {size} bytes, not {bytes_max}")
    data = bytearray(size)
    view = memoryview(data)
    while view:
      count = self._socket.recv_into(view)
      if not count:
        raise ConnectionResetError("it has ended")
      view = view[count:]
    return data

  def wait(self) -> None:
    """Removes the timeout: another link tells of a loss."""
    self._socket.settimeout(None)

  def hang_up(self) -> None:
    """Sends no more; the other end still gets what was sent."""
    with contextlib.suppress(OSError):
      self._socket.shutdown(socket.SHUT_WR)

  def close(self) -> None:
    """Closes the connection; threads that wait for it get an `OSError`."""
    with contextlib.suppress(OSError):
      self._socket.shutdown(socket.SHUT_RDWR)
    self._socket.close()

  def serve(
    self,
    take: Callable[[Line], None],
    lost: Callable[[Exception], None] = lambda error: None,
  ) -> None:
    """Receives in a thread until the other end is lost: `lost` is called."""

    def receive() -> None:
      try:
        while True:
          take(self.receive())
      except (OSError, wire.WireError) as error:
        lost(error)

    threading.Thread(target=receive, name="receive", daemon=True).start()

  def beat(self) -> None:
    """Sends heartbeats from a thread, for silence counts as a loss.

    Each says whether this process has been active, as others may wait for it.
    """

    def beat() -> None:
      seen = 0
      try:
        while True:
          before, seen = seen, activity.counts.own + interface.store_waits.count
          self.send(_BEAT, seen > before)
          time.sleep(_BEAT_S)
      except OSError:
        return  # who receives says so

    threading.Thread(target=beat, name="beat", daemon=True).start()


def start(
  processes: int, learner: int, devices: int, meet_s: float
) -> "Island":
  """Starts the other processes of this one's island here, and joins them."""
  with socket.socket() as free:
    free.bind(("127.0.0.1", 0))
    where = f"127.0.0.1:{free.getsockname()[1]}"
  command = [sys.executable, *sys.orig_argv[1:], f"--learner={learner}"]
  environment = os.environ | {PARENT_VARIABLE: str(os.getpid())}
  children = [
    subprocess.Popen(
      [*command, f"--coordinator={where}", f"--process={i}"],
      env=environment | _own_gpus(i, devices // processes),
    )
    for i in range(1, processes)
  ]
  os.environ.update(_own_gpus(0, devices // processes))
  island = join(where, processes, 0, devices, meet_s)
  island.children = children
  return island


def _own_gpus(process: int, count: int) -> dict[str, str]:
  """Tells JAX which of its learner's GPUs a process takes; CPUs ignore it."""
  numbers = range(process * count, (process + 1) * count)
  return {"JAX_LOCAL_DEVICE_IDS": ",".join(map(str, numbers))}


def join(
  coordinator: str | None,
  processes: int | None,
  process: int | None,
  devices: int,
  meet_s: float,
) -> "Island":
  """Waits so long for the island's other processes and devices; `ConfigError`.

  What is None is found by JAX: on Cloud TPUs, GKE, Slurm and Open MPI.
  """
  if int(os.environ.get("MEGASCALE_NUM_SLICES") or 1) > 1:
    raise ConfigError(
      "MEGASCALE_NUM_SLICES is above 1: JAX would join several slices in one "
      "program. Each island is a resource of its own: create them one by one."
    )
  # Else its handler would take SIGTERM from ours.
  jax.config.update("jax_enable_preemption_service", False)
  # JAX would abort the process, with a page of addresses.
  timer = threading.Timer(meet_s, _give_up, (coordinator, processes, meet_s))
  timer.daemon = True
  timer.start()
  jax.distributed.initialize(
    coordinator,
    processes,
    process,
    # By default, this service without authentication is on all interfaces.
    coordinator_bind_address=coordinator if _is_loopback(coordinator) else None,
    initialization_timeout=round(meet_s) + _HEARTBEAT_S,
    heartbeat_timeout_seconds=_HEARTBEAT_S,
    shutdown_timeout_seconds=round(_SILENCE_S),
  )
  count = jax.device_count()  # here, too, all of them wait for each other
  timer.cancel()
  _keep_compilations_equal()
  if count != devices:
    raise ConfigError(
      f"learners.devices = {devices}, but the {jax.process_count()} processes "
      f"of this island have {count}. Set learners.devices to {count}."
    )
  return Island()


def _keep_compilations_equal() -> None:
  """Turns JAX's cache off where hosts compile jointly; the environment wins.

  A host that loaded a program would leave the others waiting for its share of
  the autotuning. Even a shared folder does not ensure that all of them load it.
  """
  if compiles_jointly() and "JAX_ENABLE_COMPILATION_CACHE" not in os.environ:
    jax.config.update("jax_enable_compilation_cache", False)


def _give_up(where: str | None, processes: int | None, meet_s: float) -> None:
  logger.error(
    "the %s processes of this island have not met at %s within "
    "live.start_deadline_s = %s s. Start all of them, each with its --process, "
    "and open all TCP ports between their hosts.",
    processes or "",
    where or "the address that JAX has found",
    meet_s,
  )
  os._exit(Exit.FAILED)


class Island:
  """This process's links: the first has one to each of the others."""

  def __init__(self):
    self.process, self.processes = jax.process_index(), jax.process_count()
    self.leads = self.process == 0
    self.children: list[subprocess.Popen] = []  # those that this one started
    self._over = False
    self._script: dict[int, Link] = {}
    self.arrays: dict[int, Link] = {}  # what goes beside it, by process
    self._lines: dict[int, SimpleQueue[Line]] = {}  # what has come, by sender
    self._hosts: dict[int, str] = {}
    self.gathering = threading.Lock()  # from a read of arrays to its answers
    # The first process compiles from other call stacks than the rest. With JAX
    # 0.12 on CPUs, collectives hang if these stacks are part of the programs.
    jax.config.update("jax_traceback_in_locations_limit", 0)
    if self.leads:
      self._meet()
    else:
      self._find()

  # --- Meeting ----------------------------------------------------------------

  def _meet(self) -> None:
    secret = secrets.token_hex(16)
    where = (_LOOPBACK if _is_one_machine() else "", 0)
    with socket.create_server(where, backlog=2 * self.processes) as server:
      server.settimeout(_SILENCE_S)
      _broadcast([_own_address(), server.getsockname()[1], secret])
      while len(self.arrays) < self.processes - 1:
        link = self._accept(server)
        try:
          line = link.receive(_GREETING_BYTES)
          greeting = messages.decode(line, messages.Greeting)
          process, host = greeting.process, greeting.host
          if not hmac.compare_digest(greeting.secret.encode(), secret.encode()):
            continue  # a stranger
        except OSError, ValueError:
          continue  # a stranger too
        # Of each, the script's link comes first.
        links = self.arrays if process in self._script else self._script
        links[process], self._hosts[process] = link, host
    self.arrays = dict(sorted(self.arrays.items()))
    for link in self.arrays.values():
      link.wait()
    for process, link in sorted(self._script.items()):
      self._listen(process, link)

  def _accept(self, server: socket.socket) -> Link:
    """A link to whoever comes next; `ConnectionError` if nobody does."""
    try:
      return Link(server.accept()[0])
    except TimeoutError as error:
      missing = self.processes - 1 - len(self.arrays)
      where = f"{_own_address()}:{server.getsockname()[1]}"
      raise ConnectionError(
        f"{missing} processes of this island have not reached this one at "
        f"{where} within {_SILENCE_S:.0f} s. Open all TCP ports between an "
        "island's hosts."
      ) from error

  def _find(self) -> None:
    host, port, secret = _broadcast(None)
    name = f"{socket.gethostname()}, process id {os.getpid()}"
    self._hosts[0] = host
    for links in (self._script, self.arrays):
      try:
        connection = socket.create_connection((host, port), _SILENCE_S)
      except OSError as error:
        raise ConnectionError(
          f"process {self.process} cannot reach the first one of its island at "
          f"{host}:{port}: {error}. Open all TCP ports between an island's "
          "hosts."
        ) from error
      links[0] = Link(connection)
      links[0].send_record(messages.Greeting(secret, self.process, name))
    self.arrays[0].wait()
    self._listen(0, self._script[0])

  def _listen(self, process: int, link: Link) -> None:
    self._lines[process] = SimpleQueue()
    take = functools.partial(self._take, process)
    link.serve(take, lambda error: self.abandon(process, error))
    link.beat()

  def _take(self, process: int, line: Line) -> None:
    if messages.carries(line, messages.End):
      end = messages.decode(line, messages.End)
      if end.at_once:  # whatever it waits for
        os._exit(self.leave(end.code))
    if messages.carries(line, messages.Signal):
      number = messages.decode(line, messages.Signal).number
      name = signal.Signals(number).name
      logger.info("process %d of the island was sent %s", process, name)
      os.kill(os.getpid(), number)
    else:
      self._lines[process].put(line)

  def abandon(self, process: int, why: Exception) -> None:
    """Ends this process: another one is lost."""
    if self._over:
      return
    reason = "hangs" if isinstance(why, TimeoutError) else "is gone"
    logger.error(
      "process %d of this island (%s) %s: %s. All of them end, to start again "
      "from the newest checkpoint",
      process,
      self._hosts[process],
      reason,
      why,
    )
    for child in self.children:
      child.kill()
    os._exit(Exit.FAILED)

  # --- Records ----------------------------------------------------------------

  def send(self, message: Record) -> None:
    """Sends a record to all followers, or from a follower to the leader."""
    for process in self._script:
      self.send_to(process, message)

  def send_to(self, process: int, message: Record) -> None:
    """Sends a record to one process; it must start no collective."""
    try:
      self._script[process].send_record(message)
    except OSError as error:
      self.abandon(process, error)

  def receive(self) -> Record:
    """Waits for the leader's next record; `WireError` if it is invalid."""
    return messages.decode(self.next(), Record)

  def line_from(self, process: int) -> Line:
    """Waits for the next line of a process."""
    return self._lines[process].get()

  # --- The first process ------------------------------------------------------

  def answers(self) -> list[tuple[Any, str]]:
    """Waits for what each of the others has to `say`; in process order."""
    lines = map(self.line_from, self._lines)
    replies = [messages.decode(line, messages.Reply) for line in lines]
    return [(reply.result, reply.error) for reply in replies]

  def end(self, code: int, *, at_once: bool = False) -> None:
    """Ends all processes, in good order unless `at_once`."""
    self._over = True
    self.send(messages.End(code, at_once))
    jax.distributed.shutdown()

  def check(self, config: dict[str, Any], facts: dict[str, Any]) -> None:
    """`ConfigError` where another process would train something else."""
    for process, (theirs, error) in enumerate(self.answers(), 1):
      who = f"process {process} of the island ({self._hosts[process]})"
      if error:
        raise ConfigError(f"{who}: {error}")
      changes = differences(from_dict(config), from_dict(theirs[0]))
      for key, (ours, other) in changes.items():
        raise ConfigError(f"{who} has {key} = {other!r}, this one {ours!r}.")
      for what, ours in facts.items():
        if (other := theirs[1].get(what)) != ours:
          raise ConfigError(f"{who} has {what}: {other}, this one {ours}.")

  # --- The others -------------------------------------------------------------

  def next(self) -> Line:
    """The next line of the script."""
    return self.line_from(0)

  def say(self, result: Any, error: str = "") -> None:
    """Answers the first process: a result, or what was wrong."""
    self.send(messages.Reply(result, error))

  def pass_on(self, number: int) -> None:
    """Tells of a signal: what it means is for the first process to decide."""
    self._script[0].send_record(messages.Signal(int(number)))

  def leave(self, code: int) -> Exit:
    """Ends as the first process says."""
    self._over = True
    jax.distributed.shutdown()
    return Exit(code)


def _broadcast(value: Any) -> Any:
  """The first process's value, on every process."""
  text = json.dumps(value).encode().ljust(_ADDRESS_BYTES)
  data = np.frombuffer(text, np.uint8)
  return json.loads(bytes(multihost_utils.broadcast_one_to_all(data)))


def _is_one_machine() -> bool:
  """Whether the processes have met at a loopback address."""
  return _is_loopback(coordination.address())


def _is_loopback(address: str | None) -> bool:
  host = (address or "").rpartition(":")[0]
  try:
    return ipaddress.ip_address(host.strip("[]")).is_loopback
  except ValueError:
    return host == "localhost"


def _own_address() -> str:
  """The address at which neighbouring hosts reach this machine."""
  if _is_one_machine():
    return _LOOPBACK
  with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
    try:
      probe.connect(("192.0.2.1", 9))  # sends nothing: it asks for the route
      return probe.getsockname()[0]
    except OSError:
      return "127.0.0.1"


def describe(
  config: Config, learner: int, program: Any
) -> tuple[dict[str, Any], dict[str, Any]]:
  """The config and the facts that all processes of an island must share.

  A fact's key says what is wrong if it differs. `ConfigError` if a process
  cannot read its data.
  """
  batch = program.batch(0, program.samples_per_step)
  data = b"".join(np.asarray(x).tobytes() for x in jax.tree.leaves(batch))
  return config.to_dict(), {
    "another --learner": learner,
    "other code": code_version(),
    "other data, by the digest of its first batch": wire.sha256(data),
    "other data, by its fingerprint": getattr(program, "data_fingerprint", ""),
  }
