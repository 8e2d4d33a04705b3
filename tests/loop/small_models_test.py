"""A model that is too small for the default number of fragments gets fewer."""

import functools
import time

import jax
import numpy as np
import optax
import pytest

import ddiloco
from ddiloco.config import ConfigError
from ddiloco.loop import place, trees
from ddiloco.report.workdir import read_config
from tests.loop.own_loop import SETTINGS

QUICK = {name: SETTINGS[name] for name in ("codec", "outer")}
LINEAR = {"weight": np.ones((8, 8), "f"), "bias": np.ones(8, "f")}
LAYERS = {"blocks": [np.ones((2, 2), "f")] * 3, "head": np.ones(2, "f")}
STRIDED = {"fragmentation": "layer_strided"}


def count_fragments(folder, params, **sync):
  describe = functools.partial(trees.describe_tensors, params)
  run, exchange = place.find(str(folder), None, None, {"sync": sync}, describe)
  exchange.close()
  assert read_config(folder) == run.config, "the syncer reads this file"
  return run.config.sync.num_fragments


@pytest.mark.parametrize(
  "params, sync, count",
  [
    (LINEAR, {}, 16),
    (LINEAR, {"frozen": "bias"}, 8),
    (LINEAR | {"counts": np.arange(99)}, {}, 16),
    ({"scalar": 1.0}, {}, 1),
    (LAYERS, STRIDED, 4),
    ({"weight": np.ones((24, 2), "f")}, {}, 24),
    (LINEAR, {"num_fragments": 24}, 24),
    (LINEAR, {"num_fragments": 3}, 3),
  ],
)
def test_only_a_default_that_does_not_fit_is_lowered(
  tmp_path, params, sync, count
):
  assert count_fragments(tmp_path, params, **sync) == count


def test_the_number_that_a_peer_has_asked_for_stays(tmp_path):
  assert count_fragments(tmp_path, LINEAR, num_fragments=24) == 24
  assert count_fragments(tmp_path, LINEAR) == 24


def test_a_number_that_was_asked_for_is_refused_with_the_remedy(tmp_path):
  with pytest.raises(ConfigError, match="use 1 to 16 fragments"):
    ddiloco.join(tmp_path, LINEAR, sync={"num_fragments": 24}).start()


def train(island, steps):
  params = island.params
  for _ in range(steps):
    time.sleep(0.01)
    params = island.step(jax.tree.map(lambda x: 0.99 * x, params), tokens=1)


@pytest.mark.live
@pytest.mark.slow
def test_a_tiny_model_trains_with_a_peer_and_resumes(tmp_path):
  params = {"weight": np.ones((2, 2), "f"), "bias": np.ones(2, "f")}
  join = functools.partial(ddiloco.join, tmp_path, params, **QUICK)
  # Both find no run, as scripts do that start together.
  first, second = join(learner=0), join(learner=1, syncer=False)
  with first, second:
    train(second, 30)
    train(first, 30)
  before = first.params["bias"].max()
  assert before < 1 and read_config(tmp_path).sync.num_fragments == 4
  with join(learner=0) as resumed:
    train(resumed, 30)
  assert resumed.params["bias"].max() < before


@pytest.mark.soak
def test_compare_lowers_the_number_too():
  result = ddiloco.compare(
    {"blocks": [{"a": np.ones(2, "f"), "b": np.ones(2, "f")}]},
    lambda params, x: sum(
      ((w - x) ** 2).sum() for w in jax.tree.leaves(params)
    ),
    lambda rng, count: np.float32(rng.normal(size=count).mean()),
    optax.sgd(0.1),
    heldout=np.float32(0),
    steps=30,
    batch_size=4,
    learners=2,
    sync=STRIDED,
    **QUICK,
  )
  assert result.decoupled.summary["ledger"]["fragments"] == 1
