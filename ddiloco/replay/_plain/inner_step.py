"""Gives a `Program` the form of the plain file's inner step."""

import copy
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.algo.fragments import named_leaves
from ddiloco.engine._learner.token_count import make_count
from ddiloco.engine.ports import Program

Tensors = dict[str, Any]  # by path; floating-point ones are NumPy arrays


class ProgramStep:
  """Steps on parameters and an optimizer's state that are dicts of arrays.

  The state has every leaf of the program's state that is not a parameter.
  """

  def __init__(self, program: Program) -> None:
    self.program, first = program, program.init()
    params = program.params(first)
    self._params_like, self._like = params, first
    marked = program.with_params(first, jax.tree.map(jnp.copy, params))
    own = set(map(id, jax.tree.leaves(program.params(marked))))
    self._params_paths = {k for k, x in named_leaves(marked) if id(x) in own}
    self.first_params, self.first_state = self._split(first)

  def make_batch(self, first: int, count: int, clock: int) -> tuple[Any, int]:
    """Returns the `batch` of a call, and its tokens."""
    batch = self.program.batch(first, count)
    return (batch, make_count(clock)), self.program.tokens(batch)

  def __call__(
    self, params: Tensors, state: Tensors, batch: tuple[Any, int]
  ) -> tuple[Tensors, Tensors]:
    """Takes an inner step."""
    whole = self.program.with_params(
      _fill(self._like, state), _fill(self._params_like, params)
    )
    return self._split(self.program.step(whole, *batch)[0])

  def evaluate(self, params: Tensors) -> Mapping[str, Any]:
    """Returns the program's held-out metrics, if it has any."""
    evaluate = getattr(self.program, "evaluate", None)
    return evaluate(_fill(self._params_like, params)) if evaluate else {}

  def _split(self, whole: object) -> tuple[Tensors, Tensors]:
    params = named_leaves(self.program.params(whole))
    others = (x for x in named_leaves(whole) if x[0] not in self._params_paths)
    return {k: _to_host(x) for k, x in params}, {
      k: _to_host(x) for k, x in others
    }


def _to_host(leaf: object) -> object:
  is_float = isinstance(leaf, jax.Array) and jnp.issubdtype(
    leaf.dtype, np.floating
  )
  return np.array(leaf) if is_float else leaf


def _fill(like: object, tensors: Tensors) -> Any:
  """Returns copies in the tree `like`, because a step may donate them."""
  leaves = []
  for path, old in named_leaves(like):
    new = tensors.get(path, old)
    if isinstance(old, jax.Array):
      if isinstance(new, np.ndarray | np.generic):
        new = np.array(new, old.dtype)
      where = old.sharding if old.committed else None
      leaves.append(jax.device_put(new, where, may_alias=False))
    else:
      leaves.append(copy.copy(new))
  return jax.tree.unflatten(jax.tree.structure(like), leaves)
