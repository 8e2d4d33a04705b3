"""Keeps one learner's buffers: it checks, restores and stores them.

The learner looks for changed buffers after 1, 2, 4, … steps, once a minute, and
when it leaves. It then stores those that have ever changed. Up to 64 MiB, it
does so at every look. Beyond that, it waits a minute for every 64 MiB, but at
most an hour, so that copying them takes no noticeable share of its time.

On CUDA, a look after the first steps waits for nothing. It reads its digests
two steps later, and up to 64 MiB of buffers go through pinned memory.

A buffer that differs from the run's is a mismatch unless steps change it. If
the run cannot tell yet, the learner's own steps decide. They are held back
meanwhile, so that nothing is merged that was trained on other frozen weights.

If they have not changed it after 32 steps, or when the learner leaves, it
raises. Another kind of quantization than the run's, or none, gives a warning or
a refusal. Frozen parameters are compared with those of other loops, but not
with those of a program.
"""

import pathlib
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, Protocol

import numpy as np

from ddiloco.algo.finite import format_paths
from ddiloco.engine import loop_buffers
from ddiloco.engine.loop_buffers import Stored, Trained
from ddiloco.engine.ports import run_calls
from ddiloco.live.log import logger
from ddiloco.loop import buffers
from ddiloco.loop.buffers import Buffers, Kind
from ddiloco.loop.pending import DELAY_STEPS, Fetched, Pending
from ddiloco.protocol import keys
from ddiloco.store.interface import DamagedRun, Exchange, ExchangeError

_WATCHED_STEPS = 32  # A buffer that these have not changed counts as constant.
_LOOK_S, _STORE_S_MAX = 60.0, 3600.0
_BYTES_A_LOOK = 64 * 2**20
_WAITED_STEPS = 4  # whose looks may wait for a device
Digests = Mapping[str, object]  # by path, as `Buffer.digest` returns them


class _Look(NamedTuple):
  """The buffers' digests after a step."""

  step: int
  due_step: int  # in which they are read
  kinds: dict[str, Kind]
  digests: Digests


def _read_digests(digests: Digests) -> dict[str, bytes]:
  return {path: np.asarray(x).tobytes() for path, x in digests.items()}


class Source(Protocol):
  """A model's buffers. All processes of the island take part in reading."""

  def find_buffers(self) -> Buffers:
    """Returns them as they are now."""

  def digest_buffers(self, paths: Sequence[str]) -> Digests:
    """See `Buffer.digest`."""

  def read_buffers(self, paths: Sequence[str]) -> dict[str, np.ndarray]:
    """See `Buffer.read`."""


def read(
  exchange: Exchange, learner: int | None = None, interval: int = 0
) -> Stored | None:
  """See `loop_buffers.read`; raises `DamagedRun`."""
  try:
    stored: Stored | None = run_calls(
      loop_buffers.read(learner, interval), exchange
    )
  except ValueError as error:
    raise DamagedRun(f"{error}.") from error
  return stored


def list_changed(exchange: Exchange, stored: Stored | None) -> set[str]:
  """Names the buffers that steps change. Up to format 16, `stored` tells."""
  trained: Trained = run_calls(loop_buffers.read_trained(), exchange)
  return {
    *trained.changed,
    *([*stored.arrays, *stored.missing] if stored else ()),
  }


def list_missing(
  stored: Stored | None,
  own: Buffers,
  recorded: buffers.Summaries,
  is_initial: Callable[[str], bool],
) -> list[str]:
  """Names the buffers that a run has trained, and neither it nor a model has.

  Other values than the initial ones are taken for those of a checkpoint.
  """
  if stored is None:  # Up to format 16, no record names the statistics.
    return [x for x in buffers.list_unset_statistics(own) if x not in recorded]
  return [path for path in stored.missing if path in own and is_initial(path)]


def make_missing_error(paths: Sequence[str]) -> DamagedRun:
  """Returns the refusal of a model that would lack these trained buffers."""
  return DamagedRun(
    f"the run does not have the trained values of {format_paths(paths)}"
    ", so the model would not be the trained one. If a learner has only just "
    "begun, try again. Otherwise load them from a checkpoint of yours into the "
    "model first, or train on with the whole module, which stores them."
  )


class BufferKeeper:
  """The part of the island's first process."""

  def __init__(self, source: Source, summaries: buffers.Summaries) -> None:
    """Takes the summaries of the buffers that the loop has brought."""
    self._source, self._summaries = source, summaries
    self._recorded: buffers.Summaries = {}
    self._suspects: list[str] = []  # They differ, and may be constant.
    self._digests: dict[str, bytes] = {}  # at the join
    self._own = Trained()  # the buffers that this learner has to store
    self._written = Trained()  # what the exchange knows
    self._learner = self._steps = self._size = 0
    self._joined_round = self._stores_from = 0
    self._inherited: frozenset[str] = frozenset()  # all that the run had then
    self._looked_s = self._stored_s = time.monotonic()
    self._thread: threading.Thread | None = None
    self._look: _Look | None = None  # that is under way

  @property
  def stored_paths(self) -> frozenset[str]:
    """The buffers that steps have changed, and that belong to the model."""
    return self._own.stored

  # --- Joining --------------------------------------------------------------

  def compare(
    self, exchange: Exchange, folder: pathlib.Path, learner: int | None
  ) -> None:
    """Raises `ConfigError` if the run knows a differing buffer as constant."""
    if not (own := self._source.find_buffers()):
      return
    leaves = [path for path, x in own.items() if x.kind is Kind.LEAF]
    self._recorded = buffers.record_frozen(
      exchange, self._summaries, folder, leaves
    )
    frozen = [path for path, x in own.items() if x.kind is Kind.PARAMETER]
    if unknown := [path for path in frozen if path not in self._recorded]:
      logger.warning(
        "the run has no record of the frozen %s, as if it began with another "
        "quantization. Make sure that they belong to the same model.",
        format_paths(unknown),
      )
    self._suspects = [x for x in own if not self._is_initial(x, own[x].kind)]
    # An earlier start may have changed one, and died before it recorded that.
    is_restart = learner in keys.newest_lives(exchange.list(keys.MEMBERS))
    if self._acquit(exchange) and not is_restart:
      self._refuse_suspects()

  def _is_initial(self, path: str, kind: Kind = Kind.SAVED) -> bool:
    own = self._summaries.get(path, buffers.UNSET)
    return buffers.is_same(self._recorded.get(path, own), own, kind)

  def _acquit(self, exchange: Exchange) -> bool:
    """Drops the suspects that the run has trained; returns if it is settled."""
    if not self._suspects:
      return False
    trained: Trained = run_calls(loop_buffers.read_trained(), exchange)
    self._suspects = [x for x in self._suspects if x not in trained.changed]
    if self._suspects:  # Only then are the buffers worth their download.
      changed = list_changed(exchange, read(exchange))
      self._suspects = [x for x in self._suspects if x not in changed]
    return trained.is_settled

  def _refuse_suspects(self) -> None:
    if self._suspects:
      raise buffers.make_error("this loop", self._suspects)

  def choose(
    self,
    exchange: Exchange,
    learner: int,
    t: int,
    interval: int,
    *,
    is_replaced: bool,
    is_over: bool,
  ) -> dict[str, np.ndarray]:
    """Returns the stored buffers that the learner starts with at round t.

    They go with the run's parameters, so a model keeps its own unless its
    parameters are replaced. A frozen leaf is local, and is kept unless it has
    its initial values.
    """
    self._learner, self._joined_round = learner, t
    if is_over:
      self._refuse_suspects()
    if own := self._source.find_buffers():
      self._written = run_calls(loop_buffers.read_trained(), exchange)
    if not (own and t):
      return {}
    stored = read(exchange, learner, interval)
    # Scripts that start together find no buffers yet, and need none.
    if is_replaced and (is_over or t > 2 * interval):
      self._check_missing(stored, own, is_over)
    if stored is None:
      return {}
    self._inherited = frozenset([*stored.arrays, *stored.missing])
    paths = frozenset(stored.arrays.keys() & own.keys())
    self._own = Trained(paths, paths)
    self._written = self._written.add(Trained(self._inherited, self._inherited))
    self._suspects = [x for x in self._suspects if x not in paths]
    # Until then, a restore point gets the buffers from before this start.
    self._stores_from = t + interval if paths else 0
    return {
      path: stored.arrays[path]
      for path in sorted(paths)
      if (
        self._is_initial(path) if own[path].kind is Kind.LEAF else is_replaced
      )
    }

  def _check_missing(
    self, stored: Stored | None, own: Buffers, is_over: bool
  ) -> None:
    paths = list_missing(stored, own, self._recorded, self._is_initial)
    if paths and is_over:
      raise make_missing_error(paths)
    if paths:
      logger.warning(
        "the run does not have the trained values of %s, so learner %d trains "
        "them again from their initial values",
        format_paths(paths),
        self._learner,
      )

  def begin(self) -> None:
    """Notes the values that the first step starts from."""
    paths = list(self._source.find_buffers())
    self._digests = _read_digests(self._source.digest_buffers(paths))

  # --- Training -------------------------------------------------------------

  def count_step(self, exchange: Exchange, t: int) -> bool:
    """Stores the buffers if that is due, without waiting for the store.

    Returns whether the step may be handed in; raises `ConfigError`.
    """
    self._steps += 1
    if not self._digests:
      return True
    if self._look is None:
      is_old = time.monotonic() - self._looked_s > _LOOK_S
      if not (is_old or self._suspects or self._steps.bit_count() == 1):
        return True
      self._look = self._begin_look(is_last=False)
    if self._steps < self._look.due_step:
      return True
    self._end_look(self._look, is_last=False)
    if self._suspects:
      if self._steps >= _WATCHED_STEPS:
        self._acquit(exchange)
        self._refuse_suspects()
      return not self._suspects
    if self._thread is None or not self._thread.is_alive():
      is_due = t >= self._stores_from and self._is_store_due()
      arrays = self._collect(_BYTES_A_LOOK) if is_due else {}
      self._thread = threading.Thread(
        target=self._try_put, args=[exchange, t, self._own, arrays], daemon=True
      )
      self._thread.start()
    return True

  def _begin_look(self, *, is_last: bool) -> _Look:
    own, steps = self._source.find_buffers(), self._steps
    paths = [x for x in own if x not in self._own.changed]
    if self._suspects and steps.bit_count() != 1 and not is_last:
      paths = [x for x in paths if x in self._suspects]
    digests = self._source.digest_buffers(paths)
    is_late = any(isinstance(x, Pending) for x in digests.values())
    is_late &= steps > _WAITED_STEPS and not self._suspects
    kinds = {path: own[path].kind for path in paths}
    return _Look(steps, steps + DELAY_STEPS * is_late, kinds, digests)

  def _end_look(self, look: _Look, *, is_last: bool) -> None:
    """Adds the buffers that have changed to what this learner knows."""
    digests, known, self._look = _read_digests(look.digests), self._own, None
    changed = {k for k, x in digests.items() if x != self._digests.get(k)}
    # After its last step, a script may fold adapters into its frozen weights.
    unstored = (Kind.CACHE, Kind.PARAMETER) if is_last else (Kind.CACHE,)
    stored = frozenset(x for x in changed if look.kinds[x] not in unstored)
    self._suspects = [x for x in self._suspects if x not in changed]
    is_settled = look.step >= _WATCHED_STEPS
    self._own = known.add(Trained(frozenset(changed), stored, is_settled))
    self._looked_s = time.monotonic()

  def _is_store_due(self) -> bool:
    if self._size <= _BYTES_A_LOOK or self._own.stored - self._written.stored:
      return True
    wait_s = min(_LOOK_S * self._size / _BYTES_A_LOOK, _STORE_S_MAX)
    return time.monotonic() - self._stored_s > wait_s

  def _collect(self, late_bytes_max: int = -1) -> dict[str, Fetched]:
    own, self._size = self._source.find_buffers(), 0
    paths = sorted(self._own.stored & own.keys())
    arrays: dict[str, Fetched] = {}
    for path in paths:
      if late := own[path].read_later(late_bytes_max - self._size):
        arrays[path], size = late
        self._size += size
    rest = self._source.read_buffers([x for x in paths if x not in arrays])
    self._size += sum(x.nbytes for x in rest.values())
    arrays |= rest
    self._stored_s = time.monotonic()
    return arrays

  def _try_put(
    self,
    exchange: Exchange,
    t: int,
    trained: Trained,
    arrays: Mapping[str, Fetched],
  ) -> None:
    try:
      self._put(exchange, t, trained, arrays)
    except ExchangeError as error:
      self._size = 0  # So it is due at the next look.
      logger.warning("storing the buffers will be tried again: %s", error)

  def _put(
    self,
    exchange: Exchange,
    t: int,
    trained: Trained,
    fetched: Mapping[str, Fetched],
  ) -> None:
    arrays = {path: np.asarray(fetched[path]) for path in sorted(fetched)}
    # A restart needs the paths soon, but no reader may miss an object in vain.
    self._record(exchange, trained._replace(stored=frozenset()))
    if arrays and not any(map(self._has_diverged, arrays.items())):
      # What the run had at the join is needless once all of it is newer.
      before = self._joined_round if self._inherited <= arrays.keys() else 0
      stored = Stored(arrays, [])
      run_calls(loop_buffers.write(self._learner, t, stored, before), exchange)
      if arrays.keys() - self._written.stored:
        self._record(exchange, Trained(stored=frozenset(arrays)))

  def _record(self, exchange: Exchange, news: Trained) -> None:
    known = self._written.add(news)
    run_calls(loop_buffers.write_trained(self._learner, known), exchange)
    self._written = known

  def _has_diverged(self, buffer: tuple[str, np.ndarray]) -> bool:
    """Whether a buffer has a NaN, and began without. It is not stored."""
    path, values = buffer
    first = self._recorded.get(path) or self._summaries.get(path)
    had_none = first is None or bool(first.sketch) or first.shape is None
    return had_none and bool(np.isnan(values).any())

  # --- Leaving --------------------------------------------------------------

  def check_leaving(self) -> None:
    """Raises `ConfigError` if steps or a trained run face a suspect buffer."""
    if self._steps or self._joined_round:
      self._refuse_suspects()

  def collect_last(self) -> dict[str, Fetched]:
    """Returns the buffers to `store`."""
    self.finish()
    if not (self._steps and self._digests):
      return {}
    if self._look is not None:
      self._end_look(self._look, is_last=False)
    self._end_look(self._begin_look(is_last=True), is_last=True)
    return self._collect()

  def store(
    self, exchange: Exchange, t: int, arrays: Mapping[str, Fetched]
  ) -> None:
    """Stores those of a learner that has trained; raises `ExchangeError`."""
    if self._steps and self._digests:
      self._put(exchange, t, self._own, arrays)

  def finish(self) -> None:
    """Waits for a write, within the store's deadline."""
    if self._thread is not None:
      self._thread.join()
