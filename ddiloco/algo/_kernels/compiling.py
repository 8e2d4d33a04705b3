"""Compiles a kernel before its arrays exist."""

from typing import Any

import jax

from ddiloco.algo._kernels import by_shape


def compile_ahead(kernel: Any, *arguments: object) -> Any:
  """Compiles a jitted function; returns the shapes of its results."""
  if isinstance(kernel, by_shape.Divided):
    calls = kernel.list_calls(*arguments)
    return by_shape.concatenate([compile_ahead(x, *own) for x, own in calls])
  lowered = kernel.lower(*arguments)
  lowered.compile()
  return jax.tree.map(
    lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), lowered.out_info
  )
