"""Finds learners that hardly move, so that they do not set the usual size.

An update is small if it is `sync.outlier_factor` times smaller than another. A
learner becomes idle in one of two ways:

- It joins a run that is under way, and one of its first updates is small.
- Its loss has not fallen, and for an interval its updates are small beside
  those of a learner whose loss falls.

Its loss then falls with its peers' work, so only sizes count from then on. It
stays idle until its small updates are made up for by as many others, or by two
intervals of them. Meanwhile it is nobody's peer, but its updates are merged.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from ddiloco.protocol._guard import conduct, losses, scales
from ddiloco.protocol.messages import Conduct, Health, Scale
from ddiloco.protocol.rules import PERMILLE, Rules
from ddiloco.protocol.syncer_types import Answer

_NEW_INTERVALS = 2


def follow(health: Health, updates: Sequence[Answer], rules: Rules) -> Health:
  """Returns the health after a round, whose updates it has recorded."""
  if not (rules.outlier_permille and _can_compare(updates, health, rules)):
    return health
  records = {x.learner: x for x in health.learners}
  extremes = losses.keep_extremes(health)
  learning = [
    x
    for x in updates
    if _is_learning(x, records[x.id.learner], extremes, rules)
  ]
  merged = _find_largest([_scale_sizes(x) for x in updates])
  learned = _find_largest([x.scales for x in learning])
  most_merged = max(records[x.id.learner].merged for x in updates)
  for update in updates:
    old = new = records[update.id.learner]
    if old.idle or _is_newcomer(old, most_merged, rules):
      is_small = _is_small(update, merged, rules)
      new = replace(old, idle=old.idle or is_small)
    else:
      has_learned = not old.loss_count or losses.has_fallen(old, extremes)
      is_small = not has_learned and _is_small(update, learned, rules)
    records[old.learner] = _count(new, update, is_small, rules)
  if any(records[x.learner].idle and not x.idle for x in health.learners):
    for m in (x.id.learner for x in learning if x.verdict.scale < 1):
      records[m] = _forget_sizes(records[m])
  return replace(health, learners=tuple(records.values()))


def _can_compare(
  updates: Sequence[Answer], health: Health, rules: Rules
) -> bool:
  """Whether a round shows who is idle. Without any peer, nobody is."""
  if len(updates) == 1:
    return not conduct.has_peers(updates[0], health, rules)
  return any(size.peak for x in updates for size in x.scales)  # not frozen


def _is_learning(
  update: Answer, record: Conduct, health: Health, rules: Rules
) -> bool:
  """Whether a learner's loss has clearly fallen, and has not relapsed.

  A loss hardly falls while its learner's updates are limited. So if that began
  at the start, any fall counts. None counts after a harm, because a restart
  from the merged model lowers the loss too.
  """
  if update.training.harm or record.refused or not record.loss_count:
    return False
  rounds = conduct.START_INTERVALS * conduct.count_rounds(rules)
  if record.merged - record.limited <= rounds:
    return record.loss < losses.find_start_loss(record, health)
  has_fallen = losses.has_fallen(record, health)
  return has_fallen and not losses.has_relapsed(record, health)


def _is_newcomer(record: Conduct, most_merged: int, rules: Rules) -> bool:
  """Whether a learner has just joined a run whose sizes others have set."""
  rounds = conduct.count_rounds(rules)
  return record.merged <= min(_NEW_INTERVALS * rounds, most_merged - rounds)


def _scale_sizes(update: Answer) -> list[Scale]:
  """Returns an update's sizes as they are merged."""
  share = update.verdict.scale
  return [replace(x, peak=int(x.peak * share)) for x in update.scales]


def _find_largest(sizes: Sequence[Sequence[Scale]]) -> Sequence[Scale]:
  return max(sizes, key=lambda x: _sum_peaks(x, sizes[0]), default=())


def _is_small(update: Answer, other: Sequence[Scale], rules: Rules) -> bool:
  if not other:
    return False
  allowed = _sum_peaks(update.scales, other) * rules.outlier_permille
  return allowed < sum(x.peak for x in other) * PERMILLE


def _sum_peaks(sizes: Sequence[Scale], work: Sequence[Scale]) -> int:
  """Returns the size that an update would have with another one's work."""
  return sum(scales.expect(*x).peak for x in zip(sizes, work, strict=True))


def _count(
  record: Conduct, update: Answer, is_small: bool, rules: Rules
) -> Conduct:
  interval, steps = rules.schedule.interval, conduct.count_steps(update, rules)
  steps = record.idle_steps + (steps if is_small else -steps)
  steps = min(max(steps, 0), 2 * interval)
  idle = steps > 0 if record.idle else steps >= interval
  return replace(record, idle_steps=steps, idle=idle)


def _forget_sizes(record: Conduct) -> Conduct:
  """Clears what was held against a learner by an idle peer's measure."""
  return replace(
    record,
    excess_permille=0,
    spread=0,
    limited=0,
    limited_round=0,
    outvoted_round=0,
  )
