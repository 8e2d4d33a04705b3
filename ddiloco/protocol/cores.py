"""How many cores a syncer needs to keep up with the configured H.

A round speeds up with the cores by Amdahl's law. A plan applies that law to a
predicted CPU time, and a running syncer to the CPU time that it has measured.
Both ask `throttle` how long a round may take.

CPU time does not grow while a syncer waits for a core, and hardly while it
waits for its store. So the number is the same on a busy machine as on an idle
one. It is given only if computing explains at least half of the throttle.

Nothing here enters a decision of the state machines.
"""

import math
from collections.abc import Iterable
from typing import NamedTuple

from ddiloco.protocol import throttle, timing
from ddiloco.protocol.messages import Lease, Timing
from ddiloco.protocol.rules import Rules

SERIAL_SHARE = 0.101  # of a large fragment's round; see experiments.perf.cores
CORES_MAX = 64  # More would speed such a round up by at most a tenth.
_EXPLAINED_SHARE = 0.5  # of a throttled global step
_SCALING_FROM_CORES = 1.75  # With fewer, a round's speed-up is mostly noise.


def speedup(cores: float, serial_share: float) -> float:
  """How many times faster a merge is on these cores than on one."""
  return min(cores, 1 / (serial_share + (1 - serial_share) / cores))


def count_cores(wanted_speedup: float, serial_share: float) -> float:
  """The fewest cores that give a speed-up; infinite if no number does."""
  if wanted_speedup <= 1:
    return wanted_speedup
  parallel_time = 1 / wanted_speedup - serial_share
  return (1 - serial_share) / parallel_time if parallel_time > 0 else math.inf


class Load(NamedTuple):
  """What a syncer or a shard has measured. Times are means over its rounds."""

  cpu_ns: int  # of the whole process
  merge_ns: int  # the wall time of merging, without any wait for the store
  serial_ns: int  # the CPU time of merging that only one thread can do
  cores: float  # that it gets
  threads: int  # its own limit, if that leaves cores unused; else 0
  rounds: int  # of all shards, in an interval
  interval: int  # the configured H
  usual_ns: int  # the global step that this H asks for
  throttled_ns: int  # the global step that the commits have announced


class Shortage(NamedTuple):
  """What a syncer that cannot keep up needs."""

  cores: float  # infinite if no number is enough
  text: str  # that says so, and what to do


def judge(load: Load, rules: Rules, *, is_joined: bool) -> Shortage | None:
  """Returns None unless the syncer's computing throttles the run.

  `is_joined` says that the learners are loops, which bring their own syncer.
  """
  round_ns = max(load.merge_ns, round(load.cpu_ns / load.cores))
  step_ns = _compute_step_ns(round_ns, load, rules)
  if not (
    timing.is_stretched(min(step_ns, load.throttled_ns), load.usual_ns)
    and step_ns >= _EXPLAINED_SHARE * load.throttled_ns
  ):
    return None
  serial = _estimate_serial_share(load)
  wanted = _compute_step_ns(load.cpu_ns, load, rules) / load.usual_ns
  needed = count_cores(wanted, serial)
  who = "the syncer" if rules.shards == 1 else "each shard of the syncer"
  if load.cores < needed <= CORES_MAX:
    count = math.ceil(needed)
    return Shortage(
      needed,
      f"{who} needs about {count} core{'s' * (count != 1)} for H = "
      f"{load.interval}, and gets {load.cores:.1f}. "
      f"{_advise_cores(load, count, is_joined)}{_advise_shards(rules)}",
    )
  if needed <= load.cores:  # Something other than a core holds its merges up.
    wanted, serial = step_ns / load.usual_ns, 1.0
  lowest = math.ceil(load.interval * wanted / speedup(CORES_MAX, serial))
  return Shortage(
    math.inf,
    f"no number of cores is enough for H = {load.interval}: {who} gets "
    f"{load.cores:.1f}, and {CORES_MAX} would allow about H = {lowest:,}. Use "
    f"longer steps, with a larger batch{_advise_shards(rules)}",
  )


def find_shortage(leases: Iterable[Lease | None]) -> str:
  """Returns the text of the first shard that has a `Shortage`, or ""."""
  return next((x.shortage for x in leases if x and x.shortage), "")


def _compute_step_ns(round_ns: int, load: Load, rules: Rules) -> int:
  """Returns the shortest global step if rounds did nothing but compute."""
  # A shard merges one round at a time.
  syncer = throttle.SyncerTiming(round_ns, round_ns // rules.shards)
  return throttle.compute_need(Timing(), syncer, rules, load.rounds).step_ns


def _estimate_serial_share(load: Load) -> float:
  """Smaller fragments have a larger one than the benchmark's."""
  shares = [SERIAL_SHARE, load.serial_ns / load.cpu_ns]
  if load.cores >= _SCALING_FROM_CORES:
    busy = load.cores * load.merge_ns / load.cpu_ns
    shares.append((busy - 1) / (load.cores - 1))
  return min(max(shares), 1.0)


def _advise_cores(load: Load, count: int, is_joined: bool) -> str:
  how = "ddiloco syncer"
  if load.threads and load.threads < count:
    how = f"PJRT_NPROC={count} {how}, to raise its limit on threads"
  if is_joined:
    how += ", and syncer=False in ddiloco.join"
  return f"Run it on a machine with that many to spare ({how})"


def _advise_shards(rules: Rules) -> str:
  schedule = rules.schedule
  if rules.shards >= min(schedule.num_fragments, schedule.interval):
    return ""
  # Only so many global steps may be uncommitted, however many shards there are.
  overlap = " and sync.overlap_steps" * (rules.shards >= schedule.overlap)
  return f", or start a run with more syncer.shards{overlap}"
