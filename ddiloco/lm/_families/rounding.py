"""Rounds exported weights to 16 bits without losing small changes.

A released model's weights lie on the grid of its 16-bit type, and fine-tuning
moves most of them by less than half a step. Rounding to the nearest value would
put them back. Stochastic rounding keeps each change in expectation.
"""

import numpy as np


def round_stochastically(
  exact: np.ndarray, nearest: np.ndarray, random: np.random.Generator
) -> np.ndarray:
  """Chooses one of each value's two neighbours, so that the mean is exact.

  Args:
    exact: the values in float32.
    nearest: the same, rounded to the nearest bfloat16 or float16.
    random: gives one number for each value, in row-major order. So the result
      does not depend on how a tensor is cut into blocks.
  """
  rounded, bits = nearest.astype(np.float32), nearest.view(np.uint16)
  # In both types, the next larger magnitude has the next larger bit pattern.
  is_larger = np.abs(exact) >= np.abs(rounded)
  other = np.where(is_larger, bits + 1, bits - 1).view(nearest.dtype)
  with np.errstate(invalid="ignore"):  # What is not finite stays as it is.
    chance = (exact - rounded) / (other.astype(np.float32) - rounded)
  draws = random.random(exact.shape, np.float32)
  return np.where(draws < chance, other, nearest)
