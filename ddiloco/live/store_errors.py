"""What a store's error message means: TensorStore has no error classes."""

from ddiloco.engine._connections.errors import (
  STORE_ERRORS,
  Remedy,
  cannot_lock,
  is_held_lock,
  readable,
  remedy,
)

__all__ = [
  "STORE_ERRORS",
  "Remedy",
  "cannot_lock",
  "is_held_lock",
  "readable",
  "remedy",
]
