"""Computes the settings that follow from a config.

These are whether learners keep their unmerged steps (`sync.keep_progress`,
which a config may leave unset), the settings of one learner's train step, and
the settings by which two runs differ, for pages that compare them.
"""

from typing import Any

from ddiloco.config import algorithms, codecs, keys
from ddiloco.config.schema import Config, flatten, learner_value, list_meshes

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
  published.pop("outer.learning_rate", None)  # These two are tuned for a run.
  published.pop("outer.momentum", None)
  values = flatten(config.to_dict())
  changes = ", ".join(
    f"{key}={values[key]} instead of {value}"
    for key, value in published.items()
    if values[key] != value
  )
  return changes and f"departs from {config.algorithm} as published: {changes}"


def is_kept(config: Config) -> bool:
  """Returns whether learners keep their unmerged steps when a version arrives.

  Unless the key says so, they do in Decoupled DiLoCo, if no other key describes
  how a commit overwrites them.
  """
  sync, codec = config.sync, config.codec
  if sync.keep_progress is not None:
    return sync.keep_progress
  policies = sync.wait, sync.anchor, sync.apply
  return (
    config.algorithm == Config().algorithm
    and policies == ("never", "current", "when_seen")
    and not sync.blend
    and config.inner.on_overwrite == "keep"
    # What the codec leaves out stays in the parameters, and is sent later.
    and (codec.error_feedback or codec.up == "f32")
  )


def widen_codecs(config: Config) -> Config:
  """Returns the config with the codecs of the run's first merges."""
  codec = config.codec
  wide = {codecs.TWO_BITS: "int4"} if codec.warmup_merges else {}
  up, down = (wide.get(x, x) for x in (codec.up, codec.down))
  return config.with_keys("codec", up=up, down=down)


def adopt_progress(config: Config, stored: bool | None) -> Config:
  """Returns the config with a stored run's value, unless it has another."""
  adopted = config.with_keys("sync", keep_progress=stored)
  own = config.sync.keep_progress
  return adopted if own in (None, is_kept(adopted)) else config


def for_learner(config: Config, learner: int) -> Config:
  """The config in which every learner computes its step as this one does.

  `model.remat`, `model.remat_keeps` and `model.fused_attention` then have the
  learner's values, and `learners.mesh` and `learners.microbatches` have only
  its entry.
  """
  learners = config.learners
  remat = learner_value(learners.remat, learner)
  if remat != "model":
    keeps = "products" if remat == "products" else "nothing"
    config = config.with_keys("model", remat=remat != "none", remat_keeps=keeps)
  attention = learner_value(learners.attention, learner)
  if attention != "model":
    config = config.with_keys("model", fused_attention=attention == "fused")
  return config.with_keys(
    "learners",
    mesh=learner_value(list_meshes(learners.mesh), learner),
    microbatches=(learner_value(learners.microbatches, learner),),
    remat=("model",),
    attention=("model",),
  )
