"""Views NumPy arrays as bytes. Nothing here needs JAX."""

import numpy as np


def as_bytes(values: np.ndarray) -> memoryview:
  """An array's bytes in row-major order; a view if they lie that way."""
  return np.ascontiguousarray(values).reshape(-1).view(np.uint8).data
