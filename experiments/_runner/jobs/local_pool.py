"""Makes runs in processes of this machine.

Each job is a process with one thread and its own cores and accelerators. It
makes one run after the other, because importing and tracing take a fifth of a
short run. After a run has failed, its job gets a new process.
"""

import concurrent.futures
import contextlib
import multiprocessing
import os
import pathlib
import queue
import signal
import threading
from collections.abc import Sequence
from multiprocessing.connection import Connection
from multiprocessing.queues import SimpleQueue
from typing import NamedTuple

from ddiloco import _shipped
from ddiloco.cluster import devices as devices_lib
from ddiloco.config.types import Exit
from ddiloco.live.run.resolving import cores

from .. import inputs
from . import job, outputs
from .orders import Ended, Order, Pace

_paces: SimpleQueue[Pace]  # from a job's process to the study's
_CONTEXT = multiprocessing.get_context("spawn")
_SPAWNING = threading.Lock()  # To start a process changes `sys.path`.


class _Setup(NamedTuple):
  """What the jobs' processes start with."""

  environments: list[dict[str, str]]  # one for each job
  devices: int
  folder: pathlib.Path
  paces: SimpleQueue[Pace]
  watched: Connection  # The jobs end when the other end is closed.


def plan_jobs(
  devices: int, jobs: int, *, trains: bool = True
) -> tuple[list[dict[str, str]], str]:
  """The environment of each job, and a sentence about them."""
  note = ""
  if trains:
    found = devices_lib.find()
    environments, note = devices_lib.divide(found, devices, jobs)
    if environments:
      text = f"Using {len(environments)} job(s), each on {note}"
      if jobs > len(environments):
        text += f", because --jobs={jobs} would need more"
      return environments, f"{text}. The syncers use the CPU."
    platforms = os.environ.get("JAX_PLATFORMS")
    if platforms and not note and not devices_lib.is_cpu_chosen():
      jobs = jobs or 1  # The user names a device that we cannot count.
      return [{}] * jobs, f"Using {jobs} job(s) on JAX_PLATFORMS={platforms}."
  jobs = jobs or cores()
  text = f"Using {jobs} job(s) on the CPU{note and f': {note}'}."
  return [devices_lib.CPU_ONLY] * jobs, text


class _Job:
  """One process. Unlike in a shared pool, its death ends no other job's run."""

  def __init__(self, setup: _Setup, number: int) -> None:
    self._setup, self._number = setup, number
    self._process: concurrent.futures.ProcessPoolExecutor | None = None

  def make(self, order: Order, place: pathlib.Path) -> pathlib.Path:
    """Waits for a run, and returns its workdir or raises its error."""
    self._process = self._process or concurrent.futures.ProcessPoolExecutor(
      1, _CONTEXT, _prepare, (self._setup, self._number)
    )
    try:
      with _SPAWNING, _shipped.spawning():
        end = self._process.submit(_make, order, self._setup.folder, place)
      return end.result()
    except concurrent.futures.BrokenExecutor as error:
      self.close()
      raise type(error)(
        f"the job of run {order.name} was killed or has crashed. If it had too "
        "little memory, lower --jobs."
      ) from error
    except BaseException:
      self.close()  # The process may still hold the memory of the run.
      raise

  def close(self) -> None:
    """Ends the process, which frees its accelerators."""
    if self._process:
      self._process.shutdown()
    self._process = None


class LocalPool:
  """An executor; see `orders.Executor`."""

  def __init__(
    self,
    orders: Sequence[Order],
    folder: pathlib.Path,
    place: pathlib.Path,
    jobs: int,
  ) -> None:
    self._orders, self._place = orders, place
    devices = max(order.devices for order in orders)
    trains = any(order.trains for order in orders)
    environments, self._text = plan_jobs(devices, jobs, trains=trains)
    # `alive` is closed also if this process is killed.
    watched, self._alive = _CONTEXT.Pipe(duplex=False)
    paces: SimpleQueue[Pace] = _CONTEXT.SimpleQueue()
    self._setup = _Setup(environments, devices, folder, paces, watched)
    self._idle: queue.SimpleQueue[_Job] = queue.SimpleQueue()
    for number in range(len(environments)):
      self._idle.put(_Job(self._setup, number))
    # With a thread for each job, runs begin while the study is busy.
    self._pool = concurrent.futures.ThreadPoolExecutor(len(environments))
    self._open: dict[concurrent.futures.Future[pathlib.Path], str] = {}

  def describe(self) -> str:
    return self._text

  def count_slots(self) -> int:
    return len(self._setup.environments)

  def start(self) -> None:
    for order in self._orders:
      self._open[self._pool.submit(self._make_in_idle_job, order)] = order.name

  def wait(self) -> list[Pace | Ended]:
    first = concurrent.futures.FIRST_COMPLETED
    done, _ = concurrent.futures.wait(self._open, 1.0, first)
    events: list[Pace | Ended] = []
    while not self._setup.paces.empty():
      events.append(self._setup.paces.get())
    for end in [x for x in self._open if x in done]:
      events.append(Ended(self._open.pop(end), end.exception() or end.result()))
    return events

  def finish(self) -> None:
    with self._alive, self._setup.watched:
      self._pool.shutdown(cancel_futures=True)
      while not self._idle.empty():
        self._idle.get().close()

  def abort(self) -> None:
    self._pool.shutdown(wait=False, cancel_futures=True)
    self._alive.close()

  def _make_in_idle_job(self, order: Order) -> pathlib.Path:
    idle = self._idle.get()
    try:
      return idle.make(order, self._place)
    finally:
      self._idle.put(idle)


def _exit_with_study(watched: Connection) -> None:
  """Ends a job's process once the study's end of the pipe is closed."""
  with contextlib.suppress(EOFError, OSError):
    watched.recv_bytes()
  os._exit(Exit.STOPPED)


def _prepare(setup: _Setup, number: int) -> None:
  """Readies a job's process, which ends with the study's."""
  global _paces
  _paces = setup.paces
  threading.Thread(
    target=_exit_with_study, args=[setup.watched], daemon=True
  ).start()
  signal.signal(signal.SIGINT, signal.SIG_DFL)  # else it would take another run
  if hasattr(os, "sched_setaffinity"):
    cpus = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, cpus[number :: len(setup.environments)] or cpus)
  job.prepare(setup.environments[number], setup.devices, setup.folder)


def _make(
  order: Order, folder: pathlib.Path, place: pathlib.Path
) -> pathlib.Path:
  """Makes a run in a job's process, and returns its workdir."""
  if inputs.make_key(float(order.seconds), *order.stages) != order.key:
    raise RuntimeError(
      f"the code, config or data of run {order.name} changed while the study "
      "was running. Undo the change, or start the study again."
    )
  if made := outputs.find_finished(folder).get((order.key, order.seed)):
    return made  # by another study
  workdir = place / order.name
  try:
    job.make(order, folder, workdir, _paces.put)
  except Exception as error:
    if path := outputs.find_full_disk(error, workdir):
      raise outputs.FullDisk(outputs.describe_full_disk(path)) from error
    raise
  return workdir
