"""Predicts the stages of a round, from its sizes and its store requests.

The syncer's own rule says which fragments share a round. A route gives the time
and the requests that it takes to move values to or from a store. The requests
are those that `ddiloco.engine.prefetching` lists.

A merge speeds up with the syncer's cores as `ddiloco.protocol.cores` says. For
the spectral step, the plan counts 5 ns of one core for each value of a matrix,
and 0.02 ns for each floating-point operation. That is about 10 ns a parameter
with the default blocks.
"""

import dataclasses
import math
import statistics
from collections.abc import Callable, Sequence
from typing import NamedTuple

from ddiloco.config import Config, SyncConfig, codecs, seconds_to_ns
from ddiloco.config.types import Apply, Wait
from ddiloco.engine import model_size, prefetching, sizes
from ddiloco.planning.assumptions import Assumptions
from ddiloco.protocol import rounds as rounds_lib
from ddiloco.protocol import throttle
from ddiloco.protocol.rules import Rules, make_rules, rules_without_run


@dataclasses.dataclass(frozen=True)
class Route:
  """One direction of a machine's link. Rates are in bytes per second."""

  link_rate: float
  request_rate: float
  trip_s: float  # a round trip to the store
  part_bytes: int
  background_requests: int  # in flight for values that are not urgent

  def rate(self, size: float, *, urgent: bool, values: int = 1) -> float:
    """The total rate of `values` values of this size that move in parallel.

    Updates and encoded steps are `urgent`, and get more requests.
    """
    request_rate = self.request_rate
    if self.is_split(size) and not urgent:
      # So few requests are in flight that their round trips limit the rate.
      part_s = self.part_bytes / request_rate + self.trip_s
      request_rate = self.part_bytes / part_s
    most = sizes.URGENT_REQUESTS if urgent else self.background_requests
    return min(
      self.link_rate, min(values * self.parts(size), most) * request_rate
    )

  def seconds(self, size: float, *, urgent: bool, values: int = 1) -> float:
    """The time that such values add to the round trip of a small record."""
    moving_s = values * size / self.rate(size, urgent=urgent, values=values)
    # The manifest of a large value takes a round trip of its own.
    return moving_s + (self.trip_s if self.is_split(size) else 0.0)

  def is_split(self, size: float) -> bool:
    """Whether a value is stored as parts and a manifest."""
    return size > sizes.THRESHOLD_PARTS * self.part_bytes

  def parts(self, size: float) -> int:
    """The number of requests that carry a value's bytes."""
    return math.ceil(size / self.part_bytes) if self.is_split(size) else 1


def of_island(config: Config, assumed: Assumptions) -> Route:
  """An island's link to the exchange."""
  return Route(
    link_rate=assumed.wan_gbps * sizes.BYTES_PER_GIGABIT,
    request_rate=assumed.request_gbps * sizes.BYTES_PER_GIGABIT,
    trip_s=2 * assumed.latency_s,
    part_bytes=config.live.part_bytes,
    background_requests=sizes.BACKGROUND_REQUESTS,
  )


def of_syncer(config: Config, assumed: Assumptions) -> Route:
  """The link of each shard of the syncer."""
  latency_s, gbps = assumed.describe_syncer_link(config.syncer.shards)
  return dataclasses.replace(
    of_island(config, assumed),
    link_rate=gbps * sizes.BYTES_PER_GIGABIT,
    trip_s=2 * latency_s,
    background_requests=sizes.NEAR_FACTOR * sizes.BACKGROUND_REQUESTS,
  )


_UPLOAD_REQUESTS = 2  # the learner's event log, and the update
_COMMIT_REQUESTS = 2  # the syncer's event log, and the commit
_POLL_REQUESTS = 1  # that finds an update or a commit
# A prefetching read is under way while its object is written. The object then
# takes half of the writer's request, and half of the reader's.
_ONE_WAY_REQUESTS = 1 / 2
# The requests' time for which a key is read repeatedly, as simulated.
_OVERLAPPED_REQUESTS, _SINGLE_REQUESTS = 2, 2
# A grouped round moves many objects in parallel, and waits for the slowest.
# That adds this share of a request if latencies vary by half, as simulated.
_SLOWEST_REQUESTS = 1 / 3


class Round(NamedTuple):
  """One round's bytes on an island's link, and its times without queues."""

  total_s: float  # from sending an update to having the new version
  up_bytes: int
  down_bytes: int
  # The parts of the total. All but the latency grow with the round's size.
  send_s: float
  syncer_s: float  # to read the updates and to store the new version
  merge_s: float
  fetch_s: float
  latency_s: float
  # What the run itself measures, with the latency.
  upload_s: float
  download_s: float
  closed_s: float  # from closing the round to its commit
  commit_s: float
  serial_s: float  # until the same shard can commit another round
  # The reads for each learner that prefetching adds; 0: it does not prefetch.
  island_reads: float = 0.0
  syncer_reads: float = 0.0


class _Finding(NamedTuple):
  """How a reader gets an object that is being written."""

  requests: float  # in sequence, until it has the object
  reads: float = 0.0  # that prefetching adds

  @property
  def prefetches(self) -> bool:
    return self.reads > 0


def is_paced(sync: SyncConfig) -> bool:
  """Whether a slow exchange lengthens H. Otherwise, learners wait for it."""
  return sync.wait is Wait.NEVER and sync.apply is not Apply.OWN


def count_at_once(sync: SyncConfig, rounds: int) -> int:
  """Returns how many of an interval's `rounds` may be under way together."""
  return -(-max(sync.overlap_steps, 1) * rounds // sync.interval_steps)


def count_inline_bytes(
  config: Config, params: object, fragment_bytes: Sequence[int]
) -> list[float]:
  """Returns the state that a commit waits for, on average, for each fragment.

  That is whatever the syncer stores with a version and learners do not fetch.
  """
  if model_size.defers_state(config, sum(fragment_bytes)):
    return [0.0] * len(fragment_bytes)
  has_steps = config.codec.down != codecs.NONE
  full_share = 1 / config.codec.down_full_every if has_steps else 0.0
  outer = sizes.of_shapes(config, params, 0).outer
  pairs = zip(outer, fragment_bytes, strict=True)
  return [state + full_share * full for state, full in pairs]


class Stages:
  """Predicts the rounds of one config on some links."""

  def __init__(
    self,
    config: Config,
    assumed: Assumptions,
    *,
    learners: int,
    step_s: float,
    model_bytes: int,
    rounds: int,
  ) -> None:
    """Takes an inner step of the fastest island, and an interval's rounds."""
    self._island = of_island(config, assumed)
    self._syncer = of_syncer(config, assumed)
    is_large = model_size.is_large(config, model_bytes)
    self._learners, self._is_large = learners, is_large
    self._defers_state = model_size.defers_state(config, model_bytes)
    self._has_steps = config.codec.down != codecs.NONE
    self._stores_with_log = not is_large and config.syncer.shards == 1
    sync = config.sync
    is_grouped = rounds < min(sync.num_fragments, sync.interval_steps)
    self._slowest = _SLOWEST_REQUESTS * is_grouped
    self._step_s = step_s
    self._between_s = min(sync.interval_steps * step_s / rounds, step_s)
    self._at_once = count_at_once(sync, rounds)
    allowed = throttle.count_allowed_tenths(rules_without_run(config)) / 10
    self._allowed_s = allowed * step_s if is_paced(sync) else math.inf

  def predict(
    self, up_bytes: int, down_bytes: int, state_bytes: float, merge_s: float
  ) -> Round:
    """Returns the round with updates and a new version of these sizes.

    The syncer also stores `state_bytes` before it commits.
    """
    sizes = up_bytes, down_bytes, state_bytes
    # A throttled run prefetches however far apart its rounds are.
    shortest = self._add_up(*sizes, merge_s, between_s=0.0)
    if shortest.total_s > self._allowed_s:
      return shortest
    return self._add_up(*sizes, merge_s, self._between_s)

  def _add_up(
    self,
    up_bytes: int,
    down_bytes: int,
    state_bytes: float,
    merge_s: float,
    between_s: float,
  ) -> Round:
    island, syncer = self._island, self._syncer
    send_s = island.seconds(up_bytes, urgent=True)
    read_s = syncer.seconds(up_bytes, urgent=True, values=self._learners)
    store_s = syncer.seconds(down_bytes, urgent=self._has_steps)
    if state_bytes:  # It is written in parallel, on the same link.
      store_s = max(
        store_s,
        syncer.seconds(state_bytes, urgent=False),
        (down_bytes + state_bytes) / syncer.link_rate,
      )
    fetch_s = island.seconds(down_bytes, urgent=self._has_steps)
    version = self._find(island, fetch_s, between_s, overlaps=True)
    is_small = up_bytes <= prefetching.OVERLAPPED_BYTES_MAX
    update = self._find(syncer, read_s, between_s, overlaps=is_small)
    # A prefetching learner has read the versions before it sees the commit.
    fetches = 0.0 if version.prefetches else 1 + self._slowest
    uploads = 1 if version.prefetches else _UPLOAD_REQUESTS
    writes = _COMMIT_REQUESTS + (not self._stores_with_log) + self._slowest
    of_island = uploads + version.requests + fetches
    of_island -= _ONE_WAY_REQUESTS * update.prefetches
    of_syncer = update.requests + (not update.prefetches) + writes
    of_syncer -= _ONE_WAY_REQUESTS * version.prefetches
    latency_s = of_island * island.trip_s + of_syncer * syncer.trip_s
    closed_s = merge_s + store_s + writes * syncer.trip_s
    commit_s = _COMMIT_REQUESTS * syncer.trip_s
    if self._stores_with_log:
      commit_s += store_s + self._slowest * syncer.trip_s
    # Merges are in series, and so are commits. A syncer that defers its state
    # stores its steps beside the merges.
    computing_s = merge_s if self._defers_state else closed_s - commit_s
    return Round(
      total_s=send_s + read_s + merge_s + store_s + fetch_s + latency_s,
      up_bytes=up_bytes,
      down_bytes=down_bytes,
      send_s=send_s,
      syncer_s=read_s + store_s,
      merge_s=merge_s,
      fetch_s=fetch_s,
      latency_s=latency_s,
      upload_s=send_s + uploads * island.trip_s,
      download_s=fetch_s + fetches * island.trip_s,
      closed_s=closed_s,
      commit_s=commit_s,
      serial_s=max(computing_s, commit_s, closed_s / self._at_once),
      island_reads=version.reads,
      syncer_reads=update.reads + update.prefetches * _SINGLE_REQUESTS,
    )

  def _find(
    self,
    link: Route,
    moving_s: float,
    between_s: float,
    *,
    overlaps: bool,
  ) -> _Finding:
    """Returns how an object is found; `overlaps` if its reads may do so."""
    trip_ns, step_ns = seconds_to_ns(link.trip_s), seconds_to_ns(self._step_s)
    is_far = prefetching.saves_time(trip_ns, seconds_to_ns(between_s))
    if self._is_large or moving_s > link.trip_s or not is_far:
      return _Finding(_POLL_REQUESTS)
    gap = 1.0  # between two reads, in requests
    if overlaps:
      gap = prefetching.compute_gap_ns(trip_ns, step_ns) / trip_ns
    return _Finding(_ONE_WAY_REQUESTS + gap / 2, _OVERLAPPED_REQUESTS / gap)


Groups = list[tuple[int, ...]]  # the fragments of each round of an interval


def predict_rounds(
  config: Config,
  update_bytes: Sequence[int],
  step_s: float,
  predict: Callable[[Groups], list[Round]],
  warmup_interval: int = 0,
) -> list[Round]:
  """Returns the rounds of an interval in the steady state.

  Args:
    config: The run's config.
    update_bytes: The largest encoded size of each fragment.
    step_s: An inner step of the fastest island.
    predict: Gives the rounds that merge these groups of fragments.
    warmup_interval: The H of a warm-up. `step_s` is then a global step's time.
  """
  rules = make_rules(
    config, run_id="", layout="", answer_bytes=tuple(update_bytes)
  )
  if warmup_interval:
    step_s *= rules.schedule.interval / warmup_interval
  size, step_ns = 1, max(seconds_to_ns(step_s), 1)
  rounds = predict(_list_groups(rules, size))
  # A larger round takes longer to commit, which may call for a larger one.
  while rounds_lib.can_group(rules) and size < rules.schedule.interval:
    commit_ns = seconds_to_ns(statistics.fmean(x.commit_s for x in rounds))
    needed = rounds_lib.count_steps(rules, commit_ns, step_ns, warmup_interval)
    if needed <= size:
      break
    size = needed
    rounds = predict(_list_groups(rules, size))
  return rounds


def _list_groups(rules: Rules, size: int) -> Groups:
  schedule, t = rules.schedule, rules.schedule.interval
  before = rounds_lib.Rounds(schedule, 0, (t,))
  upcoming = (
    rounds_lib.extend_rounds(before, t, size, (), rules) if size > 1 else None
  )
  rounds = rounds_lib.Rounds(schedule, t, upcoming)
  return list(map(rounds.list_fragments, rounds.list_ahead()))
