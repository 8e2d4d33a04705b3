"""Gradient sizes from the states of optimizers."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.training.train_state import TrainState
from jax.sharding import AxisType, NamedSharding, PartitionSpec

from ddiloco.algo import fragments, importance
from ddiloco.engine.arrays import size_bytes
from ddiloco.engine.learner.moments import SizeMeter
from ddiloco.engine.learner.squares import find_squares
from tests.lm.tiny import count_compilations

SHAPES = {"bias": (6,), "block": {"bias": (6,), "value": (3, 4, 6)}}


def draw(seed):
  rng = np.random.default_rng(seed)
  return jax.tree.map(
    lambda shape: rng.normal(size=shape).astype(np.float32),
    SHAPES,
    is_leaf=lambda x: isinstance(x, tuple),
  )


PARAMS, GRADS = draw(0), draw(1)
LAYOUT = fragments.make_layout(PARAMS, 1)


def step(optimizer):
  """Returns the state after one step."""
  update = jax.jit(optimizer.update)
  return update(GRADS, optimizer.init(PARAMS), PARAMS)[1]


def list_sources(state, params=PARAMS):
  """Returns the path of the first array that has each tensor's squares."""
  paths = [path for path, _ in fragments.named_leaves(state)]
  found = find_squares(state, fragments.make_layout(params, 1).tensors)
  return [x and paths[x.leaves[0]] for x in found]


def expect(squares, layout=LAYOUT, p=0):
  pieces = fragments.take(layout.pieces(p), jax.tree.leaves(squares))
  return np.float32(size_bytes.join(list(map(importance.measure, pieces))))


ADAM = optax.adam(1.0)
LABELS = {"bias": "a", "block": "b"}


@pytest.mark.parametrize(
  "optimizer, field",
  [
    (optax.adamw(1.0, mu_dtype=jnp.bfloat16), "nu"),
    (optax.amsgrad(1.0), "nu"),
    (optax.lamb(1.0), "nu"),
    (optax.adabelief(1.0), "nu"),
    (optax.rmsprop(1.0, momentum=0.9), "nu"),
    (optax.rmsprop(1.0, centered=True), "nu"),
    (optax.adagrad(1.0), "sum_of_squares"),
    (optax.adadelta(1.0), "e_g"),
    (optax.adan(1.0), "n"),
    (optax.adafactor(1.0, momentum=0.9), "v"),
    (optax.lion(1.0), "mu"),
    (optax.contrib.prodigy(), "exp_avg_sq"),
    (optax.contrib.schedule_free_adamw(), "nu"),
    (optax.chain(optax.clip(1.0), ADAM, optax.ema(0.9)), "nu"),
    (optax.chain(optax.scale_by_lion(), ADAM), "nu"),
    (optax.MultiSteps(ADAM, 2), "nu"),
    (optax.apply_if_finite(ADAM, 2), "nu"),
    (optax.inject_hyperparams(optax.adam)(1.0), "nu"),
    (optax.multi_transform({"a": ADAM, "b": ADAM}, LABELS), "nu"),
  ],
)
def test_each_parameter_has_its_own_squares(optimizer, field):
  sources = list_sources(jax.eval_shape(optimizer.init, PARAMS))
  own = [f"/{path}".partition(f"/{field}/")[2] for path in sources]
  assert own == ["bias", "block/bias", "block/value"]


@pytest.mark.parametrize(
  "state",
  [
    optax.sgd(1.0, momentum=0.9),
    optax.sm3(1.0),
    optax.novograd(1.0),
    optax.contrib.sophia(1.0),
    optax.chain(ADAM, ADAM),
    None,
    PARAMS,
    {"nu": {"bias": "text", "block": 3}},
  ],
)
def test_other_states_give_nothing(state):
  if hasattr(state, "init"):
    state = jax.eval_shape(state.init, PARAMS)
  meter = SizeMeter(LAYOUT)
  assert not meter.list_programs(state)
  assert meter.measure(state, 0) is None


def test_muon_has_its_momentum_and_its_adam_half():
  params = {"w": jnp.ones((4, 6)), "b": jnp.ones(6)}
  bias, matrix = list_sources(optax.contrib.muon(1.0).init(params), params)
  assert bias.endswith("/nu/b") and matrix.endswith("/mu/w")


def test_parameters_are_not_taken_for_moments():
  params = {"nu": jnp.ones(3), "m": {"w": jnp.ones(2)}, "v": {"w": jnp.ones(2)}}
  params["w"] = jnp.ones(2)
  assert list_sources({"params": params}, params) == [None] * 4
  assert list_sources((params, ADAM.init(params)), params) == [
    f"1/0/nu/{x}" for x in ("m/w", "nu", "v/w", "w")
  ]


def test_two_optimizers_are_told_apart_by_their_names_or_not_at_all():
  own = {"w": jnp.ones(3)}
  params, state = {"actor": own, "critic": own}, ADAM.init(own)
  named = {"actor_opt": state, "critic_opt": state}
  assert list_sources(named, params) == [f"{x}/0/nu/w" for x in named]
  assert list_sources([state, state], params) == [None, None]


def test_flax_states_and_boxes():
  boxed = jax.tree.map(lambda x: nn.Partitioned(x, (None,) * x.ndim), PARAMS)
  state = TrainState.create(apply_fn=None, params={"params": boxed}, tx=ADAM)
  for params in (PARAMS, boxed, state.params):
    assert all("/nu/" in x for x in list_sources(state, params))
  model = nnx.Linear(2, 3, rngs=nnx.Rngs(0))
  optimizer = nnx.Optimizer(model, ADAM, wrt=nnx.Param)
  for state in (optimizer, optimizer.opt_state, nnx.state(optimizer)):
    bias, kernel = list_sources(state, nnx.state(model))
    assert "/nu/bias" in bias and "/nu/kernel" in kernel


@pytest.mark.parametrize(
  "optimizer, share",
  [
    (optax.adam(1.0, b2=0.75), 0.25),
    (optax.lion(1.0, b2=0.5), 0.25),
    (optax.adafactor(1.0, min_dim_size_to_factor=2), 1.0),
  ],
)
def test_the_sizes_are_the_sums_of_the_squared_gradients(optimizer, share):
  sizes = SizeMeter(LAYOUT).measure(step(optimizer), 0)
  squares = jax.tree.map(lambda x: share * x**2, GRADS)
  np.testing.assert_allclose(np.float32(sizes), expect(squares), rtol=0.01)


def test_a_frozen_parameter_is_unknown():
  parts = {"a": optax.set_to_zero(), "b": ADAM}
  state = step(optax.multi_transform(parts, LABELS))
  with jax.debug_nans():
    sizes = np.asarray(SizeMeter(LAYOUT).measure(state, 0))
  unknown = size_bytes.make_unknown(((6,),))
  assert sizes[: unknown.size].tobytes() == unknown.tobytes()
  assert (sizes[unknown.size :] > 0).all()


def test_a_state_that_cannot_be_read_gives_nothing_and_one_warning(caplog):
  state, meter = step(ADAM), SizeMeter(LAYOUT)
  state[0].nu["bias"].delete()
  assert meter.measure(state, 0) is None
  assert meter.measure(state, 0) is None
  assert caplog.text.count("carry no gradient sizes") == 1


def make_cut_layout(shape, axis):
  cuts = fragments.Cuts(axis, (3, shape[axis]), (0, 1))
  tensor = fragments.TensorSpec("w", shape, "float32")
  return fragments.Layout((tensor,), (cuts,), 2, "cut")


@pytest.mark.parametrize(
  "axis, kind, memory, dtype",
  [
    (0, AxisType.Auto, "device", jnp.float32),
    (1, AxisType.Auto, "device", jnp.bfloat16),
    (1, AxisType.Explicit, "device", jnp.float32),
    (1, AxisType.Auto, "pinned_host", jnp.float32),
  ],
)
def test_pieces_of_a_sharded_tensor(axis, kind, memory, dtype):
  values = np.random.default_rng(0).random((4, 8, 6)).astype(dtype)
  mesh = jax.make_mesh((2,), ("x",), (kind,))
  where = NamedSharding(mesh, PartitionSpec(None, "x"), memory_kind=memory)
  state = {"nu": {"w": jax.device_put(values, where)}}
  layout = make_cut_layout(values.shape, axis)
  meter = SizeMeter(layout)
  meter.compile(state)
  with count_compilations() as compiled:
    found = [meter.measure(state, p) for p in (0, 1)]
  assert not compiled
  for p, sizes in enumerate(found):
    assert sizes.is_fully_replicated
    expected = expect([values], layout, p)
    np.testing.assert_allclose(np.float32(sizes), expected, rtol=0.01)


@pytest.mark.parametrize("axis", [0, 1, 2])
def test_pieces_of_adafactors_factors(axis):
  factors = np.random.default_rng(0).random((2, 4, 6), np.float32)
  grads = {"w": np.einsum("ai,aj->aij", *factors)}
  optimizer = optax.adafactor(1.0, min_dim_size_to_factor=2)
  _, state = jax.jit(optimizer.update)(grads, optimizer.init(grads), grads)
  layout = make_cut_layout((4, 6, 6), axis)
  sizes = SizeMeter(layout).measure(state, 1)
  expected = expect([grads["w"] ** 2], layout, 1)
  np.testing.assert_allclose(np.float32(sizes), expected, rtol=0.01)


def test_a_state_with_a_replica_for_each_device():
  state = step(optax.adam(1.0, b2=0.0))
  stacked = jax.tree.map(lambda x: np.stack([x, x]), state)
  sizes = SizeMeter(LAYOUT).measure(stacked, 0)
  squares = jax.tree.map(np.square, GRADS)
  np.testing.assert_allclose(np.float32(sizes), expect(squares), rtol=0.01)


def test_the_meter_follows_a_state_that_changes_its_structure():
  meter, state = SizeMeter(LAYOUT), step(ADAM)
  assert meter.measure({"opt": None}, 0) is None
  first = meter.measure({"opt": state}, 0)
  np.testing.assert_array_equal(meter.measure({"new": [state]}, 0), first)
  assert meter.measure(PARAMS, 0) is None
