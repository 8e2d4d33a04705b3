"""What a run's exchange and checkpoints cost per day on an object store.

Accelerators, the syncer's machine and the storage of live objects are left out.

The default prices were read on 2026-12-26 from undated copies of Google's
pricing examples and its page on soft delete, so check them before you set a
budget. Soft-deleted objects are assumed to be billed as storage. The price of
egress is typical within a continent, and not confirmed in Google's list; other
continents cost more.

  https://cloud.google.com/storage/pricing-examples
  https://cloud.google.com/storage/docs/soft-delete
"""

import dataclasses
import math
import statistics

from ddiloco.config import seconds_to_ns
from ddiloco.engine.actor import SELDOM_NS
from ddiloco.planning._forecast import stages
from ddiloco.planning._forecast.formulas import Run
from ddiloco.planning.assumptions import Prices
from ddiloco.planning.forecast import Forecast
from ddiloco.planning.plan import Setting

_DAY_S = 86_400.0
_MONTH_DAYS = 30
_GIB = 2**30
_REQUESTS = 1_000  # that a price is for
# The syncer's event log, the commit and its copy, and emptying an old commit.
_ROUND_WRITES = 4
_ROUND_LISTINGS = 2  # to delete old updates and versions; as many for any parts
_ROUND_POLLS = 8  # for updates; see `engine._syncer.listing_pace`
_PREFETCHING_POLLS = 2  # the same, if the syncer reads them by their keys
_SPARED_FLUSHES = 8  # periodic ones, after each round of a role that prefetches


@dataclasses.dataclass(frozen=True)
class Costs:
  """Amounts and dollars per day, without failures."""

  writes: int  # and listings
  reads: int
  egress_bytes: int
  deleted_bytes: int
  requests_usd: float
  egress_usd: float
  soft_delete_usd: float  # once the bucket holds all the days that it bills
  total_usd: float


def per_day(setting: Setting, forecast: Forecast, prices: Prices) -> Costs:
  """The daily costs of a setting that has this forecast."""
  run = Run(setting)
  cycles = _DAY_S / run.cycle_s()
  writes, reads = _requests_per_cycle(run)
  writes_per_s, reads_per_s = _requests_per_second(run)
  writes = writes * cycles + writes_per_s * _DAY_S
  reads = reads * cycles + reads_per_s * _DAY_S
  deleted = sum(run.syncer_bytes()) * cycles
  remote = max(run.learners - prices.local_islands, 0)
  egress = remote * (sum(run.sizes.answer) + sum(run.sizes.step)) * cycles
  if saved := forecast.checkpoints:
    each = saved.bytes * _DAY_S / saved.interval_s
    egress += remote * each if saved.over_wan else 0.0
    deleted += run.learners * each if "://" in saved.where else 0.0
  requests_usd = writes * prices.write_usd + reads * prices.read_usd
  requests_usd /= _REQUESTS
  egress_usd = egress / _GIB * prices.egress_usd
  held_gib = deleted / _GIB * prices.soft_delete_days
  soft_delete_usd = held_gib * prices.storage_usd / _MONTH_DAYS
  return Costs(
    writes=round(writes),
    reads=round(reads),
    egress_bytes=round(egress),
    deleted_bytes=round(deleted),
    requests_usd=requests_usd,
    egress_usd=egress_usd,
    soft_delete_usd=soft_delete_usd,
    total_usd=math.fsum((requests_usd, egress_usd, soft_delete_usd)),
  )


def _requests_per_cycle(run: Run) -> tuple[float, float]:
  """The writes and reads for one version of every fragment."""
  route = run.island

  def written(sizes: tuple[int, ...]) -> int:
    # A large value also takes a manifest, and a listing of earlier parts.
    return sum(route.parts(x) + 2 * route.is_split(x) for x in sizes)

  def read(sizes: tuple[int, ...]) -> int:
    return sum(route.parts(x) + route.is_split(x) for x in sizes)

  sizes, learners = run.sizes, run.learners
  updates = tuple(x.up_bytes for x in run.setting.rounds)
  rounds = len(updates)
  writes = written(sizes.params) / run.full_every
  writes += written(sizes.outer) / run.outer_every
  writes += written(sizes.step) if run.has_steps else 0
  writes += learners * (written(updates) + rounds)  # an event log before each
  listings: float = _ROUND_LISTINGS * (1 + route.is_split(max(sizes.params)))
  if not run.large and run.shards == 1:  # Old versions go a chain at a time.
    listings *= (1 + 1 / run.full_every) / 2
  writes += rounds * (_ROUND_WRITES + listings)
  reads: float = learners * (read(updates) + read(sizes.step))
  for x in run.setting.rounds:  # The syncer checks an enclosed event log.
    reads += learners * (x.island_reads + x.syncer_reads + bool(x.island_reads))
  return writes, reads + rounds * (learners + run.shards)  # and the commits


def _requests_per_second(run: Run) -> tuple[float, float]:
  """The writes and reads of polls, heartbeats, leases and idle event logs."""
  setting, live, shards = run.setting, run.config.live, run.shards
  learners = len(setting.islands)
  looks = seconds_to_ns(1.0) / SELDOM_NS  # at the members
  polls = 1 / (live.poll_max_s + 2 * setting.assumed.syncer_latency_s)
  rounds = len(setting.rounds) / run.cycle_s()
  usual = statistics.median_low(setting.rounds)
  if usual.syncer_reads:
    polls = min(polls, _PREFETCHING_POLLS * rounds)
  elif stages.is_paced(run.config.sync):
    polls = min(polls, _ROUND_POLLS * rounds)

  def count_flushes(*, prefetches: bool) -> float:
    flushes = 1 / live.tape_flush_s
    return max(flushes - _SPARED_FLUSHES * rounds * prefetches, 0.0)

  syncer = polls + looks + 2 / live.lease_s
  syncer += count_flushes(prefetches=usual.syncer_reads > 0)
  learner = 2 / live.heartbeat_s
  learner += count_flushes(prefetches=usual.island_reads > 0)
  return shards * syncer + learners * learner, shards * looks * learners
