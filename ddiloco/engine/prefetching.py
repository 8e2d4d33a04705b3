"""Reads the objects that are expected next, without waiting for each reply.

The keys of the next updates, commit and versions are predictable. Where the
store's latency matters, a role reads them from shortly before they are due, and
repeats the reads until they succeed. Reads of one key overlap, so an object is
found half a request after the store has it. A prefetched object is verified
like any other.

A round then takes these requests in sequence (`tests/engine/distance_test.py`
counts them):

1. The learner writes the update, and its event log in parallel (`objects`).
2. The syncer reads the update.
3. It writes the new versions and its event log.
4. It creates the commit, while the learners read the versions.
5. The learner reads the commit.

Each read is under way while its object is being written, so 1 and 2 together
take little more than one request, and so do 4 and 5.

Reads that come too early are wasted. So a process prefetches only if a request
takes at least 8 ms, and either the run is throttled or a request takes at least
an eighth of an inner step or of the time between rounds. It stops if bandwidth
is the limit, or if it expects more than 32 objects. A round then takes up to
eight requests. Several shards add one. A large model takes nine, or 13 if its
values travel in parts.

A new bucket serves about 5,000 reads per second. So the learners together
prefetch at most 2,000 times per second, and so do the syncer's shards. When
reads are scarce, keys that are not being read come first.
Runs that share a bucket do not share that limit.
"""

import collections
import functools
import statistics
from collections.abc import Mapping

from ddiloco.config.types import MILLISECOND_NS, SECOND_NS
from ddiloco.engine.jobs import Request, intercept
from ddiloco.engine.overlap import Overlap, Read
from ddiloco.engine.ports import Call, Job, Pause
from ddiloco.protocol import keys, rounds
from ddiloco.protocol import pace as pace_lib
from ddiloco.protocol.messages import Commit
from ddiloco.protocol.schedule import Schedule
from ddiloco.store.interface import READS_MAX, Item

KEYS_MAX = 32  # With more, the slowest read would use up the time saved.
# An object that is so many requests late is left to the ordinary polls.
OVERDUE_REQUESTS = 16
# Every read that overlaps the first successful one downloads the value again.
OVERLAPPED_BYTES_MAX = 256 << 10
_LATENCY_MIN_NS = 8 * MILLISECOND_NS
# Where more requests fit into a step, one round trip hardly matters.
_TRIPS_MAX = 8
_READS_A_TRIP = 6  # of one key
_READS_A_KEY_MAX = 9  # that are under way
_READS_A_SECOND = 2000  # of all learners, or of all shards
_SAVED_NS = SECOND_NS  # A process may save up the reads of so much time.
_SAMPLES, _SAMPLES_MIN = 8, 2
_LOADED_SAMPLES = 4
_SUSPENDED_POLLS = 1024


def saves_time(latency_ns: int, between_ns: int) -> bool:
  """Whether a request's latency matters for steps or rounds of this length."""
  return latency_ns >= _LATENCY_MIN_NS and latency_ns * _TRIPS_MAX >= between_ns


def compute_gap_ns(latency_ns: int, step_ns: int) -> int:
  """Returns the time between two overlapping reads of one key.

  The more a step exceeds a request, the less a further read can gain.
  """
  gap_ns = max(latency_ns // _READS_A_TRIP, (step_ns - latency_ns) // 3)
  return min(gap_ns, latency_ns)


class Prefetcher:
  """Measures a role's distance from the store, and repeats its reads."""

  def __init__(self, schedule: Schedule, processes: int) -> None:
    """So many `processes` of this role share the rate of reads."""
    self._schedule = schedule
    self._cost_ns = processes * SECOND_NS // _READS_A_SECOND  # of one read
    self._spent_ns = -_SAVED_NS  # the time up to which the rate is used up
    self.latency_ns = 0  # of a request that moves no arrays; 0: unknown
    # The durations of recent requests, without and with arrays.
    self._empty_ns = collections.deque[int]((), _SAMPLES)
    self._loaded_ns = collections.deque[int]((), _LOADED_SAMPLES)
    self._sampled_ns = [0, 0]  # when the last unusual one of each kind ended
    self._was_far = False
    self._suspended = 0  # polls until prefetching is tried again
    self._given_up = -1  # the round after whose commit it is not tried
    self._reads: dict[Read, int] = {}  # under way, with the latency before
    self._sent_ns: dict[str, int] = {}  # the last read of each wanted key

  def is_far(self, newest: Commit) -> bool:
    """Whether latency, and not bandwidth, delays the round after a commit."""
    # Learners time their updates for the present way, so it changes seldom.
    latency_ns = self.latency_ns * (3 if self._was_far else 2) // 2
    between_ns = 0  # With a throttle, every round trip lengthens the interval.
    if latency_ns >= _LATENCY_MIN_NS and not newest.throttle:
      span = (
        newest.round,
        rounds.read_rounds(self._schedule, newest).find_next(),
      )
      round_ns = pace_lib.read_commit(newest).measure(*span, newest.step_ns)
      between_ns = min(round_ns, newest.step_ns)
    is_far = saves_time(latency_ns, between_ns)
    # The first commits do not know the time of a step yet.
    self._was_far = is_far and bool(newest.step_ns)
    return is_far and not self._suspended

  def is_useful(self, newest: Commit) -> bool:
    """Whether to prefetch for the round after a commit."""
    return newest.round != self._given_up and self.is_far(newest)

  def give_up(self, newest: Commit) -> None:
    """Leaves the round after a commit to the ordinary polls."""
    self._given_up = newest.round

  def has_spare_bandwidth(self) -> bool:
    """Whether arrays are read almost as fast as missing objects."""
    loaded_ns = statistics.median_low(self._loaded_ns or [0])
    return 2 * loaded_ns <= 3 * self.latency_ns

  def is_reading(self, key: str) -> bool:
    """Whether a read of a key is under way."""
    return any(read.key == key for read in self._reads)

  def time[T](self, job: Job[T]) -> Job[T]:
    """Runs an ordinary poll, which must begin with a request to the store."""
    self._suspended = max(self._suspended - 1, 0)
    begin_ns = yield Pause(0)
    reply = yield next(job)
    end_ns = yield Pause(0)
    self._note_duration(end_ns - begin_ns, is_loaded=False)
    return (yield from intercept(job, functools.partial(_reply, {}), reply))

  def read(
    self, gaps_ns: Mapping[str, int | None], now_ns: int, wait_ns: int
  ) -> Job[tuple[int, list[Read]]]:
    """Sends the reads that are due, and waits for a reply or for the next one.

    Args:
      gaps_ns: The time between two reads of each wanted key. With 0, a read
        follows the reply to the last one. With None, there is no further read.
      now_ns: The clock.
      wait_ns: The longest time to wait.

    Returns:
      The clock, and the reads of wanted keys that have ended.

    Raises:
      ExchangeError: Such a read has failed.
    """
    self._sent_ns = {x: ns for x, ns in self._sent_ns.items() if x in gaps_ns}
    counts = collections.Counter(read.key for read in self._reads)
    due = []
    for key, gap_ns in gaps_ns.items():
      if gap_ns is None or counts[key] >= (_READS_A_KEY_MAX if gap_ns else 1):
        continue
      left_ns = self._sent_ns.get(key, now_ns - gap_ns) + gap_ns - now_ns
      if left_ns <= 0:
        due.append(key)
        left_ns = gap_ns
      wait_ns = min(wait_ns, left_ns or wait_ns)
    if (allowed := self._spend(len(due), now_ns)) < len(due):
      due = sorted(due, key=counts.__getitem__)[:allowed]
      if (left_ns := self._spent_ns + self._cost_ns - now_ns) > 0:
        wait_ns = min(wait_ns, left_ns)
    new = tuple(Read(key, now_ns) for key in due)
    for read in new:
      self._reads[read], self._sent_ns[read.key] = self.latency_ns, now_ns
    now_ns = yield Overlap(new, tuple(self._reads), wait_ns)
    ended = [read for read in self._take_ended() if read.key in gaps_ns]
    for read in ended:
      if isinstance(read.result, Exception):
        raise read.result
    return now_ns, ended

  def _spend(self, wanted: int, now_ns: int) -> int:
    """Returns how many reads the slots and the rate allow, and counts them."""
    spent_ns = max(self._spent_ns, now_ns - _SAVED_NS)
    affordable = (now_ns - spent_ns) // self._cost_ns
    allowed = min(wanted, affordable, READS_MAX - len(self._reads))
    self._spent_ns = spent_ns + allowed * self._cost_ns
    return allowed

  def _take_ended(self) -> list[Read]:
    ended = []
    for read, usual_ns in list(self._reads.items()):
      if read.ended_ns is None:
        continue
      ended.append(read)
      del self._reads[read]
      took_ns = read.ended_ns - read.sent_ns
      is_loaded = isinstance(read.result, Item) and (
        keys.commit_round(read.key) is None
      )
      if is_loaded or took_ns > 2 * usual_ns:
        # An outage or a pause delays all reads under way, and counts once.
        if read.sent_ns < self._sampled_ns[is_loaded]:
          continue
        self._sampled_ns[is_loaded] = read.ended_ns
      self._note_duration(took_ns, is_loaded=is_loaded)
    return ended

  def _note_duration(self, took_ns: int, *, is_loaded: bool) -> None:
    # The second case notices that the store has become faster.
    if not is_loaded or 2 * took_ns < self.latency_ns:
      self._empty_ns.append(took_ns)
      if len(self._empty_ns) >= _SAMPLES_MIN:
        self.latency_ns = statistics.median_low(self._empty_ns)
      return
    self._loaded_ns.append(took_ns)
    is_known = len(self._loaded_ns) == _LOADED_SAMPLES
    # The last request shows first if the store has become slower.
    empty_ns = max(self.latency_ns, self._empty_ns[-1])
    if is_known and min(self._loaded_ns) > 2 * empty_ns:
      # The bandwidth is the limit. Such downloads must not hold up the polls,
      # and the protocol has to see how long they take.
      self._suspended = _SUSPENDED_POLLS
      self._loaded_ns.clear()


def read_with[T](job: Job[T], prefetched: Mapping[str, Item]) -> Job[T]:
  """Runs a job, and serves its reads of the prefetched keys from memory."""
  if not prefetched:
    return job
  return intercept(job, functools.partial(_reply, prefetched))


def _reply(prefetched: Mapping[str, Item], request: Request) -> Job[object]:
  match request:
    case Call(method="get", args=(key,)) if key in prefetched:
      return prefetched[key]
  return (yield request)
