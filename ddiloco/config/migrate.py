"""Reads the configs of stored runs, whichever release wrote them.

This is the only module that knows which keys earlier releases had or lacked.

What was stored in a format that is too new for this release is refused.
"""

import dataclasses
import json
from collections.abc import Mapping
from typing import Any

import ddiloco
from ddiloco.config import keys, sources
from ddiloco.config.schema import Config, NewerFormat
from ddiloco.config.sources import merge
from ddiloco.config.types import WIRE_FORMAT

# Each selected the arithmetic of an earlier release. By group:
_RETIRED = {
  "inner": "rounding_format",
  "learners": "step_version",
  "outer": "adaptive_version",
}
# What a run had if its release lacked a key, where today's default differs.
_EARLIER_DEFAULTS = {
  "sync.keep_progress": False,
  "sync.warmup_steps": 0,
  "outer.spectral": False,
  "recipe": "none",
  "sync.peer_factor": 3.0,
}
# These may change on a resume, and had another default before format 18.
CHANGED_DEFAULTS = ("sync.outlier_factor", "sync.peer_factor")
_FAIR_BATCH_SINCE = 14  # a format
_OWN_SCHEDULE_SINCE = 17


def upgrade(stored: Mapping[str, Any]) -> dict[str, Any]:
  """Returns stored groups of keys with this release's set of keys."""
  values = merge(merge({}, _EARLIER_DEFAULTS), stored)
  for name, retired in _RETIRED.items():
    if isinstance(group := values.get(name), Mapping):
      values[name] = {key: x for key, x in group.items() if key != retired}
  if isinstance(data := values.get("data"), Mapping):
    if data.get("source") == "easy_vqa":  # a built-in source of release 0.1.0
      values["data"] = {**data, "source": "experiments.vqa.data:open_data"}
  return values


def mark_resolved(values: Mapping[str, Any]) -> dict[str, Any]:
  """Returns upgraded groups of keys whose values nothing derives again."""
  return {**values, "sources": _complete_sources(keys.build_unchecked(values))}


def from_stored(values: Any) -> Config:
  """Builds the config of a stored run; raises `ConfigError` if it is none."""
  config = keys.build(
    upgrade(values) if isinstance(values, Mapping) else values
  )
  return dataclasses.replace(config, sources=_complete_sources(config))


def _complete_sources(config: Config) -> str:
  """Returns a stored config's `sources`, which mark it as resolved.

  Earlier releases did not record what they had derived from `stop.epochs`.
  """
  stop, text = config.stop, config.sources
  if sources.decode_fitted(text) or not (stop.epochs and stop.epoch_tokens):
    return text or "not recorded"
  tokens = max(round(stop.epochs * stop.epoch_tokens), 1)
  fitted = {
    key: sources.Fitted(keys.KEYS[key].default, tokens)
    for key in ("stop.tokens", "inner.decay")
  }
  return sources.encode(sources.decode(text), fitted)


def parse_stored(text: str) -> Config:
  """Builds the config of a stored run from its JSON."""
  return from_stored(json.loads(text))


def can_share_order(text: str) -> bool:
  """Whether the release that stored this JSON had the key `data.order`."""
  return "order" in json.loads(text).get("data", {})


def has_fair_batch(stored_format: int) -> bool:
  """Whether its release derived a baseline's batch after the overrides."""
  return stored_format >= _FAIR_BATCH_SINCE


def has_forced_schedule(stored_format: int) -> bool:
  """Whether its release let `stop.epochs` override the user's schedule."""
  return stored_format < _OWN_SCHEDULE_SINCE


def too_new(number: int) -> str:
  """Says that a format is newer than this release's, and what to do."""
  return (
    f"wire format {number} is from a newer release: ddiloco "
    f"{ddiloco.__version__} reads {WIRE_FORMAT} and earlier formats. Upgrade "
    "ddiloco on this machine"
  )


def refuse_newer(what: str, number: int | None) -> None:
  """Raises `NewerFormat` if `what` has a format that is too new."""
  if number is not None and number > WIRE_FORMAT:
    raise NewerFormat(f"{what} cannot be used, because {too_new(number)}.")
