"""Groups fragments into rounds that are worth their requests.

A round lasts at least twice as long as it takes to write a commit. If that
takes 30 ms or more, the store is taken for a bucket that bills each request,
and a round lasts at least half a second. A round holds at most a quarter of an
interval, and at most 32 MiB of updates unless one step alone has more.

A run begins with tau + 1 rounds of one step each, until the syncer has measured
a commit. The rounds of the next interval are announced already, so after that
they follow the average time of a commit with one interval's delay. During the
warm-up of H, a round also lasts at least one inner step.
"""

from collections.abc import Collection, Sequence

from ddiloco.protocol._interval import numbering
from ddiloco.protocol._interval.numbering import Warmup
from ddiloco.protocol._rounds import quarters
from ddiloco.protocol._rounds.announced import Rounds, Upcoming
from ddiloco.protocol.rules import Rules
from ddiloco.types import MILLISECOND_NS

_COMMITS_A_ROUND = 2
_BILLED_COMMIT_NS = 30 * MILLISECOND_NS  # two requests in sequence
_BILLED_ROUND_NS = 500 * MILLISECOND_NS
# A larger round takes longer to send and to merge than its requests take, and
# a learner holds the round's new versions beside its anchors.
UPDATE_BYTES_MAX = 32 << 20


def can_group(rules: Rules) -> bool:
  """Returns whether a run may put several global steps into one round.

  A commit that overwrites steps must not wait for other fragments. Shards own
  the steps in turn, and a user's rule sets the times of the rounds itself.
  """
  is_plain = rules.shards == 1 and not rules.has_close_rule
  return rules.keeps_progress and rules.paced and is_plain


def count_steps(
  rules: Rules, commit_ns: int, step_ns: int, warmup_interval: int = 0
) -> int:
  """Returns how many steps with a fragment a round needs; 0 if unknown.

  Args:
    rules: The run's rules.
    commit_ns: How long it takes to write a commit.
    step_ns: The time of a global step without a throttle or a warm-up.
    warmup_interval: The H that the warm-up aims for; 0: the configured one.
  """
  if not (commit_ns and step_ns):
    return 0
  least_ns = _COMMITS_A_ROUND * commit_ns
  if commit_ns >= _BILLED_COMMIT_NS:
    least_ns = max(least_ns, _BILLED_ROUND_NS)
  schedule = rules.schedule
  due = min(schedule.num_fragments, schedule.interval)
  interval = warmup_interval or schedule.interval
  return -(-max(least_ns, step_ns) * due // (interval * step_ns))


def count_per_interval(rounds: Rounds) -> int:
  """Returns how many rounds an interval has, if all are like these."""
  schedule = rounds.schedule
  if not rounds.upcoming:
    return min(schedule.num_fragments, schedule.interval)
  span = rounds.upcoming[-1] - rounds.committed
  return -(-len(rounds.upcoming) * schedule.interval // span)


def extend(
  before: Rounds,
  t: int,
  size: int,
  ends: Collection[int],
  rules: Rules,
  warmup: Warmup = (),
) -> Upcoming:
  """Returns the rounds that commit t announces.

  Args:
    before: The rounds that the commit before has announced.
    t: The first of those.
    size: The result of `count_steps`.
    ends: Global steps that no new round may reach across.
    rules: The run's rules.
    warmup: The stages of the warm-up, which move the snapshots' global steps.
  """
  if before.upcoming is None and size <= 1:
    return None
  schedule = rules.schedule
  rounds = [u for u in before.list_ahead() if u > t]
  while size or len(rounds) <= schedule.overlap:
    last = rounds[-1] if rounds else t
    end = _choose_end(last, size or 1, ends, rules, warmup)
    if end > t + schedule.interval:
      break
    rounds.append(end)
    if not size and end > t + schedule.overlap:
      break
  return None if rounds == list(schedule.ahead(t)) else tuple(rounds)


def list_possible_rounds(version: int, rules: Rules) -> Sequence[int]:
  """Returns the rounds of which one has made a version, ascending."""
  if not can_group(rules):
    return [version]
  return _cut_to_size(quarters.list_candidates(rules.schedule, version), rules)


def list_possible_versions(t: int, rules: Rules) -> list[int]:
  """Returns the versions that round t has made, and perhaps a few more."""
  versions = [t]
  while (before := rules.schedule.previous_round(versions[-1])) and (
    t in list_possible_rounds(before, rules)
  ):
    versions.append(before)
  return versions


def _choose_end(
  last: int, size: int, ends: Collection[int], rules: Rules, warmup: Warmup
) -> int:
  """Returns the round after `last`. A quarter's rounds have similar sizes."""
  left = quarters.list_candidates(rules.schedule, last + 1)
  count = -(-len(left) // max(len(left) // size, 1))
  fitting = _cut_to_size(left[:count], rules)
  for t in fitting:
    following = rules.schedule.next_round(t)
    span = rules.schedule.previous_round(t), t
    rounds = (numbering.count_rounds(warmup, u) for u in span)
    is_marker = numbering.passes_multiple(rules.snapshot_every, *rounds)
    if is_marker or any(t <= end < following for end in ends):
      return t
  return fitting[-1]


def _cut_to_size(steps: Sequence[int], rules: Rules) -> Sequence[int]:
  total = 0
  for index, t in enumerate(steps):
    total += sum(rules.answer_bytes[p] for p in rules.schedule.fragments(t))
    if index and total > UPDATE_BYTES_MAX:
      return steps[:index]
  return steps
