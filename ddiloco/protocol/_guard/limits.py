"""Gives each update of a round its verdict, from its harm and from its size.

An update is harmful if its learner has measured that its own steps raise its
loss (`engine/_learner/loss_probe.py`), and another update of its round has no
such measurement. A round waits for the learners that still train (`admission`).
If none is left to compare with, the update must also be too large.

Every other update is scaled down to its limit, which is the largest of these:

- `sync.peer_factor` times its fragment's history, which follows the merged
  sizes in rounds that have most of the learners. So a learner that is alone
  raises its limit with every merge.
- `sync.peer_factor` times the lower median of its round.
- The ceiling, which is the largest size per parameter that has been usual for
  any fragment. Unfrozen layers and restarted schedules mostly stay below it. It
  is kept for H steps, so that an outage does not raise it, and it falls with a
  reported learning rate. New data makes a few fragments exceed it, whereas a
  fault affects most. So it counts `sync.peer_factor` times, until the learner's
  updates have exceeded it in half an interval more than they have not.

A fragment's first round has no history, and uses `sync.outlier_factor`.

Scaling alone would not contain garbage, because noise of an ordinary size still
spoils a merge. So the weight falls with the scale, and also linearly to nothing
at `sync.outlier_factor` times the usual size. RDA also weights a scaled
update's direction by its scale. Your own merge rule gets the scaled updates and
the lowered weights, and your own `merge.weights` gets those as its defaults.
"""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from ddiloco.protocol._guard import conduct, scales
from ddiloco.protocol._guard.scales import Excess
from ddiloco.protocol._verdict import Verdict
from ddiloco.protocol.messages import Health, Scale
from ddiloco.protocol.rules import PERMILLE, Rules
from ddiloco.protocol.syncer_types import Answer

_NEGLIGIBLE = 1e-12  # A scale and a weight must be positive.
_HARMFUL = Verdict(_NEGLIGIBLE, _NEGLIGIBLE, harmful=True)


class _Size(NamedTuple):
  """One fragment of an update beside its references."""

  over_limit: int  # in 1/1000
  excess: Excess  # over the usual size
  is_large: bool  # It exceeds the limit that counts the ceiling only once.


def judge_size(
  update: Answer, peers: Sequence[Scale | None], health: Health, rules: Rules
) -> Answer:
  """Returns an update with the verdict on its size.

  `peers` has the usual size of each fragment in its round, or is empty.
  """
  if not rules.outlier_permille:
    return update
  sizes = [
    _measure(update, i, peers, health, rules) for i in range(len(update.scales))
  ]
  over, excess, _ = max(sizes)
  if over <= PERMILLE:
    is_large = any(x.is_large for x in sizes)
    return replace(update, verdict=Verdict(large=is_large))
  scale = PERMILLE / over
  factor = min(rules.peer_permille, rules.outlier_permille)
  share = 1 - (over * factor // PERMILLE - factor) / rules.outlier_permille
  return replace(
    update,
    verdict=Verdict(scale, max(scale * share, _NEGLIGIBLE), large=True),
    excess_permille=excess.measured,
    by_peak=excess.by_peak,
  )


def judge_round(
  updates: Sequence[Answer], is_majority: bool, health: Health, rules: Rules
) -> list[Answer]:
  """Returns all updates of a round with their verdicts."""
  usual = [
    _find_usual(sizes) if sum(x.norm > 0 for x in sizes) > 1 else None
    for sizes in zip(*[x.scales for x in updates if is_majority], strict=True)
  ]
  judged = [judge_size(x, usual, health, rules) for x in updates]
  if len(judged) == 1:
    does_harm_count = judged[0].verdict.scale < 1
  else:  # A rate that is too high for all learners is not the fault of one.
    does_harm_count = not all(x.training.harm for x in judged)
  if not (rules.outlier_permille and does_harm_count):
    return judged
  return [
    replace(x, verdict=_HARMFUL) if x.training.harm else x for x in judged
  ]


def compute_scale(update: Answer, merged: Sequence[Answer]) -> float:
  """Returns the factor of an update's values in the merge of a round.

  Weights are relative, so if all of them are low, they lower the scales too.
  """
  return update.verdict.scale * max(x.verdict.weight for x in merged)


def follow(
  health: Health, merged: Sequence[Answer], is_majority: bool, rules: Rules
) -> Health:
  """Returns the history after a round, which follows the merged sizes."""
  history = list(health.scales) or [None] * rules.schedule.num_fragments
  norm, peak, rate = health.ceiling or (0, 0, 0)
  least = conduct.OUTVOTED_WEIGHT * max(x.verdict.weight for x in merged)
  counted = [x for x in merged if x.verdict.weight > least]
  for i, item in enumerate(merged[0].contributions):
    p, old = item.fragment, history[item.fragment]
    sizes = [_scale_down(x, i) for x in counted if not x.verdict.harmful]
    usual = _find_usual(sizes)
    if usual and (is_majority or old is None):
      history[p] = usual
    if usual and is_majority:
      growth = scales.estimate_growth_by_steps(
        rules.schedule.interval, usual.steps
      )
      units = _count_units(p, rules)
      norm = max(norm, usual.norm * PERMILLE // (growth * units))
      peak = max(peak, usual.peak * PERMILLE // growth)
      rate = max(rate, usual.rate)
  ceiling = (norm, peak, rate) if norm else health.ceiling
  return replace(health, scales=tuple(history), ceiling=ceiling)


def _measure(
  update: Answer,
  index: int,
  peers: Sequence[Scale | None],
  health: Health,
  rules: Rules,
) -> _Size:
  p, own = update.contributions[index].fragment, update.scales[index]
  history = health.scales[p] if health.scales else None
  factor = rules.outlier_permille
  if history:  # At first, learners may be at different points of a warm-up.
    factor = min(factor, rules.peer_permille)
  ceiling = _expect_ceiling(own, p, health, rules)
  if not history and update.id.round > rules.schedule.interval:
    history = ceiling  # Nobody has trained this fragment yet.
  excess = scales.compare([own], [history])
  if peers and peers[index] and (not history or excess.permille > factor):
    by_peers = scales.compare([own], [peers[index]])
    excess = min(excess, by_peers) if history else by_peers
  over = excess.permille * PERMILLE // factor
  if not ceiling:
    return _Size(over, excess, is_large=over > PERMILLE)
  over_ceiling = scales.compare([own], [ceiling]).permille
  is_large = min(over, over_ceiling) > PERMILLE
  record = conduct.find(health, update.id.learner)
  if record.spread < conduct.count_rounds(rules) // 2:
    over_ceiling = over_ceiling * PERMILLE // factor
  return _Size(min(over, over_ceiling), excess, is_large)


def _expect_ceiling(
  work: Scale, fragment: int, health: Health, rules: Rules
) -> Scale | None:
  """Returns the ceiling for a fragment's update that has this work."""
  if not health.ceiling:
    return None
  norm, peak, rate = health.ceiling
  growth = scales.estimate_growth_by_steps(rules.schedule.interval, work.steps)
  if 0 < work.rate < rate:
    growth = growth * work.rate // rate
  norm *= _count_units(fragment, rules)
  return replace(
    work, norm=max(norm * growth // PERMILLE, 1), peak=peak * growth // PERMILLE
  )


def _find_usual(sizes: Sequence[Scale]) -> Scale | None:
  """Returns the lower median of the sizes that are not zero."""
  sizes = [size for size in sizes if size.norm > 0]
  if not sizes:
    return None
  work = sorted(sizes, key=lambda size: size.steps)[len(sizes) // 2]
  norms, peaks = zip(*[scales.expect(x, work) for x in sizes], strict=True)
  median = statistics.median_low
  return replace(work, norm=median(norms), peak=median(peaks))


def _scale_down(update: Answer, index: int) -> Scale:
  size, share = update.scales[index], update.verdict.scale
  return replace(size, norm=int(size.norm * share), peak=int(size.peak * share))


def _count_units(fragment: int, rules: Rules) -> int:
  """Returns what makes the norms of fragments of unequal sizes comparable."""
  return math.isqrt(rules.answer_bytes[fragment]) or 1
