"""Describes a learner's jitted programs, so that they can be compiled early."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.algo._kernels import by_shape


class Program(NamedTuple):
  """A jitted function of a learner, and abstract arguments for it."""

  name: str
  function: jax.stages.Wrapped
  args: tuple[Any, ...]

  @property
  def key(self) -> tuple[object, ...]:
    """Programs with equal keys share one compilation."""
    leaves, structure = jax.tree.flatten(self.args)
    # A NumPy scalar is traced, so its value does not matter.
    types = [x.dtype if isinstance(x, np.generic) else x for x in leaves]
    return self.function, structure, tuple(types)

  def divide(self) -> list["Program"]:
    """Returns the programs that a call really runs; see `by_shape`."""
    if not isinstance(self.function, by_shape.Divided):
      return [self]
    calls = self.function.list_calls(*self.args)
    return [Program(self.name, *call) for call in calls]

  def lower(self) -> jax.stages.Lowered:
    """Lowers the program without allocating an array."""
    return self.function.lower(*self.args)


@jax.jit
def copy_arrays(arrays: list[jax.Array]) -> list[jax.Array]:
  """Returns copies that survive the donation of the originals."""
  return [jnp.copy(x) for x in arrays]
