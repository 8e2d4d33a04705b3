"""The settings of a study's runs, as its results record and its page states."""

import ast
import contextlib
import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

from ddiloco.config import Config, derived, faults, keys
from ddiloco.config.presets import PRESETS
from ddiloco.config.schema import flatten
from ddiloco.config.types import SECOND_NS

Keys = dict[str, Any]
PAPER = "paper"  # the value of `algorithm` for the paper's method
# These are stated even at their defaults, and other keys only if they differ.
_MAIN = (
  "algorithm",
  "learners.count",
  "learners.batch_size",
  "sync.num_fragments",
  "sync.interval_steps",
  "sync.overlap_steps",
  "sync.quorum_min",
  "sync.outlier_factor",
  "sync.peer_factor",
  "sync.warmup_steps",
  "codec.up",
  "codec.down",
  "merge.rule",
  "outer.name",
  "outer.learning_rate",
  "outer.momentum",
  "outer.spectral",
  "inner.name",
  "inner.learning_rate",
  "inner.b1",
  "inner.b2",
  "inner.warmup",
  "data.source",
  "data.sequence_length",
  "data.order",
  "stop.merge_all",
)
# Results before release 0.11.0 leave these keys out where they have this value.
STRICT_GUARD = {"sync.outlier_factor": 20.0, "sync.peer_factor": 3.0}
# So do results before release 0.10.0 with the other keys here.
_UNSTATED = {"sync.warmup_steps": 0, "outer.spectral": False, **STRICT_GUARD}


def list_in_effect(config: Config) -> Keys:
  """The keys that affect a run, with a long fault script in summary."""
  script = describe_faults(config.faults)
  values = derived.list_in_effect(config) | {"faults": script}
  # If this key is unset, others decide. The related algorithms overwrite.
  values.pop("sync.keep_progress", None)
  if config.algorithm == PAPER:  # It only stands for values of other keys.
    values["algorithm"] = Config().algorithm
  keeps = derived.is_kept(config)
  if keeps or values["algorithm"] == Config().algorithm:
    values["sync.keep_progress"] = keeps
  return values


def describe_faults(text: str) -> str:
  """A short script as it is, and a long one in summary."""
  if len(text) <= 60:
    return text
  try:
    script = faults.parse(text)
  except ValueError:
    return text  # It names a file.
  times_ns = [fault.at_ns for fault in script if fault.at_ns is not None]
  last = f", the last at {max(times_ns) / SECOND_NS:.0f} s" if times_ns else ""
  return f"{len(script)} faults{last}"


def _list_usual(preset: str) -> Keys:
  """The values that a record leaves out."""
  usual = flatten(Config().to_dict())
  return usual | flatten(PRESETS.get(preset, {}), "model.")


def _notable(config: Config, values: Keys) -> set[str]:
  usual = _list_usual(config.model.preset)
  return {x for x in values if x in _MAIN or values[x] != usual.get(x)}


def _most_typical_first(points: Sequence[Keys]) -> list[Keys]:
  """Sorts by how many values a point has in common with the others.

  A tie goes to the point with fewer changes of defaults, or else to the first.
  """
  usual = _list_usual("")

  def rank(point: Keys) -> tuple[int, int]:
    others = [x for x in points if x is not point]
    shared = sum(x.get(key) == point[key] for x in others for key in point)
    changed = sum(usual.get(key, x) != x for key, x in point.items())
    return -shared, changed

  return sorted(points, key=rank)


def _is_common(key: str, points: Sequence[Keys]) -> bool:
  """Whether a page may state a key for all points, and not beside some.

  A config key that a few points lack has no effect on them, or is derived
  there. Nothing would tell a reader that they lack an option.
  """
  count = sum(key in point for point in points)
  return 2 * count > len(points) if key in keys.KEYS else count == len(points)


def record(
  points: Sequence[tuple[Mapping[str, str], Config, Keys]],
  then: Config | None = None,
) -> Keys:
  """The notable keys of a typical point, and where other points differ.

  Args:
    points: for each point its labels, its config and its derived betas.
      Runs record the last themselves, so it is left out here.
    then: the config of the run that continues from each point, if any.
  """
  rows, notable = [], set()
  for labels, config, chosen in points:
    values = list_in_effect(config)
    values = {k: x for k, x in values.items() if k not in chosen}
    notable |= _notable(config, values)
    rows.append((labels, values))
  order = dict.fromkeys(["algorithm", *keys.KEYS, *sorted(notable)])
  ranked = _most_typical_first([values for _, values in rows])
  stated = [key for key in order if key in notable]
  common = {
    key: next(values[key] for values in ranked if key in values)
    for key in stated
    if _is_common(key, ranked)
  }
  differing = [
    {
      "labels": dict(labels),
      "keys": {
        key: values[key]
        for key in stated
        if key in values and (key not in common or values[key] != common[key])
      },
    }
    for labels, values in rows
  ]
  recorded = {"common": common, "points": differing}
  if then is not None:
    recorded["then"] = record_then(then)
  return recorded


def record_then(config: Config) -> Keys:
  """The notable keys of the run that continues from each point."""
  return dict(record([({}, config, {})])["common"])


def restore(
  config: Config, common: Keys, point: Mapping[str, Any], chosen: Keys
) -> Config:
  """Today's config of a recorded point, with the values that it had then.

  `chosen` has the values derived then. The result only describes the point,
  and may not be valid: a long fault script, for one, is known in summary.
  """
  recorded = common | point["keys"] | chosen
  for key, text in point.get("values", {}).items():
    if key in keys.KEYS and key not in recorded and key != "data.shards":
      recorded[key] = _parse_shown(text)
  preset = recorded.get("model.preset", Config().model.preset)
  recorded = _list_usual(preset) | _UNSTATED | recorded
  today = list_in_effect(config)
  for key in today | point["keys"] | chosen:
    is_known = key in keys.KEYS or key.startswith("options.")
    if is_known and shown(recorded.get(key)) != shown(today.get(key)):
      config = _replace(config, key.split("."), recorded.get(key))
  return config


def _replace(group: Any, path: Sequence[str], value: Any) -> Any:
  if not path:
    return tuple(value) if isinstance(value, list) else value
  name, *rest = path
  if isinstance(group, Mapping):
    return {**group, name: _replace(group.get(name, {}), rest, value)}
  changed = _replace(getattr(group, name), rest, value)
  return dataclasses.replace(group, **{name: changed})


def _parse_shown(text: str) -> Any:
  with contextlib.suppress(SyntaxError, ValueError):
    value = ast.literal_eval(text)
    return list(value) if isinstance(value, tuple) else value
  return text


def shown(value: Any) -> str:
  """A value as it is given to a flag."""
  if isinstance(value, list):
    return f"({','.join(map(shown, value))}{',' * (len(value) == 1)})"
  return f"{value:.6g}" if isinstance(value, float) else str(value) or "''"


def listed(values: Mapping[str, Any]) -> str:
  """Keys with their values, for a page."""
  return ", ".join(f"`{key}={shown(x)}`" for key, x in values.items())
