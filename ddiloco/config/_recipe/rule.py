"""The rule of `recipe = "auto"`: from facts about a run to its settings.

`resolve` collects the facts and applies the result. It leaves out every choice
that the user has set or that the rest of the config excludes, so the rule need
not check for either.

The recipe's outer step does not depend on the number of learners, because RDA
keeps the norm of the merged update.

The recipe leaves the inner learning rate alone, because only the user knows the
model.
"""

import dataclasses
import math
from collections.abc import Mapping

Value = bool | int | float | str

_ASSUMED_MERGES = 100  # of each fragment, in a run whose length is unknown

# The keys that `choose` may return. Do not remove one: stored runs may have it.
KEYS = (
  "outer.spectral",
  "outer.learning_rate",
  "outer.momentum",
  "outer.schedule",
  "outer.warmup",
  "outer.decay",
  "outer.final_fraction",
  "merge.rda_scope",
  "merge.embedding_rule",
  "sync.keep_progress",
  "inner.b1",
  "inner.b2",
)


@dataclasses.dataclass(frozen=True)
class Facts:
  """What a config says about its run; None where it does not say.

  Attributes:
    learners: M, the number of learners, including those that join late.
    merges: T, the merges of each fragment in the whole run.
    interval_steps: H.
    overlap_steps: tau.
    learner_tokens: the tokens in one step of an average learner.
    global_tokens: the global batch, the mean tokens in a step of all learners.
    steps: the global steps of the whole run.
    fine_tuning: whether the run starts from a checkpoint (`init.path`).
    speeds_differ: whether `learners.slowdown` gives learners unequal speeds.
    merge_rule: the value of `merge.rule`.
    fixed: the values of those `KEYS` that the rule cannot change, because the
      user has set them or the config excludes the rule's choice. Other choices
      should suit them.
  """

  learners: int
  merges: int | None
  interval_steps: int
  overlap_steps: int
  learner_tokens: int | None
  global_tokens: int | None
  steps: int | None
  fine_tuning: bool
  speeds_differ: bool
  merge_rule: str
  fixed: Mapping[str, Value] = dataclasses.field(default_factory=dict)


def choose(facts: Facts) -> dict[str, Value]:
  """The settings for a run, by their dotted keys."""
  if facts.fine_tuning:
    return _choose_plain_step(facts)
  return _inner_betas(facts) | _outer_step(facts)


def _choose_plain_step(facts: Facts) -> dict[str, Value]:
  """Applies the learners' whole change at each merge, and no more.

  The inner learning rate then means what it does in a standard trainer.
  """
  if facts.fixed.get("outer.momentum"):
    return {}
  return {"outer.learning_rate": 1.0, "outer.momentum": 0.0}


def _inner_betas(facts: Facts) -> dict[str, Value]:
  """Adam's betas. Long runs with large batches get the usual 0.9 and 0.95."""
  betas: dict[str, Value] = {}
  if facts.steps is not None:
    # A short run gains from a first moment that forgets quickly.
    betas["inner.b1"] = _clip(1 - 9 / math.sqrt(facts.steps), 0.5, 0.9)
  if facts.learner_tokens is not None:
    # The second moment averages over about a million tokens.
    betas["inner.b2"] = _clip(1 - facts.learner_tokens / 1e6, 0.95, 0.995)
  return betas


def _outer_step(facts: Facts) -> dict[str, Value]:
  """A spectral step, with more momentum and a lower rate in longer runs."""
  if facts.merge_rule != "rda":
    return {}  # The learning rate below suits only the norm of RDA's result.
  merges = _ASSUMED_MERGES if facts.merges is None else max(facts.merges, 1)
  momentum = min(1 - merges**-0.25, 0.9)
  momentum = float(facts.fixed.get("outer.momentum", momentum))
  return {
    "outer.spectral": True,
    "outer.momentum": momentum,
    "outer.learning_rate": choose_outer_rate(momentum),
  }


def choose_outer_rate(momentum: float) -> float:
  """Momentum multiplies a steady gradient by 1 / (1 - momentum)."""
  return min(2.5 * (1 - momentum), 1.0)


def shorten_momentum(momentum: float, factor: float) -> float:
  """The recipe's momentum for a run with `factor` times fewer merges.

  It stays above zero, so that the optimizer's state keeps its shape.
  """
  return float(max(1 - (1 - momentum) * factor**0.25, 0.01))


def _clip(value: float, low: float, high: float) -> float:
  return min(max(value, low), high)
