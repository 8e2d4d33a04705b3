"""Experts against a loop over tokens in float64; balance; expert meshes."""

import math

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from ddiloco.config import ModelConfig
from ddiloco.lm import moe
from ddiloco.lm.model import Experts, is_variable
from ddiloco.lm.params import abstract_decoder
from tests.lm.tiny import flat, init_params, mesh_of, on_mesh, run, tiny_config

ROWS, LENGTH = 3, 10
MESH = mesh_of(1, 1, 1)


def draw(variables):
  """Random values for abstract variables."""
  generator = np.random.default_rng(1)
  return jax.tree.map(
    lambda v: jnp.asarray(generator.normal(size=v.shape) / 3, jnp.float32),
    variables,
    is_leaf=is_variable,
  )


def geglu(x, gate, up, down):
  inner = math.sqrt(2 / math.pi) * (x @ gate + 0.044715 * (x @ gate) ** 3)
  return (0.5 * (x @ gate) * (1 + np.tanh(inner)) * (x @ up)) @ down


def reference(config, params, x_BxLxD, counted_BxL):
  """The layer, one token and one choice at a time, in float64."""
  params = jax.tree.map(lambda x: np.asarray(x, np.float64), params)
  x_BxLxD = np.asarray(x_BxLxD, np.float64)
  e, k = config.experts, config.experts_per_token
  places = min(LENGTH, math.ceil(LENGTH * k / e * config.capacity_factor))
  places = places or LENGTH  # A factor of 0 sets no limit.
  out = np.zeros_like(x_BxLxD)
  load, mean_probability, z, dropped, tokens = np.zeros(e), np.zeros(e), 0, 0, 0
  for b in range(ROWS):
    taken = np.zeros(e, int)
    for t in range(LENGTH):
      x = x_BxLxD[b, t]
      logits = x @ params["router"]
      probability = np.exp(logits) / np.exp(logits).sum()
      best = np.argsort(-probability)[:k]
      weights = probability[best]
      if k > 1:
        weights = weights / weights.sum()
      lost = 0
      for expert, weight in zip(best, weights, strict=True):
        if taken[expert] < places:
          taken[expert] += 1
          experts = (params[n][expert] for n in ("gate", "up", "down"))
          out[b, t] += weight * geglu(x, *experts)
        else:
          lost += 1
      if config.shared_hidden:
        shared = (params["shared"][n] for n in ("gate", "up", "down"))
        out[b, t] += geglu(x, *shared)
      if counted_BxL[b, t]:
        tokens += 1
        load[best] += 1
        mean_probability += probability
        z += np.log(np.exp(logits).sum()) ** 2
        dropped += lost
  load /= tokens * k
  balance = e * (load * mean_probability / tokens).sum()
  return out, moe.Routing(load, balance, z / tokens, dropped / (tokens * k))


@pytest.mark.slow
@pytest.mark.parametrize(
  "keys",
  [
    {"experts_per_token": 1, "capacity_factor": 0.6},
    {"experts_per_token": 2, "capacity_factor": 0.5, "shared_hidden": 6},
    {"experts_per_token": 3, "capacity_factor": 5 / 3},
    {"experts_per_token": 1, "capacity_factor": 0.0},
    {"experts_per_token": 3, "capacity_factor": 0.0, "shared_hidden": 6},
  ],
)
@pytest.mark.ci_cases("keys0", "keys4")
def test_equals_a_loop_over_tokens(keys):
  config = ModelConfig(width=8, hidden=12, experts=5, **keys)
  graph, state = nnx.split(nnx.eval_shape(lambda: Experts(config, MESH)))
  params = draw(nnx.to_pure_dict(state, extract_fn=lambda variable: variable))
  x = np.random.default_rng(2).normal(size=(ROWS, LENGTH, 8)).astype("f4")
  counted = np.ones((ROWS, LENGTH), np.float32)
  counted[1, 4:] = 0
  apply = jax.jit(lambda p, x: nnx.merge(graph, p)(x, counted))
  out, routing = apply(params, x)
  expected, stated = reference(config, params, x, counted)
  np.testing.assert_allclose(out, expected, rtol=1e-4, atol=1e-5)
  for name, value in routing._asdict().items():
    np.testing.assert_allclose(
      value, getattr(stated, name), rtol=1e-4, atol=1e-6, err_msg=name
    )
  even = config.experts / config.experts_per_token
  if config.capacity_factor >= even or not config.capacity_factor:
    assert routing.dropped == 0.0
  elif config.capacity_factor < 0.9:
    assert routing.dropped > 0.1


def test_load_entropy():
  for load, expected in (([1, 0, 0, 0], 0.0), ([0, 0.5, 0.5, 0], 0.5)):
    found = moe.load_entropy(jnp.array(load, jnp.float32))
    assert float(found) == pytest.approx(expected, abs=1e-6)


def small(path: str, *mesh: int, **model):
  return tiny_config(
    path,
    learners=on_mesh(*mesh or (1, 1, 1)),
    model={"experts": 4, "shared_hidden": 16, "router_z_loss": 1e-3, **model},
  )


@pytest.mark.slow
@pytest.mark.parametrize(
  "keys", [{}, pytest.param({"capacity_factor": 1.25}, marks=pytest.mark.soak)]
)
def test_expert_parallel_training_equals_one_device(path, keys):
  one, one_state, one_metrics = run(small(path, **keys))
  many, many_state, many_metrics = run(small(path, 1, 2, 2, 2, **keys))
  assert many.mesh.size == 8
  gate = many_state.params["blocks"]["0"]["moe"]["gate"]
  assert gate.addressable_shards[0].data.shape[0] == 4 // 2
  # The other matrices are split over the expert axis too.
  shared = many_state.params["blocks"]["0"]["moe"]["shared"]["gate"]
  assert shared.addressable_shards[0].data.size == shared.size // 8
  for a, b in zip(one_metrics, many_metrics, strict=True):
    assert a == pytest.approx(b, rel=1e-3)
  rate = sum(m["learning_rate"] for m in one_metrics)
  a, b = flat(one_state.params), flat(many_state.params)
  for name in a:
    assert np.mean(np.abs(a[name] - b[name])) < 2e-2 * rate, name


@pytest.mark.soak
def test_training_reports_routing_and_learns(path):
  program, state, metrics = run(small(path), steps=30)
  assert metrics[-1]["loss"] < 0.8 * metrics[0]["loss"]
  for step in metrics:
    assert step["dropped_share"] == 0.0
    assert 0.5 < step["load_entropy"] <= 1.0
    assert step["balance_loss"] > 0.99
  heldout = program.evaluate(program.params(state))
  assert 0.5 < heldout["load_entropy"] <= 1.0


@pytest.mark.soak
def test_scanned_experts_equal_unrolled_ones(path):
  tokens = np.arange(2 * LENGTH, dtype=np.int32).reshape(2, LENGTH)
  outputs = []
  for scan in (False, True):
    config = small(path, layers=2, scan_layers=scan)
    params = init_params(config.model)
    graph, _ = abstract_decoder(config.model, 257, MESH)

    @jax.jit
    def decode(params, graph=graph):
      counted = jnp.ones(tokens.shape, jnp.float32)
      return nnx.merge(graph, params).decode(tokens, counted)

    outputs.append(decode(params))
  a, b = map(flat, outputs)
  assert a.keys() == b.keys() and a["1/load"].shape == (2, 4)
  for name in a:
    np.testing.assert_allclose(a[name], b[name], rtol=1e-4, atol=1e-4)
