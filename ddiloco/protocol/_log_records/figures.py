"""The figures of each round's updates, gathered from the syncer's events.

The syncer's metrics and the readers of its event log both use this, so they
show the same numbers.
"""

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from ddiloco.protocol import syncer_types as sy
from ddiloco.protocol import wire
from ddiloco.protocol._log_records import named_figures
from ddiloco.protocol._verdict import is_negligible
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.messages import AnswerHeader, Refused, Training
from ddiloco.types import Refusal

_NORM_UNIT = 1e9
# A faulty learner may send updates for rounds that never come.
_OPEN_ROUNDS_MAX = 4096


class Update(wire.Frozen, frozen=True):
  """An update that a round merged or refused. None: it is not known."""

  learner: int
  incarnation: int
  attempt: int
  refusal: Refusal | None = None  # None: it was merged
  steps: int | None = None
  tokens: int | None = None
  norm: float | None = None
  cosine: float | None = None  # with the merged update
  loss: float | None = None
  gradient_norm: float | None = None
  learning_rate: float | None = None
  compression_error: float | None = None


class RoundFigures(NamedTuple):
  """What is recorded of one round."""

  round: int
  updates: tuple[Update, ...]  # by learner, incarnation and attempt
  merged_norm: float | None = None
  outer_step_norm: float | None = None
  sampled: bool = False  # whether these two and the cosines are estimates
  named: named_figures.Figures = ()  # what the outer step has reported

  def select_updates(self) -> dict[int, Update]:
    """Returns each learner's merged update, or else its last refused one."""
    ordered = sorted(self.updates, key=lambda x: x.refusal is None)
    return dict(sorted({x.learner: x for x in ordered}.items()))


class Collector:
  """Remembers what the syncer's events say of the rounds that are open."""

  def __init__(self) -> None:
    self._updates: dict[int, dict[AnswerId, Update]] = {}
    self._measures: dict[int, sy.Measures] = {}
    self._names = named_figures.Names()

  def observe(self, event: object) -> None:
    """Takes any event of the syncer; a check may precede its header."""
    match event:
      case sy.AnswerSeen(key=key):
        self._note(key, **_describe(event.header))
      case sy.AnswerChecked(key=key, norms=norms) if norms:
        self._note(key, norm=math.hypot(*norms) / _NORM_UNIT)
      case sy.Merged(round=t, measures=measures) if measures:
        named = self._names.select(measures.figures)
        self._measures[t] = replace(measures, figures=named)

  def _note(self, key: AnswerId, **figures: float | None) -> None:
    updates = self._updates.setdefault(key.round, {})
    updates[key] = replace(updates.get(key) or Update(*key[1:]), **figures)
    if len(self._updates) > _OPEN_ROUNDS_MAX:
      del self._updates[max(self._updates)]

  def close(
    self, t: int, merged: Mapping[AnswerId, float], refused: Iterable[Refused]
  ) -> RoundFigures:
    """Returns round t's figures.

    `merged` has the weights of its commit's updates, in their order.
    """
    known = self._updates.get(t, {})
    measures = self._measures.pop(t, sy.Measures())
    self._updates = {u: x for u, x in self._updates.items() if u > t}
    found, cosines = {}, iter(measures.cosines)
    for item in refused:
      key = AnswerId.of(t, item)
      update = known.get(key) or Update(*key[1:])
      found[key] = replace(update, refusal=item.reason)
    for key, weight in merged.items():
      update = known.get(key) or Update(*key[1:])
      refusal = Refusal.OUTLIER if is_negligible(weight) else None
      found[key] = replace(update, refusal=refusal, cosine=next(cosines, None))
    return RoundFigures(
      round=t,
      updates=tuple(found[key] for key in sorted(found)),
      merged_norm=measures.merged_norm,
      outer_step_norm=measures.step_norm,
      sampled=measures.sampled,
      named=measures.figures,
    )


def name_scalars(figures: RoundFigures) -> dict[str, float]:
  """Returns a round's known figures, by their names in TensorBoard."""
  values = {
    "round/merged_norm": figures.merged_norm,
    "round/outer_step_norm": figures.outer_step_norm,
    **dict(figures.named),
  }
  for m, update in figures.select_updates().items():
    own = (x for x in figures.updates if x.learner == m)
    named = {
      "update_norm": update.norm,
      "update_cosine": update.cosine,
      "updates_refused": float(sum(x.refusal is not None for x in own)),
      "loss": update.loss,
      "gradient_norm": update.gradient_norm,
      "compression_error": update.compression_error,
    }
    values |= {f"{name}/learner-{m}": x for name, x in named.items()}
  return {name: x for name, x in values.items() if x is not None}


def _describe(header: AnswerHeader) -> dict[str, float | None]:
  offers, training = header.contributions, header.training or Training()
  return {
    "steps": max((x.steps for x in offers), default=None),
    "tokens": max((x.tokens for x in offers), default=None),
    "loss": training.loss,
    "gradient_norm": training.gradient_norm,
    "learning_rate": training.learning_rate,
    "compression_error": training.compression_error,
  }
