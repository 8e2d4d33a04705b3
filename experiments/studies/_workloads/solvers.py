"""Workloads whose step solves a problem, instead of following a gradient.

  k-means  Lloyd's algorithm, on points with coordinates in the hundreds. Each
           domain moves some of the clusters.
  factors  Alternating least squares, on a noisy matrix of rank 4. Each domain
           changes some of its rows.

A learner reads all of its data in every step. So its first steps are jumps,
and its later ones are almost zero until its data changes.
"""

import functools
import statistics

import jax
import jax.numpy as jnp
import numpy as np

from experiments.studies._workloads import draws

Params = dict[str, jax.Array]

_TENSORS, _ROWS, _RANK = 4, 32, 4
_POINTS, _SPREAD = 512, 100.0
_RIDGE = 1e-3
_SOLVING_STEPS = 50
_HELD_OUT = 99  # stands for a learner


@functools.cache
def _read(model: str, domain: int, learner: int) -> np.ndarray:
  """Returns a learner's points, or its matrix."""
  rows, columns = np.random.default_rng(0).normal(size=(2, _ROWS, _RANK))
  if domain:
    rows[: _ROWS // 4] += np.random.default_rng(domain).normal(size=_RANK)
  rng = np.random.default_rng((domain, learner))
  if model == "k-means":
    return _SPREAD * rng.normal(rows[rng.integers(_ROWS, size=_POINTS)], 0.2)
  return rng.normal(rows @ columns.T, 0.2)


def _solve(
  model: str, values: np.ndarray, data: np.ndarray
) -> tuple[np.ndarray, float]:
  """Returns the values after one iteration, and the loss before it."""
  if model == "k-means":
    distances = np.square(data[:, None] - values[None]).sum(axis=-1)
    members = distances.argmin(axis=1)[:, None] == np.arange(len(values))
    counts = members.sum(axis=0)[:, None]
    means = np.where(counts, members.T @ data / np.maximum(counts, 1), values)
    return means, float(distances.min(axis=1).mean())
  rows, columns = np.split(values, 2)
  loss = float(np.square(rows @ columns.T - data).mean())
  rows = _regress(columns, data)
  return np.concatenate([rows, _regress(rows, data.T)]), loss


def _regress(factor: np.ndarray, data: np.ndarray) -> np.ndarray:
  gram = factor.T @ factor + _RIDGE * np.eye(_RANK)
  return np.linalg.solve(gram, factor.T @ data.T).T


def _split(values: np.ndarray) -> Params:
  parts = np.split(values.astype("f"), _TENSORS)
  return {f"part{i}": jnp.asarray(x) for i, x in enumerate(parts)}


def _join(params: Params) -> np.ndarray:
  return np.concatenate([params[name] for name in sorted(params)], dtype="d")


class Solver:
  """One learner of such a workload. Its state is only its parameters."""

  def __init__(self, workload: draws.Workload, seed: int, learner: int) -> None:
    self._workload, self._seed, self._learner = workload, seed, learner
    self.samples_per_step = workload.batch
    self._imitates_loop = workload.as_loop

  def init(self) -> Params:
    """Returns random values, or the solution for the first domain."""
    model, rng = self._workload.model, np.random.default_rng(self._seed)
    values = rng.normal(size=(2 * _ROWS, _RANK))
    if model == "k-means":
      values = _SPREAD * values[:_ROWS]
    for _ in range(_SOLVING_STEPS * self._workload.starts_solved):
      values, _ = _solve(model, values, _read(model, 0, 0))
    return _split(values)

  def params(self, state: Params) -> Params:
    """Returns the parameters."""
    return state

  def with_params(self, state: Params, params: Params) -> Params:
    """Returns the state with other parameters."""
    return params

  def batch(self, first_sample: int, count: int) -> int:
    """Returns only the size, because every step reads the same data."""
    return count

  def tokens(self, batch: int) -> int:
    """Returns the number of examples."""
    return batch

  def step(
    self, state: Params, batch: int, clock: int
  ) -> tuple[Params, dict[str, jax.typing.ArrayLike]]:
    """Takes one iteration. Learners that start solved share their sample."""
    workload, m = self._workload, self._learner
    domain = workload.choose_domain(m, clock)
    data = _read(workload.model, domain, 0 if workload.starts_solved else m)
    values, loss = _solve(workload.model, _join(state), data)
    is_silent = workload.reports == "nothing"
    return _split(values), {} if is_silent else {"loss": np.float32(loss)}

  def evaluate(self, params: Params) -> dict[str, float]:
    """Returns the mean held-out loss on the data that is read at the end."""
    workload, losses = self._workload, []
    for m in workload.list_remaining():
      domain = workload.choose_domain(m, workload.rounds)
      data = _read(workload.model, domain, _HELD_OUT)
      losses.append(_solve(workload.model, _join(params), data)[1])
    return {"loss": statistics.fmean(losses)}
