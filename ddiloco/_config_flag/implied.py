"""The keys that follow from a flag: those of an algorithm, or of a length."""

from collections.abc import Collection, Mapping
from typing import Any

from ddiloco._config_flag import program_batch
from ddiloco.config import Config, ConfigError, algorithms, keys
from ddiloco.config.schema import flatten, named

_LENGTHS = "stop.tokens", "stop.rounds", "inner.decay"


def list_for_length(
  values: Mapping[str, Any], flagged: Collection[str]
) -> dict[str, object]:
  """A length on the command line replaces the config's, in whatever unit."""
  if "stop.epochs" in flagged:
    if "inner.decay" in flagged and "inner.clock" not in flagged:
      raise ConfigError(
        "--config.stop.epochs sets inner.decay. Leave out one of the two flags."
      )
    return {"stop.tokens": 0, "stop.rounds": 0, "stop.epoch_tokens": 0}
  if flatten(values).get("stop.epochs") and any(x in flagged for x in _LENGTHS):
    return {"stop.epochs": 0.0}
  return {}


def list_for_algorithm(
  values: Mapping[str, Any], name: str, flagged: Collection[str]
) -> dict[str, object]:
  """The least changes with which a config's values run another algorithm."""
  algorithm = named("algorithm", name.strip(), algorithms.ALGORITHMS)
  # The config need not be valid before its flags are applied.
  config = keys.build_unchecked(values)
  wanted = {"algorithm": name.strip().lower(), **algorithm.fixed}
  if algorithm.all_learners and config.quorum != config.learners.count:
    wanted["sync.quorum_min"] = 0
  if wanted.get("sync.num_fragments") == 1:
    wanted["syncer.shards"] = 1
  if wanted.get("sync.wait") == "exact":
    wanted["recovery.params"] = "commit"
  if "learners.count" in wanted and config.learners.count > 1:
    if "learners.count" not in flagged:
      wanted |= {**algorithm.start, **_join_learners(config, flagged)}
  wanted |= _reset_unused(config, wanted)
  before = flatten(config.to_dict())
  return {key: value for key, value in wanted.items() if value != before[key]}


def _join_learners(
  config: Config, flagged: Collection[str]
) -> dict[str, object]:
  """The keys with which one learner takes the batches and the data of all."""
  learners, batch = config.learners, program_batch.count_batch(config)
  alone = config.with_keys(
    "learners", count=1, batch_size=(batch,), global_batch=0
  )
  is_as_configured = program_batch.count_batch(alone) == batch
  joined: dict[str, object] = {
    "learners.batch_size": (batch,),
    # A program that ignores learners.batch_size is given this many samples.
    "learners.global_batch": 0 if is_as_configured else batch,
    "sync.quorum_min": 0,
    "data.shards": 1,
    "faults": "",  # They name learners that no longer exist.
  }
  # A step of a large model must not need more activations than before.
  is_large = config.init.path or learners.devices[0] > 1
  parts, rest = divmod(batch, max(learners.batch_size[0], 1))
  if is_large and not rest and "learners.batch_size" not in flagged:
    if config.program == Config().program:
      joined["learners.microbatches"] = (parts * learners.microbatches[0],)
  return joined


def _reset_unused(
  config: Config, changes: Mapping[str, object]
) -> dict[str, object]:
  """The defaults of the keys that lose their effect by these changes."""
  before = keys.scope(config)
  for dotted, value in changes.items():
    if "." in dotted:
      group, _, name = dotted.partition(".")
      config = config.with_keys(group, **{name: value})
  after = keys.scope(config) | {"algorithm": changes["algorithm"]}
  return {
    key.name: key.default
    for key in keys.KEYS.values()
    if key.when
    and keys.evaluate(key.when, before)
    and not keys.evaluate(key.when, after)
    and "." in key.name
  }
