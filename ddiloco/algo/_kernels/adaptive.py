"""The adaptive outer step, which needs no length and no number of learners.

Averaging removes noise from the updates, and a step with less noise can be
longer. So a tensor gets momentum only as far as its updates differ. For its
t-th merge of several updates u with weights w, their mean g and the momentum
buffer b:

  noise    = 1 - max(|g|^2 / sum(w |u|^2), sum(w^2))
  trust   <- clip(trust + 3 cos(g, b), 0, 1)
  work     = min(steps / steps of the merge before, 1)
  mu       = work * trust * min(noise, 1 - 1 / sqrt(t), outer.momentum)
  share    = min(work * (1 - 1 / t), 1 / 2)
  g       <- g + share * (spectral(g) - g)           with outer.spectral
  b       <- mu b + g,   step = g + mu b

`noise` is 0 for equal updates, and 1 - 1 / M for M orthogonal ones. It also
keeps the step stable. Outer momentum on top of a slow inner momentum can make
the model oscillate, but all learners then move together, and mu falls. `trust`
falls when the learners undo earlier steps, as they do on a plateau. `work`
keeps the few steps at the end of a run from getting a whole interval's push.

A round with one update applies it as it is, and leaves all state unchanged. So
one learner trains as it would alone, and a late peer does not clear b.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ddiloco.algo.coders import Array

_TRUST_RATE = 3.0
_SPECTRAL_SHARE_MAX = 0.5


class State(NamedTuple):
  """What a fragment keeps beside its momentum buffers."""

  merges: np.ndarray  # i32[], those of several updates
  steps: np.ndarray  # f32[], the most in an update of the last such merge
  trust: np.ndarray  # f32[tensors]


class Updates(NamedTuple):
  """Figures of a round's updates."""

  norms: np.ndarray  # f64[updates, tensors]
  weights: Sequence[float]  # Their sum is 1.
  steps: float  # the most inner steps in any of them


class Coefficients(NamedTuple):
  """The settings of one round's step."""

  momenta: np.ndarray  # f32[tensors]
  spectral_share: np.float32
  has_peers: np.bool_

  def select(self, tensors: Sequence[int]) -> "Coefficients":
    """Returns those of some tensors."""
    return self._replace(momenta=self.momenta[list(tensors)])


def init_state(tensors: int) -> State:
  """Returns the state of a fragment before its first merge."""
  trust = np.zeros(tensors, np.float32)
  return State(np.zeros((), np.int32), np.ones((), np.float32), trust)


def make_plain_coefficients(tensors: int) -> Coefficients:
  """Returns the coefficients that apply an update as it is."""
  return Coefficients(np.zeros(tensors, np.float32), np.float32(0), np.False_)


def choose_coefficients(
  state: State,
  optimizer_state: optax.OptState,
  means: Sequence[Array],
  updates: Updates,
  momentum_max: float,
) -> tuple[Coefficients, State]:
  """Returns a round's coefficients, and the next state.

  Args:
    state: The fragment's state.
    optimizer_state: That of an optimizer that contains `add_momentum`.
    means: The weighted mean of the updates, for each tensor.
    updates: What is known about each of them.
    momentum_max: The limit of the momentum.
  """
  norms, weights, steps = updates
  if len(weights) == 1:
    return make_plain_coefficients(len(means)), state
  merges = int(state.merges) + 1
  noise_max = 1 - math.fsum(w * w for w in weights)
  limit = max(min(noise_max, 1 - 1 / math.sqrt(merges), momentum_max), 0)
  buffers = optax.tree_utils.tree_get(optimizer_state, "trace")
  squares = _multiply(means, means)
  lengths = np.sqrt(squares * _multiply(buffers, buffers))
  cosines = _divide(_multiply(means, buffers), lengths)
  trust = np.clip(state.trust + _TRUST_RATE * cosines, 0, 1)
  total = np.einsum("m,mt->t", weights, np.square(norms))
  work = min(steps / float(state.steps), 1)
  momenta = work * trust * np.clip(_divide(total - squares, total), 0, limit)
  share = np.float32(min(work * (1 - 1 / merges), _SPECTRAL_SHARE_MAX))
  counts = np.array(merges, np.int32), np.array(steps, np.float32)
  return (
    Coefficients(momenta.astype(np.float32), share, np.True_),
    State(*counts, trust.astype(np.float32)),
  )


def add_momentum() -> optax.GradientTransformationExtraArgs:
  """Returns Nesterov momentum whose `update` takes a round's `coefficients`."""

  def update(
    updates: tuple[jax.Array, ...],
    state: optax.TraceState,
    params: object = None,
    *,
    coefficients: Coefficients | None = None,
    **extra: object,
  ) -> tuple[tuple[jax.Array, ...], optax.TraceState]:
    if coefficients is None:
      return updates, state
    steps, buffers = [], []
    tensors = zip(updates, state.trace, coefficients.momenta, strict=True)
    for gradient, old, momentum in tensors:
      new = momentum * old + gradient
      steps.append(gradient + momentum * new)
      buffers.append(jnp.where(coefficients.has_peers, new, old))
    return tuple(steps), optax.TraceState(tuple(buffers))

  return optax.GradientTransformationExtraArgs(optax.trace(0).init, update)


def _multiply(left: Sequence[Array], right: Sequence[Array]) -> np.ndarray:
  """Returns the tensors' inner products. BLAS's bits depend on its threads."""
  return np.array(
    [
      np.einsum("i,i", np.ravel(x), np.ravel(y), dtype=np.float64)
      for x, y in zip(left, right, strict=True)
    ]
  )


def _divide(values: np.ndarray, divisors: np.ndarray) -> np.ndarray:
  """Returns the quotients, with 0 for a tensor that has not moved."""
  return values / np.where(divisors > 0, divisors, np.inf)
