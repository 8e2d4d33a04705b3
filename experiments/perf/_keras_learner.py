"""The `fit` of a Keras model with the JAX backend, for `accelerator`."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import keras
import numpy as np

from ddiloco.keras import Callback
from ddiloco.lm import program
from experiments.perf import _jax_learners
from experiments.perf._meter import Job, Meter, Shape


class _Model(keras.Model):
  """Has the built-in decoder's parameters as its weights."""

  def __init__(self, shape: Shape, sleeps: bool) -> None:
    super().__init__()
    self._sleeps = sleeps
    model = program.build(_jax_learners.make_config(shape), None)
    leaves, tree = jax.tree.flatten(model.init().params)
    self._decode = lambda values, x: model.logits(
      jax.tree.unflatten(tree, values), x
    )
    for i, leaf in enumerate(leaves):
      self.add_weight(leaf.shape, "zeros", name=f"w{i}").assign(np.array(leaf))
    self.built = True

  def call(self, tokens: jax.Array) -> jax.Array:
    """Returns the loss of each sequence."""
    values = [x.value for x in self.weights]
    if self._sleeps:  # This gives every tensor a gradient at little cost.
      sums = jnp.stack([x.sum() for x in values])
      return jnp.full(len(tokens), 1 + 1e-5 * sums.mean())
    logits = self._decode(values, tokens[:, :-1]).astype(jnp.float32)
    chosen = jnp.take_along_axis(logits, tokens[:, 1:, None], -1)[..., 0]
    return (jax.nn.logsumexp(logits, -1) - chosen).mean(-1)


@functools.cache
def _get_model(shape: Shape, sleeps: bool) -> _Model:
  model = _Model(shape, sleeps)
  model.compile(keras.optimizers.Adam(1e-4), lambda _, losses: losses)
  return model


def fit(job: Job, meter: Meter) -> None:
  """Trains with Adam, and with the callback."""
  model = _get_model(job.shape, bool(job.step_s))
  joining = Callback(job.run, **_jax_learners.JOIN_OPTIONS)
  losses: list[Any] = []

  class Fill(keras.callbacks.Callback):
    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
      losses[:] = jax.tree.leaves(logs)
      meter.fill_step()

  class Count(keras.callbacks.Callback):
    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
      wait = functools.partial(jax.block_until_ready, losses)
      _jax_learners.count_callback_step(job, meter, wait, joining)

  rows = _jax_learners.draw_tokens(job.shape).reshape(-1, job.shape.length + 1)
  tokens = np.tile(rows, (_jax_learners.REPEATS, 1))
  model.fit(
    tokens,
    np.zeros(len(tokens), np.float32),
    job.shape.rows,
    _jax_learners.EPOCHS,
    verbose=0,
    callbacks=[Fill(), *([joining] if job.learners else []), Count()],
  )
