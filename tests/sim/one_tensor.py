"""A program with one tensor that may go wrong, and codecs that fail for it.

The loss does not depend on that tensor, so its fault spreads to no other.
"""

import jax.numpy as jnp
import numpy as np

from tests.sim.program import Evaluated

SHAPE = (5,)  # No other tensor has it.


class WithTable(Evaluated):
  """In learner 0, steps `first` to `last` set the tensor "table" to `value`."""

  def __init__(self, config, learner):
    super().__init__(config, learner)
    options = config.options
    self._initial = float(options.get("initial", 0))
    self._value = float(options.get("value", 0))
    self._first = options.get("first", 0) if learner == 0 else 0
    self._last = options.get("last", np.inf)

  def init(self):
    return super().init(), jnp.full(SHAPE, self._initial, jnp.float32)

  def params(self, state):
    return {**state[0][0], "table": state[1]}

  def with_params(self, state, params):
    others = {name: x for name, x in params.items() if name != "table"}
    return (others, state[0][1]), params["table"]

  def step(self, state, batch, clock):
    inner, metrics = super().step(state[0], batch, clock)
    table = state[1]
    if self._first and self._first <= self._steps <= self._last:
      table = jnp.full_like(table, self._value)
    return (inner, table), metrics

  def evaluate(self, params):
    return super().evaluate({k: x for k, x in params.items() if k != "table"})


def build(config, learner, *, cache_dir):
  del cache_dir
  return WithTable(config, learner)


class Half:
  """Sends float16, which overflows above 65,504."""

  def encode(self, x, key):
    return x.astype(jnp.float16)

  def decode(self, payload, shape):
    return payload.astype(jnp.float32)


def half(config):
  return Half()
