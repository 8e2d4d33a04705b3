"""Trains a workload, as a `Program` of the engine or in a joined loop."""

import functools
import statistics
from collections.abc import Sequence
from typing import NamedTuple

import jax
import numpy as np
import optax
from jax.flatten_util import ravel_pytree

from ddiloco.config import Config
from experiments.studies._workloads import draws, perceptrons, solvers, tasks
from experiments.studies._workloads.tasks import Batch, Params

# Each optimizer at a learning rate of 1, and its peak learning rate.
_OPTIMIZERS = {
  "adamw": (optax.adamw(1.0, weight_decay=0.01), 3e-3),
  "sgd": (optax.sgd(1.0, momentum=0.9), 2e-2),
  "lion": (optax.lion(1.0, weight_decay=0.1), 1e-3),
  "adagrad": (optax.adagrad(1.0, initial_accumulator_value=1e-3), 3e-2),
  "accumulating": (optax.MultiSteps(optax.adamw(1.0), 4), 6e-3),
}
_HELD_OUT_EXAMPLES = 4096  # for each learner
_held_out_loss = jax.jit(tasks.compute_held_out_loss, static_argnums=0)


class State(NamedTuple):
  """A learner's training state."""

  params: Params
  optimizer: optax.OptState  # The engine reads the gradients' sizes here.
  steps: jax.Array  # The schedule reads this, as those of optax do.


def build(
  config: Config, learner: int | None, *, cache_dir: str = ""
) -> Program | solvers.Solver:
  """Returns the program of the workload in `config.options`."""
  workload = draws.Workload(**config.options)
  kind = solvers.Solver if workload.model in draws.SOLVERS else Program
  return kind(workload, config.seed, learner or 0)


class Program:
  """One learner of a workload."""

  def __init__(self, workload: draws.Workload, seed: int, learner: int) -> None:
    self._workload, self._seed, self._learner = workload, seed, learner
    self.samples_per_step = workload.batch
    self._imitates_loop = workload.as_loop

  def init(self) -> State:
    """Returns the initial state."""
    params = tasks.initialize(self._workload.model, self._seed)
    optimizer, _ = _OPTIMIZERS[self._workload.optimizer]
    state = optimizer.init(params)
    return State(params, state, jax.device_put(np.int32(0)))

  def params(self, state: State) -> Params:
    """Returns the parameters."""
    return state.params

  def with_params(self, state: State, params: Params) -> State:
    """Returns the state with other parameters."""
    return state._replace(params=params)

  def batch(self, first_sample: int, count: int) -> range:
    """Returns the samples' numbers, because their domain follows the clock."""
    return range(first_sample, first_sample + count)

  def tokens(self, batch: range) -> int:
    """Returns the number of examples."""
    return len(batch)

  def step(
    self, state: State, batch: range, clock: int
  ) -> tuple[State, dict[str, jax.typing.ArrayLike]]:
    """Takes a step in round `clock`, and returns what the workload reports."""
    return self.train(state, [self.draw(batch, clock, int(state.steps))])

  def draw(self, batch: range, clock: int, step: int) -> Batch:
    """Returns the examples with these numbers."""
    workload, m = self._workload, self._learner
    rng = np.random.default_rng((self._seed, m, batch.start))
    domain = workload.choose_domain(m, clock)
    is_easy = workload.course == "nears zero"  # The held-out data is not.
    inputs, targets = tasks.draw_examples(
      workload.model, domain, rng, len(batch), easy=is_easy
    )
    if domain and workload.drift_rounds:
      old = tasks.draw_examples(workload.model, 0, rng, len(batch))
      new = round(workload.compute_drift(clock) * len(batch))
      inputs[new:], targets[new:] = (x[new:] for x in old)
    wrong = round(workload.compute_hardness(m, step) * len(batch))
    targets[:wrong] = np.roll(targets[:wrong], 1)
    return Batch(inputs, targets, m)

  def train(
    self, state: State, batches: Sequence[Batch]
  ) -> tuple[State, dict[str, jax.typing.ArrayLike]]:
    """Takes one step on the batches' mean gradient; reports the first loss."""
    workload, step = self._workload, int(state.steps)
    if workload.model == draws.SELF_INITIALIZING and not step:
      params = perceptrons.normalize(state.params, batches[0].inputs)
      state = state._replace(params=params)
    rate = _OPTIMIZERS[workload.optimizer][1] * workload.compute_rate(step)
    if workload.optimizer == "sgd":  # A tiny batch would diverge otherwise.
      rate *= (workload.batch / draws.BATCH) ** 0.5
    (loss, gradient), *others = (
      _differentiate(workload.model, state.params, x, workload.is_frozen(step))
      for x in batches
    )
    if others:
      gradient = np.mean([gradient, *(x for _, x in others)], axis=0)
    factor = workload.compute_hidden_factor(self._learner, step)
    state = _update(workload.optimizer, state, gradient, rate * factor)
    match workload.reports:
      case "loss":
        return state, {"loss": loss}
      case "loss and rate":
        return state, {"loss": loss, "learning_rate": np.float32(rate)}
      case "negative loss":  # That of text falls through zero.
        return state, {"loss": loss - 3}
    return state, {}

  def evaluate(self, params: Params) -> dict[str, float]:
    """Returns the mean held-out loss on the data that is read at the end."""
    workload, rng, losses = self._workload, np.random.default_rng(0), []
    for m in workload.list_remaining():
      domain = workload.choose_domain(m, workload.rounds)
      examples = tasks.draw_examples(
        workload.model, domain, rng, _HELD_OUT_EXAMPLES, held_out=True
      )
      losses.append(_held_out_loss(workload.model, params, Batch(*examples, m)))
    return {"loss": statistics.fmean(map(float, losses))}


# A step is two programs, so that a model is compiled once for all optimizers.
@functools.partial(jax.jit, static_argnums=0)
def _differentiate(
  model: str, params: Params, batch: Batch, is_frozen: bool
) -> tuple[jax.Array, jax.Array]:
  differentiate = jax.value_and_grad(tasks.compute_loss, argnums=1)
  loss, gradients = differentiate(model, params, batch)
  for name in gradients:
    if name != "head":
      gradients[name] = jax.numpy.where(is_frozen, 0.0, gradients[name])
  return loss, ravel_pytree(gradients)[0]


@functools.partial(jax.jit, static_argnums=0)
def _update(name: str, state: State, gradient: jax.Array, rate: float) -> State:
  optimizer, _ = _OPTIMIZERS[name]
  gradients = ravel_pytree(state.params)[1](gradient)
  change, moments = optimizer.update(gradients, state.optimizer, state.params)
  params = jax.tree.map(lambda x, y: x + rate * y, state.params, change)
  return State(params, moments, state.steps + 1)
