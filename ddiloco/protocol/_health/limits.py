"""Limits the sizes of a round's updates, and finds the harmful ones.

An update is large if it exceeds both its fragment's history and most of its
round by `sync.peer_factor`. It is harmful if its learner's loss has risen too.

A large update is scaled down only if it also exceeds the ceiling, which is the
largest size that has been usual for any fragment. Layers that are unfrozen and
schedules that start again stay below that. New data can exceed it, so the limit
is wider for a few fragments, and for a learner that has recovered from a jump
of its loss. Only harm beyond that wide limit can lead to a dismissal.

The reference in a round is its lower median. A fragment's first round has no
history, and uses `sync.outlier_factor` (20). The ceiling is a size for each
parameter. An update above it is scaled down to one of two limits:

- The wide limit is `sync.peer_factor` times the ceiling, except for a peak that
  stands out. It applies if few of the learner's updates exceed the ceiling, or
  its loss has recovered from a jump. The update's weight falls linearly, until
  it meets that of the next case near `sync.outlier_factor` times the expected
  size.
- Otherwise the limit is the ceiling, which falls with a reported learning rate.
  It applies if most of the learner's updates have exceeded it for a quarter of
  an interval, or if an interval has fewer than four rounds. The weight is
  multiplied by the fourth power of the scale.

A fragment whose history is below a tenth of another's counts as frozen, and
always has the wide limit.

Scaling alone would not contain garbage, because noise of an ordinary size still
spoils a merge. RDA also weights a scaled update's direction by its scale. Your
own merge rule gets the scaled updates and the lowered weights, and your own
`merge.weights` gets those weights as its defaults.

The history follows the merged sizes, in rounds that have most of the learners.
So a learner that is alone raises its limit with every merge. One whose update
was left out or lost three quarters of its weight, beside an ordinary one, has
no say in this for four intervals. Its garbage then does no harm when its peer
leaves.
"""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from ddiloco.protocol._health import conduct, losses, scales
from ddiloco.protocol._health.losses import Trend
from ddiloco.protocol._health.scales import Excess
from ddiloco.protocol._verdict import Verdict
from ddiloco.protocol.messages import Conduct, Health, Scale
from ddiloco.protocol.rules import PERMILLE, Rules
from ddiloco.protocol.syncer_types import Answer

_WEIGHT_MIN = 1e-12
_OUTVOTED_WEIGHT = 0.25
_DOUBT_INTERVALS = 4
_FROZEN_RATIO = 10


class _Size(NamedTuple):
  """One fragment of an update beside its references. Ratios are in 1/1000."""

  excess: Excess  # over the usual size
  over_usual: int  # over that size times the factor that makes an update large
  over_limit: int  # over the larger of that and the ceiling
  over_wide_limit: int


def judge(
  answer: Answer, peers: Sequence[Scale | None], health: Health, rules: Rules
) -> Answer:
  """Returns an update with its verdict.

  `peers` has the usual size of each fragment in its round, or is empty.
  """
  if not rules.outlier_permille:
    return answer
  sizes = [
    _measure(answer, i, peers, health, rules) for i in range(len(answer.scales))
  ]
  if not (large := [x for x in sizes if x.over_usual > PERMILLE]):
    return answer
  record = conduct.find(health, answer.id.learner)
  trend = losses.find_trend(record, answer)
  has_recovered = record.has_new_data or trend is Trend.RECOVERING
  is_wide = has_recovered or record.spread < conduct.count_rounds(rules) // 4
  over = max(x.over_wide_limit if is_wide else x.over_limit for x in large)
  has_risen = trend in (Trend.JUMPED, Trend.CLIMBED)
  grave = has_risen and any(x.over_wide_limit > PERMILLE for x in large)
  harmful = grave or (trend is Trend.CLIMBED and not record.has_new_data)
  excess, share = max(x.excess for x in large), PERMILLE / max(over, PERMILLE)
  weight = max(share * share * share * share, _WEIGHT_MIN)
  if is_wide and not harmful:
    weight = max(weight, 1 - excess.permille / rules.outlier_permille)
  verdict = Verdict(
    scale=share,
    weight=weight,
    harmful=harmful,
    grave=grave,
    above_ceiling=any(x.over_limit > PERMILLE for x in large),
  )
  return replace(
    answer,
    verdict=verdict,
    excess_permille=excess.measured,
    by_peak=excess.by_peak,
  )


def judge_round(
  answers: Sequence[Answer], is_majority: bool, health: Health, rules: Rules
) -> list[Answer]:
  """Returns all updates of a round with their verdicts."""
  peers = [x for x in answers if not _is_doubted(x, health, rules)]
  if len(peers) == 1:  # It may have made the change that another made first.
    peers += [x for x in answers if x is not peers[0]][:1]
  usual = [
    _find_usual(sizes) if sum(x.norm > 0 for x in sizes) > 1 else None
    for sizes in zip(*[x.scales for x in peers if is_majority], strict=True)
  ]
  judged = [judge(x, usual, health, rules) for x in answers]
  has_ordinary = any(x.verdict.is_ordinary for x in judged)
  for i, answer in enumerate(judged):
    verdict = answer.verdict
    if has_ordinary:
      outvoted = verdict.harmful or verdict.weight < _OUTVOTED_WEIGHT
      verdict = replace(verdict, outvoted=outvoted)
    elif verdict.harmful or _is_doubted(answer, health, rules):
      # A low weight has no effect without an update that has a high one.
      verdict = replace(verdict, scale=verdict.scale * verdict.weight)
    judged[i] = replace(answer, verdict=verdict)
  return judged


def is_doubted(record: Conduct, t: int, rules: Rules) -> bool:
  """Whether a learner was outvoted too shortly before round t to set a size."""
  last = record.outvoted_round
  return 0 < last > t - _DOUBT_INTERVALS * rules.schedule.interval


def follow(
  health: Health, merged: Sequence[Answer], is_majority: bool, rules: Rules
) -> Health:
  """Returns the history after a round, which follows the merged sizes."""
  history = list(health.scales) or [None] * rules.schedule.num_fragments
  norm, peak, rate = health.ceiling or (0, 0, 0)
  trusted = [
    x
    for x in merged
    if not (x.verdict.outvoted or _is_doubted(x, health, rules))
  ]
  for i, item in enumerate(merged[0].contributions):
    p, old = item.fragment, history[item.fragment]
    sizes = [_scale_down(x, i) for x in trusted]
    # Of two ordinary updates, neither is known to be the usual one at first.
    is_open = old is None and all(x.verdict.is_ordinary for x in merged)
    usual = _find_usual(sizes, high=is_open)
    if usual and (is_majority or old is None):
      history[p] = _damp(usual, old)
    if usual and is_majority:
      norm = max(norm, usual.norm // _count_units(p, rules))
      peak, rate = max(peak, usual.peak), max(rate, usual.rate)
  ceiling = (norm, peak, rate) if norm else health.ceiling
  return replace(health, scales=tuple(history), ceiling=ceiling)


def _measure(
  answer: Answer,
  index: int,
  peers: Sequence[Scale | None],
  health: Health,
  rules: Rules,
) -> _Size:
  p, own = answer.contributions[index].fragment, answer.scales[index]
  history = health.scales[p] if health.scales else None
  factor = rules.outlier_permille
  if history:  # At first, learners may be at different points of a warm-up.
    factor = min(factor, rules.peer_permille)
  norm, peak, rate = health.ceiling or (0, 0, 0)
  norm *= _count_units(p, rules)
  if not history and norm and answer.id.round > rules.schedule.interval:
    history = replace(own, norm=norm, peak=peak)  # Nobody has trained it yet.
  excess = scales.compare([own], [history])
  if peers and peers[index] and (not history or excess.permille > factor):
    by_peers = scales.compare([own], [peers[index]])
    excess = min(excess, by_peers) if history else by_peers
  over = excess.permille * PERMILLE // factor
  if over <= PERMILLE or not health.ceiling:
    return _Size(excess, over, over, over)

  def compare(norm: int, peak: int) -> int:
    limit = replace(own, norm=max(norm, 1), peak=peak)
    return min(over, scales.compare([own], [limit]).permille)

  # Only a peak that stands out from its own update suggests a wrong value.
  wide_peak = peak if excess.by_peak else peak * factor // PERMILLE
  wide = compare(norm * factor // PERMILLE, wide_peak)
  if _is_frozen(p, health, rules):
    return _Size(excess, over, wide, wide)
  if 0 < own.rate < rate:
    norm, peak = norm * own.rate // rate, peak * own.rate // rate
  return _Size(excess, over, compare(norm, peak), wide)


def _is_frozen(fragment: int, health: Health, rules: Rules) -> bool:
  """Whether most learners hardly train a fragment, beside another one."""
  norms = [
    size.norm // _count_units(p, rules) if size else 0
    for p, size in enumerate(health.scales)
  ]
  return bool(norms) and _FROZEN_RATIO * norms[fragment] < max(norms)


def _is_doubted(answer: Answer, health: Health, rules: Rules) -> bool:
  record = conduct.find(health, answer.id.learner)
  return is_doubted(record, answer.id.round, rules)


def _find_usual(sizes: Sequence[Scale], *, high: bool = False) -> Scale | None:
  """Returns the lower median of the sizes that are not zero, or the upper."""
  sizes = [size for size in sizes if size.norm > 0]
  if not sizes:
    return None
  work = sorted(sizes, key=lambda size: size.steps)[len(sizes) // 2]
  norms, peaks = zip(*[scales.expect(x, work) for x in sizes], strict=True)
  median = statistics.median_high if high else statistics.median_low
  return replace(work, norm=median(norms), peak=median(peaks))


def _damp(new: Scale, old: Scale | None) -> Scale:
  """Lets a history fall by no more than half."""
  norm, peak = scales.expect(old, new) if old else (0, 0)
  return replace(
    new, norm=max(new.norm, norm // 2), peak=max(new.peak, peak // 2)
  )


def _scale_down(answer: Answer, index: int) -> Scale:
  size, share = answer.scales[index], answer.verdict.scale
  return replace(size, norm=int(size.norm * share), peak=int(size.peak * share))


def _count_units(fragment: int, rules: Rules) -> int:
  """Returns what makes the norms of fragments of unequal sizes comparable."""
  return math.isqrt(rules.answer_bytes[fragment]) or 1
