"""The program and the arrays of learners whose inner steps a user's loop makes.

The machine, the plane and the tape are every other learner's. Only the inner
step is not: `Step` hands the parameters to the loop, which gives them back a
step later. Life and loop run in threads of one process; see `join`.
"""

import dataclasses
import os
import pathlib
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.config import Config, ConfigError
from ddiloco.engine.compute import JaxCompute
from ddiloco.engine.learner_arrays import LearnerArrays
from ddiloco.engine.loading import Model, lay_out, make_codec
from ddiloco.protocol.learner_types import Step

_PARAMS = "initial.npz"  # in the program's cache
Tensors = dict[str, jax.Array]  # by their paths


class _Parameters:
  """The program of such a run: parameters, and no train step.

  The state is all there is to exchange: f32 arrays by their paths.
  """

  samples_per_step = 1

  def __init__(self, tensors: Tensors):
    self._tensors = tensors

  def init(self) -> Tensors:
    return self._tensors

  def params(self, state: Tensors) -> Tensors:
    return state

  def with_params(self, state: Tensors, params: Tensors) -> Tensors:
    return params

  def batch(self, first_sample: int, count: int) -> None:
    """The data are the loop's."""

  def tokens(self, batch: None) -> int:
    return 0  # known once the loop has made its step

  def step(self, state: Tensors, batch: None, clock: int) -> Any:
    raise ConfigError(_ELSEWHERE)


_ELSEWHERE = (
  "learners of this run make their steps in loops of their own (ddiloco.join), "
  "which this command does not have. Start the script that joins; "
  "ddiloco replay --decisions_only compares all but the arrays."
)


def build(
  config: Config, learner: int | None, *, cache_dir: str
) -> _Parameters:
  """The program of all roles but learners, from the file that `save` wrote."""
  if learner is not None:
    raise ConfigError(_ELSEWHERE)
  path = pathlib.Path(cache_dir) / _PARAMS
  try:
    with np.load(path, allow_pickle=False) as file:
      return _Parameters({name: jnp.asarray(file[name]) for name in file})
  except (OSError, ValueError) as error:
    raise ConfigError(
      f"{path} cannot be read ({error}). ddiloco.join writes it: start the "
      "script that joins this run on this machine first."
    ) from error


def save(tensors: Tensors, cache_dir: pathlib.Path) -> None:
  """Leaves the initial parameters for `build`."""
  cache_dir.mkdir(parents=True, exist_ok=True)
  path = cache_dir / f"{_PARAMS}.{os.getpid()}"
  with path.open("wb") as file:
    np.savez(file, **jax.device_get(tensors))
  path.replace(cache_dir / _PARAMS)


@dataclasses.dataclass(slots=True)
class Turn:
  """The inputs of a loop's step, and afterwards its results."""

  tensors: Tensors | None = None
  run_tokens: int = 0
  tokens: int = 0
  metrics: dict[str, Any] | None = None
  samples: int = 1


class _Arrays(LearnerArrays):
  """A learner's arrays, with the steps of a loop elsewhere."""

  turn: Turn

  def step(self, command: Step) -> Turn:
    """Readies the loop's turn."""
    self.turn.tensors, self.turn.run_tokens = self._state, command.run_tokens
    return self.turn

  def prefetch(self, first_sample: int) -> None:
    """The data are the loop's."""

  def finish(self, result: Turn) -> float:
    """Takes the step that the loop has made, once it is computed."""
    tensors = result.tensors
    # A step's results come together: the last new one stands for them all.
    new = (x for n, x in reversed(tensors.items()) if x is not self._state[n])
    last, self._state = next(new, None), tensors
    if not (last is None or last.is_ready()):  # a wait lets other threads in
      last.block_until_ready()
    return super().finish(result)

  def _leaves(self) -> list[jax.Array]:
    return [self._state[spec.path] for spec in self._layout.tensors]


class OwnCompute(JaxCompute):
  """The arrays of a process that brings its own parameters."""

  def __init__(self, config: Config, learner: int, tensors: Tensors):
    """Raises `ConfigError` where the parameters cannot be exchanged."""

    def load(config: Config, learner: int | None, cache_dir: str) -> Model:
      layout, codec = lay_out(config, tensors), make_codec(config)
      return Model(_Parameters(tensors), tensors, layout, codec, learner)

    super().__init__(config, "", learner, load=load)
    self.facts |= {"processes": 0}  # a replay has none for it
    self.turn = Turn()

  def learner_arrays(self, learner: int, state: Any) -> LearnerArrays:
    """The arrays of the only life in this process."""
    arrays = _Arrays(self._config, self._learner(learner), state)
    arrays.turn = self.turn
    return arrays

  def saver(self, learner: int) -> None:
    """Checkpoints are the loop's affair."""

  def let_go(self) -> None:
    """Frees the initial parameters, but for shardings and frozen ones."""
    tensors, layout = self.model.state, self.model.layout
    for spec, entry in zip(layout.tensors, layout.assignment, strict=True):
      if entry is not None:
        x = tensors[spec.path]
        tensors[spec.path] = jax.ShapeDtypeStruct(
          x.shape, x.dtype, sharding=x.sharding
        )
