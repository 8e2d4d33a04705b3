"""How tests vary a config."""

from collections.abc import Mapping
from typing import Any

from ddiloco.config import Config, from_dict

# The default outer step, for tests whose base config has another one.
ADAPTIVE_STEP = {
  "merge.rule": "average",
  "outer.name": "adaptive",
  "outer.learning_rate": 1.0,
  "outer.momentum": 0.9,
  "outer.spectral": True,
}
# The keys of `sync` with which the guard acts on suspicion.
STRICT_GUARD = {"outlier_factor": 20.0, "peer_factor": 3.0}
# The key of `sync` for tests that count merges, or take a commit's number for
# its round. All other tests keep the default warm-up.
CONSTANT_H = {"warmup_steps": 0}
# The step for tests of RDA and of the outer optimizers.
SGD_STEP = {
  "merge": {"rule": "rda"},
  "outer": {"name": "sgd", "learning_rate": 0.7},
}


def override(
  values: Mapping[str, Any], groups: Mapping[str, Mapping[str, Any]]
) -> Config:
  """The config of these values, single keys of `groups` replaced."""
  changed = {name: {**values.get(name, {}), **groups[name]} for name in groups}
  return from_dict({**values, **changed})


def without_warmup(values: Mapping[str, Any]) -> dict[str, Any]:
  """These values with `CONSTANT_H`."""
  return {**values, "sync": {**values.get("sync", {}), **CONSTANT_H}}


def override_sgd(
  values: Mapping[str, Any], groups: Mapping[str, Mapping[str, Any]]
) -> Config:
  """As `override`, with `SGD_STEP` unless `groups` name the adaptive step."""
  is_adaptive = groups.get("outer", {}).get("name") == "adaptive"
  return override(values if is_adaptive else {**values, **SGD_STEP}, groups)
