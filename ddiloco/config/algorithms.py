"""The algorithms, each defined by the config keys that it fixes.

All of them run on the same machines, model, data and accounting. A config
names its `algorithm`; `check` refuses keys that contradict it or that mean
nothing to it, and `preset` gives the keys that turn a default config into it.

With DiLoCo and Streaming DiLoCo, an inner schedule in tokens advances only at
commits. DiLoCo and data-parallel runs stop at the exact step of `stop.tokens`,
but never within their first interval. Other algorithms may take a few steps
more.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from ddiloco.config.schema import Config, ConfigError, flatten, named

Keys = Mapping[str, Any]  # dotted key -> value


class Algorithm(NamedTuple):
  """An algorithm: the keys it fixes, and starting values for other keys."""

  summary: str
  fixed: Keys
  start: Keys = {}
  all_learners: bool = False  # K is their number
  implies_start: bool = False  # The key `algorithm` gives them, as a variant.
  adjustable: tuple[str, ...] = ()  # fixed keys that change only its speed


_SYNCHRONOUS: Keys = {
  "sync.anchor": "current",
  "sync.dynamic_steps": False,
  "sync.wait": "exact",
  "sync.grace": False,
}
_ONE_FRAGMENT: Keys = {
  "sync.num_fragments": 1,
  "sync.fragmentation": "balanced_tensor",
  "sync.eager": False,
  "sync.blend": 0.0,
}
_ALL_AT_ONCE: Keys = {
  **_SYNCHRONOUS,
  **_ONE_FRAGMENT,
  "sync.overlap_steps": 0,
  "sync.apply": "when_seen",
}
# With a single answer, every rule gives the same result.
_ONE_ANSWER: Keys = {"merge.rule": "average", "merge.embedding_rule": "average"}
_UNCOMPRESSED: Keys = {
  "codec.up": "f32",
  "codec.down": "none",
  "codec.error_feedback": False,
}
_SGD: Keys = {"outer.name": "sgd"}
_ONE_STEP: Keys = {
  **_ALL_AT_ONCE,
  **_ONE_ANSWER,
  "learners.count": 1,
  "sync.interval_steps": 1,
  "codec.up": "f32",
  "codec.down": "none",
  "outer.name": "sgd",
  "outer.learning_rate": 1.0,
  "outer.momentum": 0.0,
  "outer.schedule": "constant",
  "outer.warmup": 0,
  "outer.spectral": False,
  "inner.on_overwrite": "keep",  # a commit overwrites all, at every step
}

ALGORITHMS: Mapping[str, Algorithm] = {
  "data_parallel": Algorithm(
    "one learner on one mesh, whose steps are committed as they are",
    _ONE_STEP | {"elastic.slices": 1},
    {"codec.error_feedback": False},
    all_learners=True,
    adjustable=("sync.interval_steps",),
  ),
  "elastic_data_parallel": Algorithm(
    "data-parallel training that continues on fewer slices after a failure",
    _ONE_STEP,
    {"codec.error_feedback": False, "elastic.slices": 8},
    all_learners=True,
  ),
  "diloco": Algorithm(
    "all learners wait and merge the whole model every H steps; arXiv "
    "2311.08105",
    _ALL_AT_ONCE,
    {"merge.rule": "average", **_SGD, **_UNCOMPRESSED},
    all_learners=True,
  ),
  "streaming_diloco": Algorithm(
    "fragments are merged in turn while training continues for tau steps; "
    "arXiv 2501.18512",
    _SYNCHRONOUS | {"sync.apply": "at_overlap"},
    {"merge.rule": "average", "sync.blend": 0.5, "codec.down": "none", **_SGD},
    all_learners=True,
  ),
  "async_local_sgd": Algorithm(
    "updates are applied one at a time, even if they are stale; arXiv "
    "2401.09135",
    {
      **_ONE_FRAGMENT,
      **_ONE_ANSWER,
      "sync.overlap_steps": 1,
      "sync.quorum_min": 1,
      "sync.grace": False,
      "sync.wait": "never",
      "sync.anchor": "any",
      "sync.apply": "own",
    },
    {**_SGD, **_UNCOMPRESSED},
  ),
  # Its policies include those of all the others, so it fixes nothing.
  "decoupled_diloco": Algorithm(
    "a round needs only K updates, and no learner waits; arXiv 2604.21428", {}
  ),
  # It fixes nothing either, so that an ablation can change any of its parts.
  "paper": Algorithm(
    "Decoupled DiLoCo as published, without ddiloco's changes",
    {},
    {
      **_SGD,
      "merge.rule": "rda",
      # The paper does not give these two. They were tuned for the ablations.
      "outer.learning_rate": 0.6,
      "outer.momentum": 0.7,
      "sync.keep_progress": False,
      "codec.up": "bf16",
      "codec.down": "none",
      "codec.error_feedback": False,
    },
    implies_start=True,
  ),
}


def preset(name: str) -> dict[str, Any]:
  """The dotted keys of an algorithm, to be set on a default config."""
  algorithm = named("algorithm", name, ALGORITHMS)
  keys = {"algorithm": name, **algorithm.start, **algorithm.fixed}
  if algorithm.all_learners:
    keys["sync.quorum_min"] = 0
  return keys


def check(config: Config) -> None:
  """Raises `ConfigError` for the first key that the algorithm excludes."""
  algorithm = named("algorithm", config.algorithm, ALGORITHMS)
  values, fixed = flatten(config.to_dict()), dict(algorithm.fixed)
  if algorithm.all_learners:
    values["sync.quorum_min"] = config.quorum
    fixed["sync.quorum_min"] = config.learners.count
  for key, only in fixed.items():
    if values[key] != only and key not in algorithm.adjustable:
      raise ConfigError(
        f"{key} = {values[key]!r}, but algorithm = {config.algorithm!r} "
        f"({algorithm.summary}) has {key} = {only!r}. Use that value, or "
        "choose another algorithm. The flag "
        f"--config.algorithm={config.algorithm} sets all keys that the "
        "algorithm needs, except those that other flags set."
      )
