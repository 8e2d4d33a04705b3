"""The guard of format 11, with which its event logs are replayed.

No run uses it, and its decisions must never change.

An update of the usual size is valid at once. A larger one is held, and becomes
valid if other learners confirm the new size. If the round needs it and nobody
can be asked, it only has to be plausible. What is still held when the round
closes is refused as an outlier, and so is what a far smaller attempt replaces.
"""

import math
import statistics
from collections.abc import Sequence

from msgspec.structs import replace

from ddiloco.protocol._health import conduct, scales
from ddiloco.protocol._health.admission import list_held
from ddiloco.protocol._health.scales import Excess
from ddiloco.protocol.messages import Conduct, Health, Scale
from ddiloco.protocol.rules import PERMILLE, Rules
from ddiloco.protocol.syncer_types import (
  Answer,
  LearnerView,
  RoundView,
  SyncerState,
)

_RAISED_LOSS_PERMILLE = 1500  # of the loss that came with its merged updates
# An outlier adds `_STRIKE`, and a merged update takes 1 away. So six outliers
# in a row dismiss a learner, and so do more than one in five for long.
_STRIKE = 4
_DISMISSED_AT = 6 * _STRIKE
_PROBATION_INTERVALS = 8
_LOSS_AVERAGED = 16  # updates, roughly


def is_usual(answer: Answer, health: Health, rules: Rules) -> bool:
  """Whether an update is no larger than the merged ones before it allow."""
  if not rules.outlier_permille:
    return True
  return _compare_with_history(answer, health).permille <= _limit(rules)


def _is_plausible(answer: Answer, health: Health, rules: Rules) -> bool:
  """Whether an update may be merged although no other learner confirms it."""
  excess = _compare_with_history(answer, health)
  if not rules.outlier_permille or excess.permille <= rules.outlier_permille:
    return True
  if excess.by_peak:
    return False  # A higher learning rate would enlarge all values alike.
  if answer.id.attempt == 1:
    return False  # Only the loss of later steps shows what it has done.
  usual = conduct.find(health, answer.id.learner).usual_loss or max(
    (x.usual_loss for x in health.learners), default=0
  )
  if answer.loss and usual:
    return answer.loss * PERMILLE <= usual * _RAISED_LOSS_PERMILLE
  # Without a loss, only a run's sole learner is believed.
  return all(x.learner == answer.id.learner for x in health.learners)


def is_disproved(
  answer: Answer, successor: Answer, health: Health, rules: Rules
) -> bool:
  """Whether the attempt that replaces an update shows it to be an outlier.

  A later attempt includes the steps of the earlier one. So if a held update was
  sound, its successor is about as large.
  """
  if answer.checked_ns or is_usual(answer, health, rules):
    return False
  excess = scales.compare(answer.scales, successor.scales)
  return excess.permille > _limit(rules)


def _is_from_suspect(answer: Answer, health: Health) -> bool:
  """Whether an update's learner has sent outliers lately."""
  return _is_suspect(conduct.find(health, answer.id.learner))


def review(
  state: SyncerState, t: int, now_ns: int, rules: Rules
) -> SyncerState:
  """Makes those held updates of round t valid that have become acceptable."""
  view = state.round_view(t)
  assert view is not None
  health, held = state.health, list_held(view)
  valid = [x for x in view.answers if x.checked_ns]
  witnesses = _list_witnesses(state, now_ns, rules)
  inspected = [*valid, *held]
  admitted = [
    x
    for x in held
    if _agrees_with_most(x, valid, _limit(rules))
    or _is_confirmed(x, inspected, witnesses, health, rules)
  ]
  lacking = rules.quorum_min - len(valid) - len(admitted)
  if lacking > 0:
    answered = {x.id.learner for x in inspected}
    awaited = [x for x in witnesses if x.learner not in answered]
    if not awaited or _has_waited(state, view, awaited, now_ns, rules):
      absent = sorted({*state.absent, *(x.learner for x in awaited)})
      state = replace(state, absent=tuple(absent))
      others = [x for x in held if x not in admitted]
      if not _follows_new_rate(state, t, rules):
        others = [x for x in others if not _is_from_suspect(x, health)]
      admitted += _choose_plausible(others, health, rules)[:lacking]
  if not admitted:
    return state
  # The round may close before the next review.
  peers, limit = [*valid, *admitted], _limit(rules)
  admitted += [x for x in held if _agrees_with_most(x, peers, limit)]
  answers = tuple(
    replace(x, checked_ns=max(now_ns, 1)) if x in admitted else x
    for x in view.answers
  )
  return state.change_round(t, answers=answers)


def separate_outliers(
  state: SyncerState, t: int, now_ns: int, rules: Rules
) -> SyncerState:
  """Takes the outliers out of the updates of a round that closes."""
  view = state.round_view(t)
  assert view is not None
  valid = [x for x in view.answers if x.checked_ns]
  found = [(x, _compare_with_history(x, state.health)) for x in list_held(view)]
  if rules.outlier_permille and not _has_history(valid[0], state.health):
    # Learners may be at different points of a warm-up, so the limit is wide.
    first = [(x, _compare_with_most(x, valid)) for x in valid]
    first = [
      pair for pair in first if pair[1].permille > rules.outlier_permille
    ]
    if len(valid) - len(first) >= rules.quorum_min:
      found += first
  outliers = tuple(
    replace(
      x, checked_ns=0, excess_permille=excess.measured, by_peak=excess.by_peak
    )
    for x, excess in found
  )
  refused = {x.id for x in outliers}
  merged_count = sum(x.id not in refused for x in valid)
  witness_count = len(_list_witnesses(state, now_ns, rules))
  return state.change_round(
    t,
    answers=tuple([x for x in view.answers if x.id not in refused]),
    outliers=outliers,
    representative=2 * merged_count > witness_count,
  )


def _limit(rules: Rules) -> int:
  return min(rules.peer_permille, rules.outlier_permille)


def _has_history(answer: Answer, health: Health) -> bool:
  due = answer.contributions
  return bool(health.scales) and any(health.scales[x.fragment] for x in due)


def _compare_with_history(answer: Answer, health: Health) -> Excess:
  if not health.scales:
    return Excess(0)
  history = [health.scales[item.fragment] for item in answer.contributions]
  return scales.compare(answer.scales, history)


def _compare_with_most(answer: Answer, others: Sequence[Answer]) -> Excess:
  """The excess that an update has over more than half of the others."""
  excesses = [
    scales.compare(answer.scales, x.scales) for x in others if x is not answer
  ]
  return statistics.median_low(excesses) if excesses else Excess(0)


def _agrees(answer: Answer, other: Answer, limit: int) -> bool:
  """Whether another update is about as large. One of zero confirms nothing."""
  has_size = any(scale.norm > 0 for scale in other.scales)
  excess = scales.compare(answer.scales, other.scales)
  return has_size and excess.permille <= limit


def _agrees_with_most(
  answer: Answer, valid: Sequence[Answer], limit: int
) -> bool:
  return 2 * sum(_agrees(answer, x, limit) for x in valid) > len(valid)


def _is_confirmed(
  answer: Answer,
  inspected: Sequence[Answer],
  witnesses: Sequence[LearnerView],
  health: Health,
  rules: Rules,
) -> bool:
  """Whether two or more learners, and most of all, have sent such an update."""
  votes = {x.learner: False for x in witnesses}
  for other in inspected:
    if not _is_suspect(conduct.find(health, other.id.learner)):
      votes[other.id.learner] = _agrees(answer, other, _limit(rules))
  votes[answer.id.learner] = True
  agreeing = sum(votes.values())
  return agreeing >= 2 and 2 * agreeing > len(votes)


def _list_witnesses(
  state: SyncerState, now_ns: int, rules: Rules
) -> list[LearnerView]:
  """The learners whose updates can be expected, and can be trusted."""
  suspects = [x.learner for x in state.health.learners if _is_suspect(x)]
  return [
    view
    for view in state.live_views(now_ns, rules)
    if (view.steps or view.beat)
    and view.learner not in suspects
    and view.learner not in state.absent
  ]


def _has_waited(
  state: SyncerState,
  view: RoundView,
  awaited: Sequence[LearnerView],
  now_ns: int,
  rules: Rules,
) -> bool:
  """Whether live learners have left the run's next round unanswered for long.

  This needs no timer, because their heartbeats are events.
  """
  if view.round != rules.schedule.next_round(state.committed):
    return False
  arrived_ns = min(answer.arrived_ns for answer in list_held(view))
  since_ns = max(arrived_ns, state.last_closed_ns, state.followed_ns)
  pace_ns = state.step_ns(now_ns, rules)
  slowest_ns = max(learner.step_ns for learner in awaited)
  slowest_ns = min(slowest_ns, rules.schedule.interval * pace_ns)
  return now_ns - since_ns >= rules.dead_after_ns + 2 * slowest_ns


def _follows_new_rate(state: SyncerState, t: int, rules: Rules) -> bool:
  """Whether steering may explain a new size in round t, even a suspect's."""
  oldest = t - 2 * rules.schedule.interval
  recent = [x for x in state.course.changes if x.round >= oldest]
  # A learner that starts follows the requests that wait, too.
  recent += state.requested.changes if state.requested else ()
  return any(key.startswith("inner.") for x in recent for key, _ in x.settings)


def _choose_plausible(
  held: Sequence[Answer], health: Health, rules: Rules
) -> list[Answer]:
  """The updates that a round may take if it has no others, smallest first."""
  chosen = [x for x in held if _is_plausible(x, health, rules)]
  return sorted(chosen, key=lambda x: _compare_with_history(x, health))


def record_round(health: Health, view: RoundView, rules: Rules) -> Health:
  """Returns the health that the commit of a closed round carries."""
  t, merged = view.round, [x for x in view.answers if x.checked_ns]
  history = list(health.scales) or [None] * rules.schedule.num_fragments
  for i, p in enumerate(rules.schedule.fragments(t)):
    if view.representative or history[p] is None:
      history[p] = _follow(history[p], [x.scales[i] for x in merged])
  records = {record.learner: record for record in health.learners}
  for answer in (*merged, *view.outliers):
    m = answer.id.learner
    record = records.get(m) or Conduct(m)
    norm = math.isqrt(sum([scale.norm**2 for scale in answer.scales]))
    record = replace(record, round=t, norm=norm, loss=answer.loss)
    if answer.checked_ns:
      records[m] = _record_merge(record)
    else:
      records[m] = _record_outlier(record, answer, rules)
  learners = tuple([records[m] for m in sorted(records)])
  return Health(tuple(history), learners, health.requests)


def _record_merge(record: Conduct) -> Conduct:
  usual = record.usual_loss or record.loss
  if record.loss:
    usual += (record.loss - usual) // min(record.merged + 1, _LOSS_AVERAGED)
  return replace(
    record,
    merged=record.merged + 1,
    strikes=max(record.strikes - 1, 0),
    probation=max(record.probation - 1, 0),
    usual_loss=usual,
    best_loss=min(record.best_loss or usual, usual),
  )


def _record_outlier(record: Conduct, answer: Answer, rules: Rules) -> Conduct:
  record = replace(
    record,
    refused=record.refused + 1,
    refused_round=record.round,
    excess_permille=answer.excess_permille,
    by_peak=answer.by_peak,
  )
  life = answer.id.incarnation
  if conduct.is_barred(record, life):
    return record  # The update was on its way when the learner was dismissed.
  if record.strikes + _STRIKE < _DISMISSED_AT:
    return replace(record, strikes=record.strikes + _STRIKE)
  rounds = min(rules.schedule.num_fragments, rules.schedule.interval)
  return replace(
    record,
    strikes=0,
    dismissed_life=life,
    probation=_PROBATION_INTERVALS * rounds,
    excluded="syncer" if record.probation else "",
  )


def _is_suspect(record: Conduct) -> bool:
  return record.strikes > _STRIKE or record.probation > 0


def _follow(history: Scale | None, merged: Sequence[Scale]) -> Scale | None:
  """Returns a fragment's history after a round that has merged these updates.

  It moves only as far as more than half of them agree. So one of two learners
  can neither raise the limit for itself nor lower it for the other.
  """
  merged = [scale for scale in merged if scale.norm > 0]
  if not merged:
    return history
  work = sorted(merged, key=lambda scale: scale.steps)[len(merged) // 2]
  norms, peaks = zip(
    *[scales.expect(scale, work) for scale in merged], strict=True
  )
  if history is None or history.norm <= 0:
    norm, peak = statistics.median_high(norms), statistics.median_high(peaks)
  else:
    old_norm, old_peak = scales.expect(history, work)
    norm, peak = _move(old_norm, norms), _move(old_peak, peaks)
  return replace(work, norm=norm, peak=peak)


def _move(old: int, values: Sequence[int]) -> int:
  """Moves between the two medians, but down by no more than half."""
  low, high = statistics.median_low(values), statistics.median_high(values)
  return max(min(old, high), low, old // 2)
