"""Names the variables of a Keras model as a run does, without importing it."""

import math
import re
import sys
from collections.abc import Iterable
from typing import Any

import numpy as np

# Keras numbers the layers of a process, so a model that is built again differs.
_LAYER_NUMBER = re.compile(r"_\d+(?=/|$)")


def is_model(value: object) -> bool:
  """Whether this is a model of Keras."""
  keras = sys.modules.get("keras")
  return keras is not None and isinstance(value, keras.Model)


def name(variables: Iterable[Any]) -> dict[str, Any]:
  """Returns the variables by their paths."""
  return {
    f"{i:04}/{_LAYER_NUMBER.sub('', variable.path)}": variable
    for i, variable in enumerate(variables)
  }


def is_local(variable: Any) -> bool:
  """Whether this process has all of a variable's values."""
  return bool(getattr(variable.value, "is_fully_addressable", True))


class KerasBuffer:
  """The `Buffer` of a variable."""

  def __init__(self, variable: Any) -> None:
    self._variable = variable
    self.shape: tuple[int, ...] = tuple(variable.shape)
    is_narrow = re.match("bfloat|float8", variable.dtype)
    self._dtype = np.dtype("float32" if is_narrow else variable.dtype)
    self.nbytes = math.prod(self.shape) * self._dtype.itemsize

  def read(self) -> np.ndarray:
    """See `Buffer`."""
    return np.array(self._variable.numpy(), self._dtype)

  def write(self, values: np.ndarray) -> None:
    """See `Buffer`."""
    self._variable.assign(values)


def list_buffers(model: Any) -> dict[str, KerasBuffer]:
  """Returns the weights that are not trainable, unless they span processes."""
  return {
    path: KerasBuffer(x)
    for path, x in name(model.non_trainable_weights).items()
    if is_local(x) and re.match("b?float|u?int|bool", x.dtype)
  }
