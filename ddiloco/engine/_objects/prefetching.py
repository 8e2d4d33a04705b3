"""Reads the objects that a poll is expected to announce, along with the poll.

The keys of the next updates and of the next version are predictable. Reading
them in parallel with the listing or the commit saves one round trip each. Every
poll that comes too early wastes these reads, so they are made only where the
latency of the store matters. A prefetched object is verified like any other.

A round then takes six requests in sequence (`tests/engine/distance_test.py`
counts them):

1. The learner writes its event log.
2. It writes the update.
3. The syncer lists the updates and reads the expected ones.
4. It writes the new version and its event log.
5. It creates the commit.
6. The learner reads the commit and the expected version.

A process reads expected objects along with its polls if a request takes at
least 8 ms, and either the run is throttled or a request takes at least an
eighth of the time between rounds. It stops if bandwidth is the limit, or if
it expects more than 32 objects. A round then takes up to eight requests.
Several shards add one. A large model takes nine, or 13 if its values travel in
parts.
"""

import collections
import functools
import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar

from ddiloco.engine._interfaces.jobs import Request, intercept
from ddiloco.engine.ports import Call, Item, Job, Pause, Together
from ddiloco.protocol._rounds import announced
from ddiloco.protocol.messages import Commit
from ddiloco.protocol.schedule import Schedule
from ddiloco.types import MILLISECOND_NS

_T = TypeVar("_T")

_KEYS_MAX = 32  # With more, the slowest read would use up the time saved.
_LATENCY_MIN_NS = 8 * MILLISECOND_NS
# Where more requests fit between two rounds, one round trip hardly matters.
_TRIPS_MAX = 8
# A round that takes more polls is overdue, and is not prefetched any longer.
_POLLS_MAX = 16
_SAMPLES = 4
_SUSPENDED_POLLS = 1024


def saves_time(latency_ns: int, between_ns: int) -> bool:
  """Whether a request's latency matters for rounds that are so far apart."""
  return latency_ns >= _LATENCY_MIN_NS and latency_ns * _TRIPS_MAX >= between_ns


class Prefetcher:
  """Times one job's polls, and adds reads to them while that saves time."""

  def __init__(self, schedule: Schedule) -> None:
    self._schedule = schedule
    # The durations of recent polls, without and with prefetched bytes.
    self._empty_ns = collections.deque([0] * _SAMPLES, _SAMPLES)
    self._loaded_ns = collections.deque([0] * _SAMPLES, _SAMPLES)
    self._round = 0
    self._polls = 0  # since the commit of that round
    self._suspended = 0  # polls until prefetching is tried again

  def poll(
    self, job: Job[_T], newest: Commit, expect: Callable[[], Sequence[str]]
  ) -> Job[tuple[_T, dict[str, Item]]]:
    """Runs a poll; returns its result and the expected objects that exist.

    Args:
      job: The poll. It must begin with a request to the store.
      newest: The newest commit that the caller knows.
      expect: Returns the keys that are expected next.
    """
    self._polls = self._polls + 1 if newest.round == self._round else 1
    self._round = newest.round
    self._suspended = max(self._suspended - 1, 0)
    names = expect() if self._is_useful(newest) else ()
    if len(names) > _KEYS_MAX:
      names = ()
    begin_ns = yield Pause(0)
    reply, found = yield from _request_with_reads(next(job), names)
    end_ns = yield Pause(0)
    self._note_duration(end_ns - begin_ns, is_loaded=bool(found))
    rest = intercept(job, functools.partial(_reply, {}), reply)
    return (yield from rest), found

  def _is_useful(self, newest: Commit) -> bool:
    latency_ns = statistics.median_low(self._empty_ns)
    if self._suspended or latency_ns < _LATENCY_MIN_NS:
      return False
    steps = announced.read(self._schedule, newest).find_next() - newest.round
    if newest.throttle:  # Every round trip lengthens the interval.
      due_polls = steps * newest.throttle.step_ns // latency_ns
      return self._polls <= due_polls + _POLLS_MAX
    is_far = saves_time(latency_ns, steps * newest.step_ns)
    return is_far and self._polls <= _POLLS_MAX

  def _note_duration(self, took_ns: int, *, is_loaded: bool) -> None:
    latency_ns = statistics.median_high(self._empty_ns)
    # The second case notices that the store has become faster.
    if not is_loaded or 2 * took_ns < latency_ns:
      self._empty_ns.append(took_ns)
      return
    self._loaded_ns.append(took_ns)
    if min(self._loaded_ns) > 2 * latency_ns:
      # The bandwidth is the limit. Such downloads must not hold up the polls,
      # and the protocol has to see how long they take.
      self._suspended = _SUSPENDED_POLLS


def read_with(job: Job[_T], prefetched: Mapping[str, Item]) -> Job[_T]:
  """Runs a job, and serves its reads of the prefetched keys from memory."""
  if not prefetched:
    return job
  return intercept(job, functools.partial(_reply, prefetched))


def _request_with_reads(
  request: Request, names: Sequence[str]
) -> Job[tuple[object, dict[str, Item]]]:
  if not names:
    return (yield request), {}
  assert isinstance(request, Call | Together), request
  calls = request.calls if isinstance(request, Together) else (request,)
  replies = yield Together((*calls, *(Call("get", (x,)) for x in names)))
  own, items = replies[: len(calls)], replies[len(calls) :]
  found = {x: item for x, item in zip(names, items, strict=True) if item}
  return (own if isinstance(request, Together) else own[0]), found


def _reply(prefetched: Mapping[str, Item], request: Request) -> Job[object]:
  match request:
    case Call(method="get", args=(key,)) if key in prefetched:
      return prefetched[key]
  return (yield request)
