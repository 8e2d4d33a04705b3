"""Compiles a kernel before its arrays exist."""

from typing import Any

import jax


def compile_ahead(kernel: Any, *arguments: object) -> Any:
  """Compiles a jitted function; returns the shapes of its results."""
  lowered = kernel.lower(*arguments)
  lowered.compile()
  return jax.tree.map(
    lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), lowered.out_info
  )
