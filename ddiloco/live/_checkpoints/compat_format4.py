"""Reads the description of a checkpoint that release 0.1.0 wrote.

Such a checkpoint has the same `state` item as later ones. Instead of `about` it
has `position`, which includes a SHA-256 of the state but no shapes.
"""

import hashlib
from collections.abc import Mapping

import jax
import numpy as np

POSITION = "position"  # the name of the item


def verified_position(
  state: object, item: Mapping[str, int | str]
) -> dict[str, int | str]:
  """Returns the data position; raises `ValueError` if the state is damaged."""
  position = dict(item)
  recorded = position.pop("sha256", None)
  if recorded is not None and recorded != _sha256(state):
    raise ValueError("it is not what was saved: its files are damaged")
  return position


def _sha256(state: object) -> str:
  digest = hashlib.sha256()
  for leaf in jax.tree.leaves(state):
    if jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.extended):
      leaf = jax.random.key_data(leaf)
    numbers = np.ascontiguousarray(jax.device_get(leaf)).reshape(-1)
    digest.update(numbers.view(np.uint8).data)
  return digest.hexdigest()
