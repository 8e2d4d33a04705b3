"""Keeps the record of each learner: its strikes, losses and update sizes.

A harmful update is a strike, and any other update cancels one. After three
intervals of strikes, and at least 12 steps, a learner is dismissed: its process
ends, and the next one starts from the merged model without its own optimizer
state. If that process is dismissed too, the learner is excluded until somebody
readmits it, unless the quorum needs it or the excluded learners would outnumber
those that train. A program is `exempt` from dismissal until it has measured its
harm three times, and a user's loop always is by default.

No round waits for an excluded learner, and nobody takes its state. The commits
record the history and every decision, so they survive take-overs, and a replay
repeats them.

The record also says what a clear rise of a learner's loss is. A loss may have
any sign and unit. The margin is a tenth of the loss, or a twentieth of its fall
in the run so far if that is more. The second part is for a loss near zero,
which varies by large factors.

Updates rest on different amounts of work, so their sizes are converted before
they are compared. Everything is computed in integers, so that every processor
decides alike. The syncer measures an update's norm and its peak. With a block
codec the peak is the largest norm of a block, and otherwise the largest value.
If a compute measures no peaks, the norm stands in.

The expected size of an update allows for the work behind it:

- steps: It is linear up to four times as many steps, and follows their square
  root beyond that and for fewer steps, down to half.
- inner learning rate: It is linear, if the step reports the metric
  `learning_rate`, as the built-in step does. A rate of zero counts as unknown.
- tokens per step: It rises with the fourth root of the ratio, in either
  direction, to at most twice.
"""

import math
import operator
import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from ddiloco.protocol import sorted_tuples
from ddiloco.protocol.messages import (
  Change,
  Commit,
  Conduct,
  Contribution,
  Health,
  Scale,
  Training,
)
from ddiloco.protocol.rules import PERMILLE, Rules
from ddiloco.protocol.syncer_types import Answer

LOSS_UNIT, NORM_UNIT = 1_000_000, 1_000_000_000
_RATE_UNIT = 1_000_000_000_000
_REPORTED_MAX = 1e40  # above every float32
# The norm grows with the steps at first, and later with their square root.
_LINEAR_STEPS = 4
_BATCH_RATIO_MAX = 16
# Error feedback and blending carry a part of one update into the next, however
# little work that one has.
_GROWTH_MIN = PERMILLE // 2


def measure_scales(
  contributions: Sequence[Contribution],
  norms: Sequence[int],
  peaks: Sequence[int],
  training: Training,
) -> tuple[Scale, ...]:
  """Returns the scale of each fragment of an update; `peaks` may be empty."""
  rate = max(to_integer(training.learning_rate, _RATE_UNIT), 0)
  sizes = zip(contributions, norms, peaks or norms, strict=True)
  return tuple(
    Scale(norm, peak, item.steps, item.tokens, rate)
    for item, norm, peak in sizes
  )


def expect_scale(reference: Scale, work: Scale) -> Scale:
  """Returns the size that a reference would have with that work."""
  growth = max(_estimate_growth(reference.steps, work.steps), _GROWTH_MIN)
  numerator, denominator = growth * _allow_batches(reference, work), PERMILLE**2
  if work.rate > 0 and reference.rate > 0:
    numerator, denominator = numerator * work.rate, denominator * reference.rate
  return replace(
    work,
    norm=reference.norm * numerator // denominator,
    peak=reference.peak * numerator // denominator,
  )


def convert_scale(size: Scale, steps: int, share: float) -> Scale:
  """Returns a share of a size, as if it rested on that many steps."""
  growth = _estimate_growth(size.steps, steps)
  norm, peak = int(size.norm * share), int(size.peak * share)
  return Scale(
    norm * growth // PERMILLE, peak * growth // PERMILLE, steps, 0, size.rate
  )


def _estimate_growth(before: int, after: int) -> int:
  """How much larger an update of `after` steps may be, in 1/1000."""
  if after == before:
    return PERMILLE
  ratio = max(after, 0) * PERMILLE // max(before, 1)
  linear = min(max(ratio, PERMILLE), _LINEAR_STEPS * PERMILLE)
  return math.isqrt(ratio * linear)


def _allow_batches(reference: Scale, work: Scale) -> int:
  """How much larger an update of another batch size may be, in 1/1000.

  A smaller batch lengthens the steps of SGD, and shortens those of Adam.
  """
  small, large = sorted(
    (work.tokens * reference.steps, reference.tokens * work.steps)
  )
  if small <= 0 or small == large:
    return PERMILLE
  ratio = min(large * PERMILLE // small, _BATCH_RATIO_MAX * PERMILLE)
  return math.isqrt(math.isqrt(ratio * PERMILLE**3))


def to_integer(value: float | None, unit: int) -> int:
  """Returns a reported figure in a unit; 0 if it is missing."""
  return round(min(max(value or 0.0, -_REPORTED_MAX), _REPORTED_MAX) * unit)


_LOSS_PERCENT, _PROGRESS_PERCENT = 10, 5
_MEMORY_INTERVALS = 2
_PEER_LOSSES_MIN = 4  # Fewer do not show whether a loss rises.
_RISE_FACTOR = 10
_RELAPSE_DIVISOR = 4


def is_known(record: Conduct) -> bool:
  """Whether a learner has reported a loss. Format 11 kept no count."""
  return record.loss_count > 0 or record.loss > 0


def compute_margin(loss: int, health: Health) -> int:
  """Returns by how much a loss must rise to have risen clearly."""
  firsts = [x.first_loss for x in health.learners if x.loss_count]
  progress = max(firsts, default=loss) - loss
  return max(_LOSS_PERCENT * abs(loss), _PROGRESS_PERCENT * progress) // 100


def find_peer_loss(peers: Iterable[Conduct], health: Health) -> float | None:
  """Returns the loss that a harm must exceed; None if no peer's is known.

  It is the upper median of what each peer's loss allows.
  """
  values = [
    _compute_allowed_loss(x, health) / LOSS_UNIT
    for x in peers
    if x.loss_count >= _PEER_LOSSES_MIN
  ]
  return statistics.median_high(values) if values else None


def has_relapsed(record: Conduct, health: Health) -> bool:
  """Whether a loss has clearly fallen, and has given up a quarter of that."""
  fall = record.first_loss - record.best_loss
  if fall <= compute_margin(record.first_loss, health):
    return False  # A KL term only rises.
  margin = max(compute_margin(record.loss, health), fall // _RELAPSE_DIVISOR)
  return record.loss - record.best_loss > margin


def follow_losses(record: Conduct, training: Training, rounds: int) -> Conduct:
  """Returns a record with an update's loss. An interval has `rounds` rounds."""
  if training.harm:
    own, merged = (to_integer(x, LOSS_UNIT) for x in training.harm)
    record = replace(record, harm=(own, merged), harm_round=record.round)
  if training.loss is None:
    return record
  loss = to_integer(training.loss, LOSS_UNIT)
  if not record.loss_count:
    record = replace(record, first_loss=loss, best_loss=loss, usual_loss=loss)
  count = record.loss_count + 1
  memory = min(_MEMORY_INTERVALS * rounds, count)
  usual = min(loss, record.usual_loss + (loss - record.usual_loss) // memory)
  return replace(
    record,
    loss=loss,
    loss_count=count,
    best_loss=min(record.best_loss, loss),
    usual_loss=record.usual_loss if training.harm else usual,
  )


def _compute_allowed_loss(peer: Conduct, health: Health) -> float:
  """Returns a peer's loss, or more if that has risen above its first.

  A loss that has never fallen then allows any, because an objective such as a
  KL term rises on every learner, and fastest on the one that learns most. One
  that had fallen allows only a multiple of its rise. The merged updates of a
  faulty learner may have caused that rise, which must not excuse it.

  A loss that begins at zero and never falls is such a term too, even if a
  slower peer's has not begun to rise.
  """
  if peer.first_loss == peer.best_loss == 0:
    return math.inf
  rise = peer.loss - peer.first_loss
  if rise <= compute_margin(peer.loss, health):
    return peer.loss
  fall = peer.first_loss - peer.best_loss
  if fall <= compute_margin(peer.first_loss, health):
    return math.inf
  return peer.first_loss + _RISE_FACTOR * rise


OUTVOTED_WEIGHT = 0.25  # An update with a lower one hardly counts.
_STRIKES_MAX = 3
_PEER_INTERVALS = 2  # A learner without an update for longer is no peer.
_HARM_STEPS_MIN = 12  # before a dismissal, where intervals are very short
_LASTING_INTERVALS, _LASTING_STEPS_MIN = 2, 48  # of large updates
_IDLE_STEPS_MIN = 8
_NO_HEALTH = Health()


def read(commit: Commit) -> Health:
  """Returns a commit's health; an empty one if it has none."""
  return commit.health or _NO_HEALTH


def find(health: Health, learner: int) -> Conduct:
  """Returns a learner's record; an empty one if it has none yet."""
  found = sorted_tuples.find(
    health.learners, learner, operator.attrgetter("learner")
  )
  return found[0] if found else Conduct(learner)


def list_peers(
  records: Iterable[Conduct], learner: int, t: int, rules: Rules
) -> list[Conduct]:
  """Returns the records of the other learners that train as of round t."""
  return list(_find_peers(records, learner, t, rules))


def has_peers(update: Answer, health: Health, rules: Rules) -> bool:
  """Whether another learner has trained shortly before an update's round."""
  key = update.id
  peers = _find_peers(health.learners, key.learner, key.round, rules)
  return next(peers, None) is not None


def _find_peers(
  records: Iterable[Conduct], learner: int, t: int, rules: Rules
) -> Iterator[Conduct]:
  since = max(t - _PEER_INTERVALS * rules.schedule.interval, 1)
  return (
    x
    for x in records
    if x.learner != learner and x.round >= since and not x.excluded
  )


def count_idleness(
  record: Conduct, update: Answer, is_small: bool, rules: Rules
) -> Conduct:
  """Returns a record after an update that hardly moves, or that does move."""
  lasting = max(rules.schedule.interval, _IDLE_STEPS_MIN)
  steps = count_steps(update, rules)
  steps = record.idle_steps + (steps if is_small else -steps)
  steps = min(max(steps, 0), 2 * lasting)
  return replace(record, idle_steps=steps, idle=steps >= lasting)


def may_exclude(
  records: Sequence[Conduct], learner: int, t: int, rules: Rules
) -> bool:
  """Whether the guard's exclusions would stay short of a majority."""
  excluded = sum(x.excluded == "syncer" for x in records)
  return excluded < len(list_peers(records, learner, t, rules))


def is_suspect(conduct: Conduct) -> bool:
  """Whether a learner has sent harmful updates lately."""
  return conduct.strikes > 0


def count_rounds(rules: Rules) -> int:
  """Returns the number of rounds in an interval."""
  return min(rules.schedule.num_fragments, rules.schedule.interval)


def count_steps(update: Answer, rules: Rules) -> int:
  """Returns the steps of an interval for which an update's round stands."""
  rounds = -(-count_rounds(rules) // _count_offsets(update, rules))
  return -(-rules.schedule.interval // rounds)


def was_unusual(conduct: Conduct) -> bool:
  """Whether a learner's newest update was harmful, or was scaled down."""
  return 0 < conduct.round == max(conduct.refused_round, conduct.limited_round)


def stays_large(conduct: Conduct, interval: int) -> bool:
  """Whether a learner's norms have been far above its peers' for a while."""
  return conduct.spread >= _count_lasting_steps(interval)


def is_barred(conduct: Conduct, incarnation: int) -> bool:
  """Whether neither the updates nor the state of an incarnation may be used."""
  return bool(conduct.excluded) or incarnation <= conduct.dismissed_life


def apply_requests(health: Health, changes: Iterable[Change]) -> Health:
  """Excludes and readmits learners, by the changes that are new to it.

  This does not wait for a commit, because there may be none without the learner
  that is readmitted.
  """
  for change in changes:
    is_new = change.request > health.requests
    if not is_new or not (change.exclude or change.readmit):
      continue
    changed = []
    for m in change.exclude or ():
      changed.append(replace(find(health, m), excluded="steer"))
    for m in change.readmit or ():
      old = find(health, m)
      changed.append(replace(old, strikes=0, outvoted_round=0, excluded=""))
    learners = _replace_records(health, changed)
    health = replace(health, learners=learners, requests=change.request)
  return health


def dismiss_excluded(health: Health, incarnations: Mapping[int, int]) -> Health:
  """Dismisses each excluded learner's newest incarnation in the next commit.

  Only a commit tells an incarnation that it has been dismissed. If that
  happened any earlier, a round could wait for a readmitted learner and refuse
  it for ever.
  """
  changed = [
    replace(x, dismissed_life=incarnations[x.learner])
    for x in health.learners
    if x.excluded and incarnations.get(x.learner, 0) > x.dismissed_life
  ]
  if not changed:
    return health
  return replace(health, learners=_replace_records(health, changed))


def record_update(
  record: Conduct, update: Answer, is_dispensable: bool, rules: Rules
) -> Conduct:
  """Returns a learner's record after a round has judged one of its updates."""
  t, verdict = update.id.round, update.verdict
  if not record.life:  # Format 11 counted strikes for size alone.
    record = replace(record, strikes=0)
  count = _count_offsets(update, rules)
  rounds = -(-count_rounds(rules) // count)
  record = replace(
    record,
    spread=_follow_spread(record.spread, update, rules),
    life=update.id.incarnation,
    round=t,
    norm=math.isqrt(sum([scale.norm**2 for scale in update.scales])),
    merged=record.merged + bool(update.checked_ns),
  )
  record = follow_losses(record, update.training, rounds)
  if verdict.harmful:
    record = replace(record, refused=record.refused + 1, refused_round=t)
    return _record_strikes(record, update, count, is_dispensable, rules)
  if verdict.scale < 1:
    record = replace(record, limited=record.limited + 1, limited_round=t)
    if update.excess_permille > record.excess_permille:
      excess = update.excess_permille
      record = replace(record, excess_permille=excess, by_peak=True)
  if verdict.weight < OUTVOTED_WEIGHT:
    record = replace(record, outvoted_round=t)
  return replace(record, strikes=max(record.strikes - count, 0))


def _count_offsets(update: Answer, rules: Rules) -> int:
  """An update of a grouped round counts for each of its global steps."""
  return len({rules.schedule.offset(x.fragment) for x in update.contributions})


def _follow_spread(spread: int, update: Answer, rules: Rules) -> int:
  """Counts the steps of large updates."""
  steps = count_steps(update, rules)
  spread += steps if update.verdict.large else -steps
  return min(max(spread, 0), 2 * _count_lasting_steps(rules.schedule.interval))


def _count_lasting_steps(interval: int) -> int:
  return max(_LASTING_INTERVALS * interval, _LASTING_STEPS_MIN)


def _record_strikes(
  record: Conduct,
  update: Answer,
  count: int,
  is_dispensable: bool,
  rules: Rules,
) -> Conduct:
  incarnation, interval = update.id.incarnation, rules.schedule.interval
  if is_barred(record, incarnation):
    return record  # The update was on its way when the learner was dismissed.
  limit = count_rounds(rules) * max(_STRIKES_MAX, _HARM_STEPS_MIN // interval)
  if record.strikes + count < limit or update.exempt:
    return replace(record, strikes=min(record.strikes + count, limit))
  is_second = 0 < record.dismissed_life == incarnation - 1
  return replace(
    record,
    strikes=0,
    dismissed_life=incarnation,
    excluded="syncer" if is_second and is_dispensable else "",
  )


def _replace_records(
  health: Health, changed: Sequence[Conduct]
) -> tuple[Conduct, ...]:
  records = {x.learner: x for x in (*health.learners, *changed)}
  return tuple(records[m] for m in sorted(records))
