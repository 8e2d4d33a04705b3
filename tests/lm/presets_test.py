"""Presets: sizes, overrides, refusals; the large ones without arrays."""

import math
import re

import jax
import pytest

from ddiloco.algo.fragments import named_leaves
from ddiloco.config import Config, ConfigError, from_dict
from ddiloco.config.presets import PRESETS
from ddiloco.lm.program import build
from experiments.quickstart.config import get_config

LARGE = tuple(name for name in PRESETS if re.search(r"\d", name))
# The vocabulary of the Gemma models that the large presets are shaped after.
GEMMA_VOCAB = 262_144


def preset_config(name: str, learners: dict | None = None, **model) -> Config:
  data = (
    {"tokenizer": "bpe", "vocab_size": GEMMA_VOCAB} if name in LARGE else {}
  )
  return from_dict(
    {
      "model": {"preset": name, **model},
      "data": data,
      "learners": learners or {},
      "stop": {"rounds": 1},
    }
  )


def count(tree, path: str = "") -> int:
  """Elements of the tensors whose path matches."""
  leaves = named_leaves(tree)
  return sum(math.prod(x.shape) for name, x in leaves if re.search(path, name))


SIZES = {  # parameters, and how many of them are active
  "dense_tiny": (0.1e6, 0.1e6),
  "dense_small": (0.8e6, 0.8e6),
  "dense_2b": (2e9, 2e9),
  "dense_5b": (5e9, 5e9),
  "dense_9b": (9e9, 9e9),
  "dense_12b": (12e9, 12e9),
  "gemma3_270m": (268e6, 268e6),
  "gemma3_1b": (1.0e9, 1.0e9),
  "gemma3_4b": (3.88e9, 3.88e9),
  "gemma3_12b": (11.77e9, 11.77e9),
  "gemma3_27b": (27.0e9, 27.0e9),
  "gemma4_e2b": (4.63e9, 4.63e9),
  "gemma4_e4b": (7.46e9, 7.46e9),
  "gemma4_12b": (11.9e9, 11.9e9),
  "gemma4_26b_a4b": (25.2e9, 3.8e9),
  "gemma4_31b": (30.7e9, 30.7e9),
  "moe_tiny": (0.28e6, 0.11e6),
  "moe_a2.8b": (17.6e9, 2.8e9),
  "moe_a3.8b": (25.2e9, 3.8e9),
}


@pytest.mark.parametrize("name", PRESETS)
def test_parameter_counts(name):
  (total, active), config = SIZES[name], preset_config(name)
  params = build(config, None).abstract_params()
  leaves = jax.tree.leaves(params)
  assert all(isinstance(x, jax.ShapeDtypeStruct) for x in leaves)
  found, model = count(params), config.model
  idle = 1 - model.experts_per_token / max(model.experts, 1)
  used = found - idle * count(params, "moe/(gate|up|down)")
  print(f"{name}: {found:,} parameters, {round(used):,} of them active")
  assert found == pytest.approx(total, rel=0.035)
  assert used == pytest.approx(active, rel=0.035)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["dense_12b", "moe_a3.8b"])
@pytest.mark.ci_cases("moe_a3.8b")
def test_large_models_lower_without_arrays(name):
  mesh = (1, 2, 2, 2) if "moe" in name else (1, 4, 2)
  learners = {"devices": (8,), "mesh": mesh, "batch_size": (4,)}
  config = preset_config(name, learners)
  before = sum(x.nbytes for x in jax.live_arrays())
  program = build(config, 0)
  text = program.lower().as_text()
  # Layers are loops, forward and backward, not copies of each other.
  assert text.count("stablehlo.while") >= 2
  embedding = program.abstract_params()["embedding"]
  shard = embedding.sharding.shard_shape(embedding.shape)
  assert math.prod(shard) == math.prod(embedding.shape) // math.prod(mesh)
  assert sum(x.nbytes for x in jax.live_arrays()) < before + 2**20


@pytest.mark.parametrize("name", PRESETS)
def test_a_filled_in_config_comes_back_as_it_is(name):
  config = preset_config(name, local_window=7)
  assert from_dict(config.to_dict()) == config


@pytest.mark.parametrize(
  "name, known", [("dense-small", "dense_small"), (3, ", ".join(PRESETS))]
)
def test_unknown_names_are_refused_with_the_nearest(name, known):
  with pytest.raises(ConfigError, match=f"model.preset = {name!r}.*{known}"):
    preset_config(name)


def test_a_preset_that_would_give_nothing_is_refused():
  values = Config().to_dict()["model"] | {"preset": "dense_small"}
  with pytest.raises(ConfigError, match="every key.*None"):
    from_dict({"model": values, "stop": {"rounds": 1}})


def test_a_preset_that_a_shape_of_ones_own_hides_is_refused():
  keys = PRESETS["dense_12b"]
  own = {key: value + value for key, value in keys.items()}
  with pytest.raises(ConfigError, match="dense_12b.*or another value"):
    preset_config("dense_12b", **own)


def test_a_config_file_leaves_the_model_to_the_preset():
  config = get_config().lock()
  assert from_dict(config.to_dict()).model == Config().model
  config.model.preset = "dense_small"
  config.model.layers = 2
  model = from_dict(config.to_dict()).model
  assert (model.preset, model.width, model.layers) == ("dense_small", 128, 2)
