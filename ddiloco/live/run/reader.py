"""Reads a run's model in a process that does not train.

The model's `Download` runs on threads, into memory or into files.

The model of joined loops is the mean of their last weights, if the newest
commit has one; see `final_model`. Otherwise it is that commit's, with the
loops' `constraints`.
"""

import contextlib
import json
import pathlib
import threading
import time
from collections.abc import Callable
from concurrent.futures import CancelledError, ThreadPoolExecutor

from ddiloco.algo.fragments import Layout
from ddiloco.config import OWN_LOOP, Config
from ddiloco.engine.arrays import jax_settings
from ddiloco.engine.download import Download, Fragments
from ddiloco.engine.interfaces import Downlink
from ddiloco.engine.jobs import Request
from ddiloco.engine.model_size import is_large
from ddiloco.engine.ports import Beside, Call, Job, Pause, drive
from ddiloco.engine.startup import Newest
from ddiloco.live.driver import run_job
from ddiloco.live.log import logger
from ddiloco.live.run import constraints, final_model
from ddiloco.protocol import keys
from ddiloco.protocol.messages import Commit
from ddiloco.store.interface import Exchange

_AT_ONCE_BYTES_MAX = 64 << 20  # bounds the memory, whatever `syncer.large` says


class FragmentFiles:
  """Keeps each fragment's f32 bytes in a file instead of in memory."""

  def __init__(self, folder: pathlib.Path) -> None:
    """Takes an existing folder, which the caller removes afterwards."""
    self._folder = folder

  def path(self, p: int) -> pathlib.Path:
    """Returns the file of fragment p."""
    return self._folder / f"fragment-{p}.f32"

  def __setitem__(self, p: int, params: bytes) -> None:
    self.path(p).write_bytes(params)

  def __getitem__(self, p: int) -> bytes:
    return self.path(p).read_bytes()


def may_differ(exchange: Exchange) -> bool:
  """Whether a joined run's model may differ from its newest commit."""
  return any(map(exchange.list, (keys.FINALS, keys.CONSTRAINTS)))


def read_model(
  exchange: Exchange,
  config: Config,
  newest: Newest,
  downlink: Downlink | None,
  into: Fragments,
  interrupt: threading.Event | None = None,
  *,
  say: Callable[[str], None] = logger.info,
) -> Commit:
  """Reads all fragments of one commit, which is `newest` or a later one.

  If joined loops have ended at that commit, these are of their final model.

  Args:
    exchange: the run's exchange, which is only read.
    config: the run's config.
    newest: the newest commit that is known.
    downlink: adds encoded steps, if the run has them.
    into: takes the fragments as they arrive. It is not used after this
      function has returned or raised.
    interrupt: ends a long download with `KeyboardInterrupt`.
    say: takes lines about the progress.

  Returns:
    The commit whose fragments are in `into`.

  Raises:
    ExchangeError: the exchange cannot be read, or not fast enough.
    DamagedCommit: the stored parameters are damaged.
  """
  commit = newest.commit
  interrupt = interrupt or threading.Event()
  size = sum(ref.params_bytes for ref in commit.fragments)
  large = is_large(config, size) or size > _AT_ONCE_BYTES_MAX
  is_joined = config.program == OWN_LOOP
  if is_joined and (final := final_model.find(exchange, commit)):
    with contextlib.suppress(final_model.Replaced):
      for p, ref in enumerate(commit.fragments):
        if large:  # A process that is stopping still reads a small model.
          _begin_fragment(p, len(commit.fragments), interrupt, say)
        where = exchange, final, p, ref.params_bytes
        into[p] = final_model.read_fragment(*where)
      return commit
  download = Download(
    config, newest, downlink, into, large=large, waits_for_repair=False, say=say
  )
  commit = _run_download(download, exchange, len(commit.fragments), interrupt)
  if is_joined and exchange.list(keys.CONSTRAINTS):
    layout = Layout.from_json(json.loads(newest.genesis.layout))
    interval = config.sync.interval_steps
    agreed = constraints.read(exchange, commit, layout, interval)
    constraints.apply(agreed, layout, into)
  return commit


def _run_download(
  download: Download, exchange: Exchange, count: int, interrupt: threading.Event
) -> Commit:
  """Runs a download with a thread for each of its `count` fragments."""
  ended = threading.Event()

  def perform(call: Call) -> object:
    if ended.is_set():
      raise CancelledError
    return call.on(exchange)

  @jax_settings.relax_checks()
  def run_beside(job: Job[object]) -> object:
    return run_job(job, perform, ended)

  def answer(request: Request) -> object:
    match request:
      case Beside():
        return pool.submit(run_beside, request.job)
      case Pause(wait_ns=0):  # A process that is stopping reads a small model.
        return time.monotonic_ns()
    return run_job(_ask(request), perform, interrupt)

  with ThreadPoolExecutor(count, "download") as pool:
    try:
      return drive(download.run(), answer).commit
    finally:
      ended.set()


def _begin_fragment(
  p: int, count: int, interrupt: threading.Event, say: Callable[[str], None]
) -> None:
  if interrupt.is_set():
    raise KeyboardInterrupt
  say(f"downloading the final model: fragment {p + 1} of {count}")


def _ask(request: Request) -> Job[object]:
  return (yield request)
