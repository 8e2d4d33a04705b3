"""The rule of `recipe = "auto"`: from facts about a run to its settings.

`_recipe` collects the facts and applies the result. It leaves out every choice
that the user has set or that the rest of the config excludes, so the rule need
not check for either.
"""

import dataclasses
from collections.abc import Mapping

Value = bool | int | float | str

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
    learners: M, the number of learners at the start.
    merges: T, the merges of each fragment in the whole run.
    interval_steps: H.
    overlap_steps: tau.
    learner_tokens: the tokens in one step of an average learner.
    global_tokens: the global batch, the tokens in one step of all learners.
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
  chosen: dict[str, Value] = {}
  if not facts.fine_tuning:
    chosen |= {"inner.b1": 0.6, "inner.b2": 0.99}
  if facts.merge_rule != "rda":
    return chosen  # The outer rates below suit the norm of RDA's result.

  # Momentum pays only if the run has many more merges than it averages over.
  momentum = 0.0
  if facts.merges is not None and not facts.fine_tuning:
    momentum = min(0.9, max(0.0, 1 - 30 / facts.merges))
  momentum = float(facts.fixed.get("outer.momentum", momentum))
  return chosen | {
    "outer.spectral": not facts.fine_tuning,
    "outer.learning_rate": min(0.65, 2.5 * (1 - momentum)),
    "outer.momentum": momentum,
  }
