"""What every role does first: open the exchange, build the program."""

import dataclasses
import os
import pathlib
import signal
import socket
import threading
import time
import uuid
from collections.abc import Callable, Mapping
from typing import Any

from ddiloco.config import Config
from ddiloco.engine import startup
from ddiloco.engine.actor import Life, Place
from ddiloco.engine.compute import JaxCompute, KeptCheckpoint, _model_bytes
from ddiloco.engine.data import epochs, record
from ddiloco.engine.data.handover import Handover, checking
from ddiloco.engine.download import Fragments
from ddiloco.engine.loading import Model
from ddiloco.engine.objects import STATE_PART_BYTES
from ddiloco.engine.ports import Job
from ddiloco.engine.version import code_version
from ddiloco.live.children import on_signals
from ddiloco.live.cpu import ProcessCpu
from ddiloco.live.driver import Driver, Observe, run_job
from ddiloco.live.log import logger
from ddiloco.live.run import reader
from ddiloco.live.run.exchanges import open_exchange, store_options
from ddiloco.live.run.workdir import checkpoints_of, exchange_url
from ddiloco.protocol import syncer as syncer_machine
from ddiloco.protocol.messages import Commit, Genesis
from ddiloco.report.peers import has_ended, make_nonce
from ddiloco.store.sealing import RunKey, SealedExchange


@dataclasses.dataclass
class Setup:
  """A role's view of the run before it takes part."""

  config: Config
  workdir: pathlib.Path
  exchange: SealedExchange
  interrupt: threading.Event
  compute: JaxCompute
  data: record.RunData | None = None  # None: the program has its own data
  state_part_bytes: int = STATE_PART_BYTES  # see `Place`
  handover: Handover | None = None  # of `data` to the program

  @property
  def model(self) -> Model:
    """The config's program, its initial state and its layout."""
    return self.compute.model

  def run(self, job: Job) -> Any:
    """Runs a start-up job; `KeyboardInterrupt` once asked to stop."""
    return run_job(job, lambda call: call.on(self.exchange), self.interrupt)

  def live(self, life: Life, observe: Observe, slowdown: float = 1.0) -> Any:
    """Lives a life to its end, or to SIGTERM or SIGINT; see `Driver`."""
    driver = Driver(
      self.exchange,
      self.config.live,
      self.interrupt,
      slowdown=slowdown,
      observe=observe,
      begun=self.compute.let_go,
    )

    def stop(number: signal.Signals) -> None:
      self.interrupt.set()
      driver.request_stop(number.name)
      logger.info("%s has asked this process to stop", number.name)

    on_signals(stop)
    if self.interrupt.is_set():
      driver.request_stop("asked to stop while starting")
    return driver.run(life)

  def read_model(self, into: Fragments) -> Commit:
    """Reads the fragments of a recent commit; see `reader.read_model`."""
    run = self.exchange, self.config, self.wait_for_run()
    return reader.read_model(*run, self.compute.downlink, into, self.interrupt)

  def wait_for_creation(self) -> startup.Newest:
    """Waits for the run as learners do, by default without a deadline."""
    where = self.config, self.exchange.url, logger
    return self.run(startup.wait_for_run(*where, takes_part=True))

  def wait_for_run(self) -> startup.Newest:
    """See `startup.wait_for_run`."""
    url = self.exchange.url
    return self.run(startup.wait_for_run(self.config, url, logger))

  def place(self, machine: Any) -> Place:
    """The surroundings of a life in this process, with a role's machine.

    Raises `ConfigError` if the data is not the run's.
    """
    run_id = uuid.uuid4().hex
    if self.handover is not None:
      self.handover.collect()
    if self.data is not None:
      self.data.take_part()
      if machine is syncer_machine:
        self.data.offer(run_id)
      elif self.data.has_run():
        # Opens the data now, so that a learner with other data never joins.
        with checking(self.handover):
          getattr(self.compute.program, "data_fingerprint", None)
    return Place(
      config=self.config,
      compute=self.compute,
      nonce=make_nonce(),
      host=socket.gethostname(),
      pid=os.getpid(),
      store=self.exchange.url,
      run_id=run_id,
      machine=machine,
      begun=lambda: {
        "seed": self.config.seed,
        "code_version": code_version(),
        "started_unix_ns": time.time_ns(),
        "started_ns": time.monotonic_ns(),
        "pid": os.getpid(),
      },
      is_dead=has_ended,
      log=logger,
      now_ns=time.monotonic_ns,
      model_bytes=_model_bytes(self.compute),
      state_part_bytes=self.state_part_bytes,
      cpu=ProcessCpu(),
    )


class _CheckedCompute(JaxCompute):
  """Checks the data too when a role checks that it fits the run."""

  data: record.RunData

  def check(self, genesis: Genesis) -> Mapping[str, tuple[Any, Any]]:
    """See `JaxCompute.check`."""
    changes = super().check(genesis)
    self._handover.collect()
    self.data.enter()
    self._handover.publish()
    return changes


def open_setup(
  config: Config,
  learner: int | None = None,
  *,
  workdir: pathlib.Path,
  exchange: str = "",
  run_key: RunKey | None = None,
  interrupt: threading.Event | None = None,
  build_options: Mapping[str, object] | None = None,
) -> Setup:
  """Builds the program and opens the exchange; raises `ConfigError`.

  The process is that of `learner`, or (None) another role's. `interrupt` asks
  it to stop; without one, signals do. `build_options` go to the program of a
  role that is no learner.
  """
  config = epochs.count(config, workdir)  # for a role without a launcher
  if interrupt is None:
    interrupt = threading.Event()
    on_signals(lambda number: interrupt.set())
  store = open_exchange(
    exchange_url(workdir, exchange),
    run_key,
    **store_options(config.live, near=learner is None),
    interrupt=interrupt,
  )
  data = record.RunData(config, store, interrupt)
  cache_dir = str(workdir / "cache")
  handover = Handover(config, cache_dir, data)
  compute = _CheckedCompute(
    config,
    cache_dir,
    learner,
    _choose_checkpoints(config, workdir, learner),
    lazy=learner is None,
    handover=handover,
    build_options=build_options,
  )
  compute.data = data
  return Setup(
    config, workdir, store, interrupt, compute, data, handover=handover
  )


def _choose_checkpoints(
  config: Config, workdir: pathlib.Path, learner: int | None
) -> Callable[[int], object]:
  """Other roles have none, and are spared the slow import of Orbax."""
  if learner is None:
    return lambda _: KeptCheckpoint()
  from ddiloco.live.checkpoint import Checkpoints

  return lambda m: Checkpoints(checkpoints_of(config.live, workdir, m))
