"""Decides how much of each update of a round is merged.

An update is harmful if its learner reports that its own steps raise its loss
(`engine.learner.guard`), and another update of its round has no such report. A
round waits for the learners that still train. If none is left to compare with,
the update must also be unusual, as defined below.

Every other update is judged by its peak (`protocol.guard.conduct`). Unlike a
norm, a peak hardly grows when more layers or rows begin to train. The usual
peak is the largest of these:

- The ceiling, which is the largest median that any round has had. Unfrozen
  layers and restarted schedules mostly stay near it. It follows a reported
  learning rate.
- The lower median of the update's round, so that all learners can change their
  scale at once.
- The median of the fragment's previous round, whatever the rate. Running
  statistics and what a codec has left out do not shrink with the rate.

By default, an update is huge if it has more than `sync.outlier_factor` times
the usual peak, and is also larger than the weights that it changes. It then
gets a negligible weight, which counts as a refusal. The ratio alone would prove
nothing, because the usual peak may be that of an idle peer, of a solver that
has converged or of steps that are still growing. Its learner would drop the
refused work, compute it again, and be refused for ever.

An update is unusual above three times the usual peak. If its program is still
measuring a jump in size, the round leaves it out like a late one. The learner
keeps that work, so the next round gets it unless the probe finds a harm.

With `sync.peer_factor`, the guard is strict. Above that many times the usual
peak, an update's scale and weight fall in proportion. Scaling alone would not
contain garbage, because noise of an ordinary size still spoils a merge. Above
`sync.outlier_factor` times, the weight is negligible, whatever the weights'
size. RDA also weights a scaled update's direction by its scale. A user's merge
rule gets the scaled updates and the lowered weights, and a user's
`merge.weights` gets those as its defaults.

In a fragment's first round, the scale of its tensors is unknown, and learners
may be at different points of a warm-up. So an update is limited only if the
round has others, and only above `sync.outlier_factor`.

A learner without peers trains as it would alone. Its update is limited only if
its previous one was, or if it reports harm and is far above the usual peak.

The module also decides when a round has enough updates to judge them.

An update that would be merged as it is counts for the quorum at once. Any other
is held, so that it does not close a round before sound updates can arrive. That
wait is bounded, and every update is judged when its round closes.

An update is held until the round has its quorum without it, or most learners
have sent updates. A silent learner is waited for once, for three times
`live.dead_after_s` and three steps. If the quorum needs a harmful update, the
round merges it with a negligible scale and weight.
"""

import itertools
import statistics
from collections.abc import Sequence
from operator import attrgetter

from msgspec.structs import replace

from ddiloco.protocol.guard import conduct
from ddiloco.protocol.messages import Conduct, Health, Scale
from ddiloco.protocol.rules import PERMILLE, Rules
from ddiloco.protocol.syncer_types import Answer, RoundView, SyncerState
from ddiloco.protocol.verdict import Verdict

# Of the usual size. A strict guard has its two keys instead.
_UNUSUAL_PERMILLE, _FAR_PERMILLE = 3 * PERMILLE, 20 * PERMILLE
_NEGLIGIBLE = 1e-12  # A scale and a weight must be positive.
# Each update is compared with each voter, so their number needs a bound.
_VOTERS_MAX = 15
_HARMFUL = Verdict(_NEGLIGIBLE, _NEGLIGIBLE, harmful=True)


def judge_size(
  update: Answer,
  voters: Sequence[Sequence[Scale]],
  health: Health,
  rules: Rules,
) -> Answer:
  """Returns an update with the verdict on its size.

  `voters` has the sizes in its round for each fragment, or is empty.
  """
  is_compared = any(len(x) > 1 for x in voters)
  is_lone = not is_compared and _is_lone(update, health, rules)
  if not rules.outlier_permille or (is_lone and not update.training.harm):
    return update
  scale, excess, is_large, is_unusual = 1.0, 0, False, False
  for i, item in enumerate(update.contributions):
    own, previous = update.scales[i], _find_previous(item.fragment, health)
    median = _find_median(voters[i] if voters else (), own)
    usual = _find_usual_peak(own, median, previous, health, rules)
    factor = rules.peer_permille or _UNUSUAL_PERMILLE
    if previous is None or is_lone:
      factor = max(factor, _get_far_permille(rules))
    ratio = _divide(own.peak, usual)
    is_huge = ratio > rules.outlier_permille and _exceeds_weights(update, i)
    if ratio > factor and (rules.is_strict or is_huge):
      scale, excess = min(scale, factor / ratio), max(excess, ratio)
    is_unusual |= ratio > factor
    is_large |= median is not None and _divide(own.norm, median.norm) > factor
  scale = max(scale, _NEGLIGIBLE)
  weight = _NEGLIGIBLE if excess > rules.outlier_permille else scale
  verdict = Verdict(scale, weight, large=is_large, unusual=is_unusual)
  return replace(update, verdict=verdict, excess_permille=excess)


def _get_far_permille(rules: Rules) -> int:
  if rules.is_strict:
    return rules.outlier_permille
  return min(rules.outlier_permille, _FAR_PERMILLE)


def _exceeds_weights(update: Answer, index: int) -> bool:
  """Whether an update's norm is more than twice that of its fragment.

  No two models of that size are so far apart. Weights that begin at zero count
  as having a norm of 1.
  """
  weights = update.model_norms[index] if update.model_norms else 0
  return update.scales[index].norm > 2 * max(weights, conduct.NORM_UNIT)


def _awaits_probe(update: Answer) -> bool:
  """Whether a later round can merge an update's work, once it is measured."""
  verdict = update.verdict
  is_open = verdict.is_ordinary and verdict.unusual and not update.final
  return is_open and update.training.is_measuring


def judge_round(
  updates: Sequence[Answer], is_majority: bool, health: Health, rules: Rules
) -> list[Answer]:
  """Returns all updates of a round with their verdicts."""
  active = _list_active(updates)
  sizes = zip(*[x.scales for x in active if is_majority], strict=True)
  voters = [_choose_voters(x, rules) for x in sizes]
  judged = [judge_size(x, voters, health, rules) for x in updates]
  active = _list_active(judged)
  if len(active) == 1:
    does_harm_count = active[0].verdict.unusual
  else:  # A rate that is too high for all learners is not the fault of one.
    does_harm_count = not all(x.training.harm for x in active)
  if not (rules.outlier_permille and does_harm_count):
    return judged
  return [
    replace(x, verdict=replace(_HARMFUL, large=x.verdict.large))
    if x.training.harm
    else x
    for x in judged
  ]


def has_jumped(
  fragment: int, size: Scale, health: Health, rules: Rules
) -> bool:
  """Whether a norm is far above that of the fragment's previous round.

  A learner can tell this by itself, although it does not know its peaks.
  """
  previous = _find_previous(fragment, health)
  if previous is None or not rules.outlier_permille:
    return False
  expected = conduct.expect_scale(previous, size).norm
  return _divide(size.norm, expected) > _get_far_permille(rules)


def compute_scale(update: Answer, merged: Sequence[Answer]) -> float:
  """Returns the factor of an update's values in the merge of a round.

  Weights are relative, so if all of them are low, they lower the scales too.
  """
  return update.verdict.scale * max(x.verdict.weight for x in merged)


def follow(
  health: Health,
  merged: Sequence[Answer],
  is_majority: bool,
  rules: Rules,
  *,
  is_warmup: bool = False,
) -> Health:
  """Returns the history after a round, which follows the scaled sizes.

  So a limited learner that is left alone raises its own limit with every merge.
  While its weight is negligible, it does that only for each fragment
  separately, which takes some intervals.
  """
  sound = [x for x in _list_active(merged) if not x.verdict.harmful]
  if not sound:
    return health
  history = list(health.scales) or [None] * rules.schedule.num_fragments
  _, peak, rate = health.ceiling or (0, 0, 0)
  has_weight = any(x.verdict.weight > _NEGLIGIBLE for x in sound)
  for i, item in enumerate(sound[0].contributions):
    if is_majority or history[item.fragment] is None:
      steps = statistics.median_high(x.scales[i].steps for x in sound)
      history[item.fragment] = _find_merged_median(sound, i, steps)
    if is_majority and has_weight:
      median = _find_merged_median(sound, i, rules.schedule.interval)
      if is_warmup:
        median = _find_reference(history[item.fragment], median)
      peak, rate = max(peak, median.peak), max(rate, median.rate)
  ceiling = (0, peak, rate) if peak else health.ceiling
  return replace(health, scales=tuple(history), ceiling=ceiling)


def follow_idleness(
  health: Health, updates: Sequence[Answer], rules: Rules
) -> Health:
  """Counts the steps of updates that hardly move, which only names a learner.

  They are far smaller than the upper median of the merged ones. A learner whose
  loss has relapsed is no measure, because its size may be a fault.
  """
  if not rules.outlier_permille:
    return health
  if len(updates) == 1 and conduct.has_peers(updates[0], health, rules):
    return health
  ranked = sorted(updates, key=_compute_merged_peak)
  middle = ranked[len(ranked) // 2]
  if not (usual := _compute_merged_peak(middle)):
    return health  # The fragment is frozen.
  records = {x.learner: x for x in health.learners}
  if conduct.has_relapsed(records[middle.id.learner], health):
    usual = 0
  for update in updates:
    pairs = zip(update.scales, middle.scales, strict=True)
    peak = sum(conduct.expect_scale(*x).peak for x in pairs)
    is_small = peak * _FAR_PERMILLE < usual * PERMILLE
    m = update.id.learner
    records[m] = conduct.count_idleness(records[m], update, is_small, rules)
  return replace(health, learners=tuple(records.values()))


def _compute_merged_peak(update: Answer) -> int:
  share = update.verdict.scale if update.checked_ns else 0
  return int(sum(x.peak for x in update.scales) * share)


def _is_lone(update: Answer, health: Health, rules: Rules) -> bool:
  """Whether an update's learner has no peers, and is not already in doubt."""
  record = conduct.find(health, update.id.learner)
  return not (
    conduct.was_unusual(record) or conduct.has_peers(update, health, rules)
  )


def _list_active(updates: Sequence[Answer]) -> list[Answer]:
  """Returns the updates that have steps."""
  return [x for x in updates if x.contributions[0].steps]


def _find_reference(measured: Scale | None, allowed: Scale) -> Scale:
  """Returns the size of a whole interval from which a short one is expected.

  Converting a size to more steps allows for the fastest growth, and converting
  it back for the slowest. In the warm-up of H all updates are short, so the
  ceiling would be over twice their size.
  """
  assert measured is not None
  expected = conduct.expect_scale(allowed, measured).peak
  if expected <= measured.peak:
    return allowed
  return replace(allowed, peak=allowed.peak * measured.peak // expected)


def _choose_voters(sizes: Sequence[Scale], rules: Rules) -> Sequence[Scale]:
  """Returns all sizes, or evenly spaced quantiles around their lower median."""
  if len(sizes) <= _VOTERS_MAX:
    return sizes
  steps, last = rules.schedule.interval, len(sizes) - 1
  ranked = sorted(
    sizes, key=lambda x: conduct.convert_scale(x, steps, 1.0).peak
  )
  return [ranked[i * last // (_VOTERS_MAX - 1)] for i in range(_VOTERS_MAX)]


def _find_usual_peak(
  own: Scale,
  median: Scale | None,
  previous: Scale | None,
  health: Health,
  rules: Rules,
) -> int:
  """Returns the peak that is usual for an update's work; 0 if none is known."""
  known = [
    x for x in (median, previous and conduct.expect_scale(previous, own)) if x
  ]
  if not known:
    return 0
  _, peak, rate = health.ceiling or (0, 0, 0)
  ceiling = Scale(0, peak, rules.schedule.interval, 0, rate)
  return max(x.peak for x in (*known, conduct.expect_scale(ceiling, own)))


def _find_previous(fragment: int, health: Health) -> Scale | None:
  """Returns the median of a fragment's last round, without rate and tokens."""
  size = health.scales[fragment] if health.scales else None
  # Earlier formats have no peak if the syncer did not measure one.
  return size and Scale(size.norm, size.peak or size.norm, size.steps, 0, 0)


def _find_median(sizes: Sequence[Scale], work: Scale) -> Scale | None:
  """Returns the median of several sizes, had they all done this work."""
  if len(sizes) < 2:
    return None
  return _take_median([conduct.expect_scale(x, work) for x in sizes])


def _find_merged_median(
  updates: Sequence[Answer], index: int, steps: int
) -> Scale:
  """Returns the median of a fragment's scaled sizes, after that many steps."""
  return _take_median(
    [
      conduct.convert_scale(x.scales[index], steps, x.verdict.scale)
      for x in updates
    ]
  )


def _take_median(sizes: Sequence[Scale]) -> Scale:
  """Takes the lower one, so that half of the learners cannot raise it."""
  return replace(
    sizes[0],
    norm=statistics.median_low(x.norm for x in sizes),
    peak=statistics.median_low(x.peak for x in sizes),
    rate=statistics.median_low(x.rate for x in sizes),
  )


def _divide(size: int, usual: int) -> int:
  """Returns a ratio in 1/1000. A usual size of zero says nothing."""
  return size * PERMILLE // usual if usual > 0 else 0


# In units of `live.dead_after_s`, so that a peer has the time to restart.
PATIENCE = 3


def list_held(view: RoundView) -> list[Answer]:
  """Returns the updates that have been inspected, but are not valid yet."""
  unchecked = itertools.filterfalse(attrgetter("checked_ns"), view.answers)
  return [x for x in unchecked if x.scales]


def is_usual(update: Answer, health: Health, rules: Rules) -> bool:
  """Whether the history alone lets an update be merged as it is."""
  if rules.outlier_permille and update.training.harm:
    return False
  judged = judge_size(update, (), health, rules)
  return judged.verdict.is_ordinary and not _awaits_probe(judged)


def review(
  state: SyncerState, t: int, now_ns: int, rules: Rules
) -> SyncerState:
  """Lets the held updates of round t count, once nobody else is awaited.

  The round must lack its quorum. This needs no timer, because heartbeats and
  repeated updates are events.
  """
  view = state.round_view(t)
  assert view is not None
  sent, awaited = _list_voters(state, view, now_ns, rules)
  if awaited and len(sent) <= len(awaited):
    since_ns = max(
      state.last_closed_ns, state.followed_ns, view.held_ns or now_ns
    )
    unit_ns = rules.dead_after_ns + state.step_ns(now_ns, rules)
    if now_ns - since_ns < PATIENCE * unit_ns:
      return state.change_round(t, held_ns=view.held_ns or now_ns)
    state = replace(state, absent=tuple(sorted({*state.absent, *awaited})))
  updates = [_admit(x) if x.scales else x for x in view.answers]
  return state.change_round(t, answers=tuple(updates))


def separate_outliers(
  state: SyncerState, t: int, now_ns: int, rules: Rules
) -> SyncerState:
  """Judges a closing round, and takes out harmful and unmeasured updates."""
  view = state.round_view(t)
  assert view is not None
  sent, awaited = _list_voters(state, view, now_ns, rules)
  is_majority = len(sent) > len(awaited)
  inspected = [x for x in view.answers if x.scales]
  judged = judge_round(inspected, is_majority, state.health, rules)
  harmful = [x for x in judged if x.verdict.harmful]
  waiting = [x for x in judged if _awaits_probe(x)]
  outliers = (harmful + waiting)[: len(judged) - rules.quorum_min]
  left_out = {x.id for x in outliers}
  merged = [_admit(x) for x in judged if x.id not in left_out]
  return state.change_round(
    t,
    answers=tuple(merged),
    outliers=tuple([replace(x, checked_ns=0) for x in outliers]),
    representative=is_majority,
  )


def record_round(
  health: Health, view: RoundView, rules: Rules, *, is_warmup: bool = False
) -> Health:
  """Returns the health that the commit of a closed round carries."""
  records = {record.learner: record for record in health.learners}
  updates = (*view.answers, *view.outliers)
  for update in updates:
    m = update.id.learner
    record = records.get(m) or Conduct(m)
    is_dispensable = not update.checked_ns and conduct.may_exclude(
      list(records.values()), m, view.round, rules
    )
    records[m] = conduct.record_update(record, update, is_dispensable, rules)
  learners = tuple([records[m] for m in sorted(records)])
  health = replace(health, learners=learners)
  if trained := _list_active(updates):
    health = follow_idleness(health, trained, rules)
  return follow(
    health, view.answers, view.representative, rules, is_warmup=is_warmup
  )


def _admit(update: Answer) -> Answer:
  """Makes an update valid as of its arrival.

  Its learner would otherwise take the wait for latency, and send ever earlier.
  """
  checked_ns = update.checked_ns or max(update.arrived_ns, 1)
  return replace(update, checked_ns=checked_ns)


def _list_voters(
  state: SyncerState, view: RoundView, now_ns: int, rules: Rules
) -> tuple[list[int], list[int]]:
  """Returns the trusted learners that have sent, and those that may yet."""
  since_ns = now_ns - PATIENCE * rules.dead_after_ns
  arrived = {x.id.learner for x in view.answers if x.scales}
  distrusted = {
    x.learner for x in state.health.learners if x.excluded or x.strikes
  }
  trusted = [x for x in state.learners if x.learner not in distrusted]
  awaited = [
    x.learner
    for x in trusted
    if not (x.learner in arrived or x.learner in state.absent or x.left)
    and x.changed_ns > since_ns
  ]
  return [x.learner for x in trusted if x.learner in arrived], awaited
