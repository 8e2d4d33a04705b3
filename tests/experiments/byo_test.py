"""The worked examples of programs of one's own train, in a few rounds."""

import importlib

import jax
import numpy as np
import pytest

from ddiloco.config import from_dict
from tests.sim import runs


@pytest.fixture(name="example", params=["byo_jax", "byo_flax"], scope="module")
def example_fixture(request):
  """The config of an example, made short, and its program's builder."""
  folder = f"experiments.{request.param}"
  values = importlib.import_module(f"{folder}.config").get_config().to_dict()
  values["learners"]["count"] = 2
  values["sync"] |= {"num_fragments": 1, "interval_steps": 4}
  values["codec"]["up"] = "f32"  # quick to compile
  values["merge"] |= {"rule": "average", "embedding_rule": "average"}
  values["data"]["sequence_length"] = 16
  values["stop"]["rounds"] = 24
  config = from_dict(values)
  build = importlib.import_module(f"{folder}.model").build
  assert config.program == f"{folder}.model:build"
  return config, build


@pytest.mark.slow
@pytest.mark.ci_cases("byo_flax")
def test_it_learns(example, tmp_path):
  config, _ = example
  runs.train(tmp_path, config, seed=0)
  losses = [line["loss"] for line in runs.lines(tmp_path)]
  assert losses[0] > 5.4  # no better than log 257 would be, or a little
  assert losses[-1] < 0.9 * losses[0]


@pytest.mark.slow
def test_everybody_starts_from_the_same_bits(example):
  config, build = example
  one, other = (
    jax.tree.leaves(program.params(program.init()))
    for program in (build(config, None), build(config, 1))
  )
  assert all(np.array_equal(a, b) for a, b in zip(one, other, strict=True))
  assert all(x.dtype == np.float32 for x in one)


@pytest.mark.slow
def test_batches_are_pure_and_learners_read_different_ones(example):
  config, build = example
  programs = [build(config, learner) for learner in range(2)]
  size = programs[0].samples_per_step
  again = build(config, 0)
  again.batch(3, 2)
  first = programs[0].batch(5, size)
  np.testing.assert_array_equal(first, again.batch(5, size))
  np.testing.assert_array_equal(first[2:], programs[0].batch(7, size - 2))
  rows = [{row.tobytes() for row in x.batch(0, size)} for x in programs]
  assert rows[0] != rows[1]
  assert programs[0].tokens(first) in (size, size * (first.shape[1] - 1))
