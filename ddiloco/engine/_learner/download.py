"""Downloads a large model for a learner that joins, fragment by fragment.

A 12 B model takes minutes on an island's link, and the run commits hundreds of
rounds meanwhile. So a few fragments are downloaded at a time, and each one that
has arrived follows the run by its encoded steps. Nothing is downloaded twice,
and a failed read costs only its own fragment.
"""

from collections.abc import Callable
from typing import NamedTuple

from ddiloco.engine import records, startup
from ddiloco.engine.actor import Place
from ddiloco.engine.ports import (
  Beside,
  ExchangeError,
  ExchangeRefused,
  Job,
  Pause,
)
from ddiloco.engine.startup import Newest
from ddiloco.protocol import wire
from ddiloco.protocol.messages import FragmentState
from ddiloco.protocol.schedule import make_schedule
from ddiloco.types import SECOND_NS

# Enough to keep the link busy while some wait for a reply or add their steps.
_FRAGMENTS_AT_ONCE = 4
_STEPS_AT_ONCE = 8
_LOOK_EVERY_NS = SECOND_NS // 20
_SAY_EVERY_NS = 30 * SECOND_NS


class _Held(NamedTuple):
  version: int
  params: bytes


class Download:
  """One learner's download of all fragments."""

  def __init__(
    self,
    place: Place,
    newest: Newest,
    initial: Callable[[int], bytes] | None = None,
  ) -> None:
    """Takes the newest commit known, and what draws a fragment's version 0."""
    self._place, self._newest, self._initial = place, newest, initial
    self._schedule = make_schedule(place.config.sync)
    self._held: dict[int, _Held] = {}
    self._reading: set[int] = set()
    self._reads = 0  # that have succeeded
    self._error: Exception | None = None  # of a read, not handled yet

  def run(self) -> Job:
    """Returns a recent commit and the f32 bytes of all its fragments.

    Raises:
      ValueError, ExchangeError: reads have failed, and none has succeeded, for
        `live.start_deadline_s`.
    """
    self._take_initial()
    reads, progress_ns = -1, 0
    said_ns = looked_ns = now_ns = yield Pause(0)
    while True:
      error, self._error = self._error, None
      if reads != self._reads:
        reads, progress_ns = self._reads, now_ns
      if error is not None:
        self._handle(error, now_ns - progress_ns)
      # Once everything has arrived, the commit stays, so that the rest ends.
      complete = len(self._held) == self._schedule.num_fragments
      pace_ns = self._newest.commit.step_ns // 2
      if error or (not complete and now_ns - looked_ns >= pace_ns):
        looked_ns = now_ns
        yield from self._look_for_commits()
      if not self._reading and complete and not self._behind():
        held = sorted(self._held.items())
        return self._newest, [item.params for _, item in held]
      for p in self._next():
        self._reading.add(p)
        yield Beside(self._read(p, self._newest.commit.fragments[p]))
      now_ns = yield Pause(_LOOK_EVERY_NS)
      if now_ns - said_ns >= _SAY_EVERY_NS:
        said_ns, count = now_ns, self._schedule.num_fragments
        self._place.log.info("has %d of %d fragments", len(self._held), count)

  def _take_initial(self) -> None:
    """Draws the fragments that are still at version 0, if they match."""
    for p, ref in enumerate(self._newest.commit.fragments):
      if self._initial is None or ref.version:
        continue
      params = self._initial(p)
      if not wire.matches(params, ref.params_checksum):
        return  # This learner's program begins with other values.
      self._held[p] = _Held(0, params)

  def _handle(self, error: Exception, stalled_ns: int) -> None:
    """Raises the error of a read, unless another try may help."""
    transient = isinstance(error, ValueError | ExchangeError)
    if not transient or isinstance(error, ExchangeRefused):
      raise error
    if stalled_ns > self._place.ns("start_deadline_s"):
      raise error
    self._place.log.info("reading a fragment again: %s", error)

  def _look_for_commits(self) -> Job:
    look = startup.find_newer(self._newest, self._schedule)
    self._newest = (yield from self._place.patient(look)) or self._newest

  def _behind(self) -> list[int]:
    """The fragments that are held in an older version, oldest first."""
    refs, held = self._newest.commit.fragments, dict(self._held)
    behind = [p for p in held if held[p].version != refs[p].version]
    return sorted(behind, key=lambda p: (held[p].version, p))

  def _next(self) -> list[int]:
    """The fragments whose reads begin now."""
    reading = set(self._reading)  # before the rest: reads end in other threads
    behind = [p for p in self._behind() if p not in reading]
    fragments = range(self._schedule.num_fragments)
    missing = [p for p in fragments if p not in self._held and p not in reading]
    following = len(reading & set(self._held))
    whole = len(reading) - following
    return [
      *behind[: max(_STEPS_AT_ONCE - following, 0)],
      *sorted(missing, key=self._steps)[: max(_FRAGMENTS_AT_ONCE - whole, 0)],
    ]

  def _steps(self, p: int) -> int:
    """How many steps have probably followed a fragment's stored version.

    Those with few go first. The others may be stored anew until their turn.
    """
    every = self._place.config.codec.down_full_every
    version = self._newest.commit.fragments[p].version
    return self._schedule.versions_since_full(version, every)

  def _read(self, p: int, ref: FragmentState) -> Job:
    downlink, held = self._place.compute.downlink, self._held.get(p)
    try:
      params, payloads, _ = yield from records.read_version(
        p, ref, downlink, held and held.version, self._schedule
      )
      if held is not None and params is None:
        params = held.params
      params = records.add_steps(p, ref, params, payloads, downlink)
      self._held[p] = _Held(ref.version, params)
      self._reads += 1
    except Exception as error:  # `run` raises it, or tries again.
      self._error = error
    self._reading.remove(p)
