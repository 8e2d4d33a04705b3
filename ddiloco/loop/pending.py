"""Values that a framework other than JAX is still bringing to the host."""

import abc

import numpy as np

# What `Island.step` has queued on a device is done this many calls later,
# because each call waits for the step before its own.
DELAY_STEPS = 2


class Pending(abc.ABC):
  """Has the methods by which JAX and NumPy await and read an array.

  Any thread may call them.
  """

  @abc.abstractmethod
  def is_ready(self) -> bool:
    """Whether reading it would not wait for a device."""

  @abc.abstractmethod
  def block_until_ready(self) -> None:
    """Waits for the devices."""

  @abc.abstractmethod
  def read(self) -> np.ndarray:
    """Waits for the devices, and returns the values."""

  def __array__(
    self, dtype: np.dtype | None = None, copy: bool | None = None
  ) -> np.ndarray:
    """See `read`."""
    return np.array(self.read(), dtype, copy=copy)


Fetched = np.ndarray | Pending
