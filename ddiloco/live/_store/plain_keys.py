"""Remembers the updates and versions that are stored as a single object.

Such a key is only ever written with one value. If that value was seen without
parts, deleting the key needs no listing of parts.
"""

import threading
from collections.abc import Sequence

from ddiloco.protocol import keys

_KEYS_MAX = 8192


class PlainKeys:
  """A bounded set from which the oldest keys drop out. Thread-safe."""

  def __init__(self) -> None:
    self._lock = threading.Lock()
    self._keys: dict[str, None] = {}

  def add(self, key: str) -> None:
    """Notes that a key has been read or written as one object."""
    if keys.answer_of_header(key) or keys.state_parts(key):
      with self._lock:
        self._keys[key] = None
        if len(self._keys) > _KEYS_MAX:
          del self._keys[next(iter(self._keys))]

  def remove(self, names: Sequence[str]) -> bool:
    """Forgets keys; returns whether there are some, and all were known."""
    with self._lock:
      known = [name for name in names if name in self._keys]
      for name in known:
        del self._keys[name]
    return 0 < len(known) == len(names)
