"""Makes a `Program` of parameters, a loss, batches and an optimizer."""

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np
import optax

from ddiloco.config import Config, learner_value

State = tuple[optax.Params, optax.OptState]


class UserModel:
  """What the user has passed, compiled once for all learners."""

  def __init__(
    self,
    params: optax.Params,
    loss: Callable[[Any, Any], Any],
    batches: Callable[[np.random.Generator, int], Any],
    optimizer: optax.GradientTransformation,
    heldout: object,
    device: Any,
  ) -> None:
    def step(state: State, batch: object) -> tuple[State, dict[str, jax.Array]]:
      value, grads = jax.value_and_grad(loss)(state[0], batch)
      updates, inner = optimizer.update(grads, state[1], state[0])
      return (optax.apply_updates(state[0], updates), inner), {"loss": value}

    def init() -> State:
      own = jax.device_put(params, device, may_alias=False)
      return own, jax.device_put(optimizer.init(own), device)

    self.init, self.step, self.batches = init, jax.jit(step), batches
    heldout = jax.device_put(heldout, device)
    self.evaluate = functools.partial(_evaluate, jax.jit(loss), heldout)


def _evaluate(
  loss: Callable[[Any, Any], Any], heldout: object, params: optax.Params
) -> dict[str, float]:
  return {"loss": float(loss(params, heldout))}


class _Program:
  """One learner's `Program`. An example counts as a token."""

  _imitates_loop = True  # The guard treats it as it treats a joined loop.

  def __init__(self, model: UserModel, config: Config, learner: int) -> None:
    self.init, self.evaluate, self._model = model.init, model.evaluate, model
    self.samples_per_step = learner_value(config.learners.batch_size, learner)
    self._seed = config.seed, learner

  def params(self, state: State) -> optax.Params:
    return state[0]

  def with_params(self, state: State, params: optax.Params) -> State:
    return params, state[1]

  def batch(self, first_sample: int, count: int) -> tuple[object, int]:
    rng = np.random.default_rng((*self._seed, first_sample))
    return self._model.batches(rng, count), count

  def tokens(self, batch: tuple[object, int]) -> int:
    return batch[1]

  def step(
    self, state: State, batch: tuple[object, int], clock: int
  ) -> tuple[State, dict[str, jax.Array]]:
    state, metrics = self._model.step(state, batch[0])
    return state, metrics


_models: dict[int, UserModel] = {}
_numbers = itertools.count()


@contextlib.contextmanager
def register(model: UserModel) -> Iterator[dict[str, object]]:
  """Yields the config keys with which `build` finds the model in this block."""
  _models[number := next(_numbers)] = model
  try:
    yield {"program": f"{__name__}:build", "options": {"model": number}}
  finally:
    del _models[number]


def build(
  config: Config, learner: int | None, *, cache_dir: str | None = None
) -> _Program:
  """Returns the program of a learner, or of another role."""
  return _Program(_models[config.options["model"]], config, learner or 0)
