"""A program that sleeps instead of computing, to measure the exchange alone.

Its parameters shrink a little in each step, so updates are really encoded,
checked and merged.
"""

import time

import jax
import jax.numpy as jnp

from ddiloco.config import Config, learner_value

_TENSORS = 16
_Params = dict[str, jax.Array]


class _Loss:
  """A loss of 0 that is ready at a given time, like a device's result."""

  def __init__(self, ready_s: float):
    self._ready_s = ready_s

  def block_until_ready(self) -> _Loss:
    time.sleep(max(self._ready_s - time.monotonic(), 0.0))
    return self

  def __float__(self) -> float:
    return 0.0


class SleepingDevice:
  """Takes steps of a fixed time one after the other, as an accelerator does."""

  def __init__(self, step_s: float):
    """Takes the time of a step."""
    self._step_s = step_s
    self._end_s = 0.0  # of the last dispatched step

  def dispatch(self) -> _Loss:
    """Queues a step, and returns its loss."""
    self._end_s = max(time.monotonic(), self._end_s) + self._step_s
    return _Loss(self._end_s)


@jax.jit
def _shrink(params: _Params) -> _Params:
  return {name: 0.999 * tensor for name, tensor in params.items()}


class _Sleeper:
  """Its state is its parameters, and a batch is a number of tokens."""

  def __init__(self, config: Config, learner: int | None):
    self._device = SleepingDevice(float(config.options.get("step_s", 0.1)))
    self._size = int(config.options.get("params", 500_000)) // _TENSORS
    self.samples_per_step = 0
    if learner is not None:
      self.samples_per_step = learner_value(config.learners.batch_size, learner)

  def init(self) -> _Params:
    return {
      f"tensor_{i:02d}": jnp.linspace(-1.0, 1.0, self._size, dtype=jnp.float32)
      for i in range(_TENSORS)
    }

  def params(self, state: _Params) -> _Params:
    return state

  def with_params(self, state: _Params, params: _Params) -> _Params:
    return params

  def batch(self, first_sample: int, count: int) -> int:
    return count

  def tokens(self, batch: int) -> int:
    return batch

  def step(
    self, state: _Params, batch: int, clock: int
  ) -> tuple[_Params, dict[str, _Loss]]:
    return _shrink(state), {"loss": self._device.dispatch()}


def build(
  config: Config, learner: int | None, *, cache_dir: str | None = None
) -> _Sleeper:
  """A program of `options.params` parameters and steps of `options.step_s`."""
  return _Sleeper(config, learner)
