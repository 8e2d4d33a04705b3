"""A JAX loop's updates carry the sizes of its optimizer's moments."""

import contextlib
import functools
import time
import weakref
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import NamedSharding, PartitionSpec

import ddiloco
from ddiloco import maxtext
from ddiloco.algo.fragments import make_layout
from ddiloco.config import Config
from ddiloco.loop import gradient_sizes
from tests.loop import sent_sizes
from tests.loop.sent_sizes import SETTINGS, copy_by_path, has_sizes

ADAPTIVE = Config().with_keys("outer", name="adaptive")
ADAM = optax.adam(0.01, b2=0.5)


def draw(seed):
  rng = np.random.default_rng(seed)
  shapes = {"w": (16, 8), "b": (8,)}
  return {k: jnp.asarray(rng.normal(size=x), "f4") for k, x in shapes.items()}


@functools.partial(jax.jit, donate_argnums=(0, 1))
def train_step(params, opt_state, grads):
  updates, opt_state = ADAM.update(grads, opt_state)
  return optax.apply_updates(params, updates), opt_state


def make_sizes(params):
  layout = make_layout(params, 2, "balanced_sub_tensor")
  return layout, gradient_sizes.GradientSizes(ADAPTIVE, layout, False)


def check_state(params, opt_state, squares):
  layout, sizes = make_sizes(params)
  with sizes.lend(opt_state):
    for p in range(2):
      assert has_sizes(layout, p, sizes.measure(p, ()), copy_by_path(squares))


@pytest.mark.live
@pytest.mark.slow
def test_a_loop_that_donates_its_state_sends_its_sizes(
  tmp_path, monkeypatch, caplog
):
  updates, history = sent_sizes.Updates(monkeypatch), []
  with ddiloco.join(tmp_path, draw(0), learner=0, **SETTINGS) as island:
    params = island.params
    opt_state = ADAM.init(params)
    with pytest.raises(TypeError, match="opt_state is of the type"):
      island.step(params, 1, opt_state=ADAM)
    while island.round < 16:
      time.sleep(0.02)
      params, opt_state = train_step(params, opt_state, draw(len(history)))
      history.append(copy_by_path(jax.tree.map(jnp.copy, opt_state[0].nu)))
      params = island.step(params, 1, opt_state=opt_state)
    moment = weakref.ref(opt_state[0].nu["w"])
    del opt_state
    assert moment() is None
  updates.check(history)
  assert "cannot be read" not in caplog.text


def test_an_nnx_optimizer_and_its_state_give_sizes():
  model = nnx.Linear(16, 8, rngs=nnx.Rngs(0))
  optimizer = nnx.Optimizer(model, optax.adam(0.01, b2=0.0), wrt=nnx.Param)
  params = nnx.state(model, nnx.Param)
  grads = jax.tree.map(lambda x: x + 1, params)
  optimizer.update(model, grads)
  for opt_state in (optimizer, optimizer.opt_state, nnx.state(optimizer)):
    check_state(params, opt_state, jax.tree.map(jnp.square, grads))


def test_maxtext_hands_in_its_optimizers_moments():
  model = nnx.Linear(16, 8, rngs=nnx.Rngs(0))
  adamw = optax.adamw(lambda _: 0.1, b2=0.0)
  optimizer = nnx.Optimizer(model, adamw, wrt=nnx.Param)
  squares = jax.tree.map(jnp.square, nnx.state(model))
  optimizer.update(model, nnx.state(model))
  state = {"model": nnx.state(model), "optimizer": nnx.state(optimizer)}
  island = mock.Mock(round=0, over="", _role=mock.Mock(interval_steps=24))
  island.params = island.step.return_value = state["model"]
  config = mock.Mock(global_batch_size_to_train_on=1, max_target_length=1)
  config.configure_mock(**dict.fromkeys(maxtext._REFUSED, False))
  iterate = maxtext._JoinedIteration(
    lambda *_: {"scalar": {}},
    lambda *_, **__: contextlib.nullcontext(island),
    contextlib.ExitStack(),
  )
  host = {"step": 0, "metric_logger_instance": mock.Mock()}
  iterate({"state": state}, host, {"config": config, "steps": 1000})
  call = island.step.call_args
  check_state(call.args[0], call.kwargs["opt_state"], squares)


def test_a_sharded_state_gives_sizes():
  mesh = jax.make_mesh((2,), ("x",), devices=jax.devices()[:2])
  squares = jax.tree.map(jnp.square, draw(1))
  sharded = jax.device_put(squares, NamedSharding(mesh, PartitionSpec("x")))
  check_state(draw(0), {"nu": sharded}, squares)


SGD = optax.sgd(0.1, 0.9)


def split(for_w, for_b):
  return optax.partition({"w": for_w, "b": for_b}, {"w": "w", "b": "b"})


@pytest.mark.parametrize(
  "optimizer",
  [
    optax.sgd(0.1),
    SGD,
    optax.MultiSteps(SGD, 2),
    optax.chain(optax.add_noise(0.1, 0.5, 0), SGD, optax.ema(0.9)),
  ],
)
def test_sgd_gives_nothing_and_gets_no_warning(optimizer, caplog):
  opt_state = optimizer.init(draw(0))
  gradient_sizes.check_state(opt_state, draw(0))
  _, sizes = make_sizes(draw(0))
  with sizes.lend(opt_state):
    assert sizes.measure(0, ()) is None
  assert not caplog.messages


def test_the_state_of_another_model_gets_one_warning(caplog):
  _, sizes = make_sizes(draw(0))
  for _ in range(2):
    with sizes.lend(ADAM.init({"other": jnp.ones((3, 3))})):
      assert sizes.measure(0, ()) is None
  (message,) = caplog.messages
  assert "no moments with the paths and shapes of params" in message


@pytest.mark.parametrize(
  "optimizer, named",
  [
    (optax.flatten(ADAM), "'b', 'w'"),
    (split(optax.sm3(0.1), ADAM), "'w'"),
    (split(ADAM, optax.novograd(0.1)), "'b'"),
    (split(ADAM, SGD), None),
    (split(ADAM, optax.set_to_zero()), None),
    (optax.contrib.muon(0.1), None),
  ],
)
def test_each_tensor_with_unknown_moments_is_named(optimizer, named, caplog):
  _, sizes = make_sizes(draw(0))
  with sizes.lend(optimizer.init(draw(0))):
    warned = [f"for {named}. " in x for x in caplog.messages]
  assert warned == ([True] if named else [])


def test_a_wrong_argument_is_named():
  params, donated = draw(0), ADAM.init(draw(0))
  train_step(draw(0), donated, draw(1))
  for wrong, error, words in [
    (ADAM, TypeError, "of the type GradientTransformation"),
    (jnp.ones(()), TypeError, "of the type ArrayImpl"),
    (params, ValueError, "the structure of params"),
    (donated, ValueError, "were donated"),
  ]:
    with pytest.raises(error, match=f"{words}.* state.opt_state"):
      gradient_sizes.check_state(wrong, params)
