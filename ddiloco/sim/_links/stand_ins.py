"""A learner's state of any size, for transfers in runs without arrays.

It is cut into as many parts as a real state, so a simulation sees the same
progress, time-outs and size limits as a live run.
"""

from typing import Any


class SizedBytes(bytes):
  """A few bytes that claim a larger length. Slices do so too."""

  _size: int

  def __new__(cls, size: int) -> "SizedBytes":
    """The content names the size, so a torn part has another checksum."""
    self = super().__new__(cls, b"%d bytes" % size)
    self._size = size
    return self

  def __len__(self) -> int:
    return self._size

  def __getitem__(self, index: Any) -> Any:
    if not isinstance(index, slice):
      raise TypeError("a stand-in has no single bytes; take a slice")
    return SizedBytes(len(range(self._size)[index]))


class SizedStateBytes:
  """Stands in for `StateBytes`, with the size of a real state."""

  digest = "null"

  def __init__(self, num_bytes: int):
    self.num_bytes = num_bytes

  def chunks(self, state: None) -> bytes:
    """A stand-in for the state's bytes."""
    return SizedBytes(self.num_bytes)
