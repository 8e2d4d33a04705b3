"""Gives the last learner of a run the fault that `faults` has drawn."""

import dataclasses
from typing import Any

import jax
import numpy as np

from ddiloco.config import Config
from ddiloco.lm import program as built_in
from experiments.studies._workloads import faults, solvers
from experiments.studies._workloads import program as small

Program = built_in.LanguageModel | small.Program | solvers.Solver


def build(config: Config, learner: int | None, *, cache_dir: str) -> Program:
  """Returns the program of the case in `config.options`."""
  options = dict(config.options)
  fault = faults.Fault(**options.pop("fault"))
  is_built_in = options["model"] == faults.BUILT_IN
  program: Program = (built_in if is_built_in else small).build(
    dataclasses.replace(config, options=options), learner, cache_dir=cache_dir
  )
  vars(program)["_imitates_loop"] = options["as_loop"]
  if learner == config.learners.count - 1:
    vars(program)["step"] = _FaultyStep(program, fault, config.seed)
  return program


class _FaultyStep:
  """Stands in for a program's method `step`. Its states are named tuples."""

  def __init__(self, program: Program, fault: faults.Fault, seed: int) -> None:
    self._program, self._step, self._fault = program, program.step, fault
    self._rng = np.random.default_rng(seed)
    self._damage = 0.0  # the strength that has reached the optimizer state

  def __call__(self, state: Any, batch: Any, clock: int) -> tuple[Any, Any]:
    kind, size = self._fault.kind, self._fault.size
    if not (strength := self._fault.compute_strength(clock)):
      return self._step(state, batch, clock)
    if kind == "state":
      return self._step(self._damage_state(state, strength), batch, clock)
    before = jax.tree.map(np.array, state.params)  # The step donates them.
    state, metrics = self._step(state, batch, clock)
    factor = {"direction": -size, "factor": size, "diverges": size}.get(kind, 1)

    def spoil(old: np.ndarray, new: jax.Array) -> jax.Array:
      step = (1 + strength * (factor - 1)) * (np.asarray(new) - old)
      if kind == "not finite":
        step.flat[0] = np.nan
      if kind in ("noise", "huge"):
        step += strength * size * self._rng.standard_normal(old.shape, "f")
      return jax.device_put(old + step, new.sharding if new.committed else None)

    params = jax.tree.map(spoil, before, state.params)
    return self._program.with_params(state, params), metrics

  def _damage_state(self, state: Any, strength: float) -> Any:
    deviation = self._fault.size * (strength - self._damage) ** 0.5
    self._damage = strength

    def spoil(x: jax.Array) -> jax.Array:
      if not (deviation and x.ndim and np.issubdtype(x.dtype, np.floating)):
        return x
      factors = np.exp(deviation * self._rng.standard_normal(x.shape, "f"))
      return jax.device_put(x * factors, x.sharding if x.committed else None)

    params, optimizer, *others = state
    return type(state)(params, jax.tree.map(spoil, optimizer), *others)
