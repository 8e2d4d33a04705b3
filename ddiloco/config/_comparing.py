"""The settings by which two runs can differ, for pages that compare them."""

from typing import Any

from ddiloco.config import algorithms, keys
from ddiloco.config.schema import Config, flatten, learner_value

BATCH = "global batch"  # in sequences
# Runs whose tokens differ by more than this share are not compared as equal.
TOKENS_TOLERANCE = 0.02
_WITHOUT_EFFECT = (
  "eval.every_rounds",
  "eval.prompt",
  "recipe_keeps",
  "recipe_chose",
  "sim.plain_options",
  "sources",
)


def list_in_effect(config: Config) -> dict[str, Any]:
  """The keys that affect a run, apart from those that its algorithm fixes."""
  names = keys.scope(config)
  algorithm = algorithms.ALGORITHMS[config.algorithm]
  fixed = [*algorithm.fixed, *["sync.quorum_min"] * algorithm.all_learners]
  return {
    key: value
    for key, value in flatten(config.to_dict()).items()
    if key not in (*fixed, *_WITHOUT_EFFECT)
    and (
      key not in keys.KEYS
      or keys.evaluate(keys.KEYS[key].when or "True", names)
    )
  }


def count_batch(config: Config) -> int:
  """The sequences in one step of all learners together."""
  learners = config.learners
  sizes = (learner_value(learners.batch_size, i) for i in range(learners.count))
  return learners.global_batch or sum(sizes)


def describe_departure(config: Config) -> str:
  """Says how a run differs from the related algorithm that it names, if so."""
  algorithm = algorithms.ALGORITHMS[config.algorithm]
  if not algorithm.start or "learners.count" in algorithm.fixed:
    return ""
  published = {**algorithm.start, "outer.spectral": False}
  published.pop("codec.error_feedback", None)  # It follows from the codec.
  values = flatten(config.to_dict())
  changes = ", ".join(
    f"{key}={values[key]} instead of {value}"
    for key, value in published.items()
    if values[key] != value
  )
  return changes and f"departs from {config.algorithm} as published: {changes}"
