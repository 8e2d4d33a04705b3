"""Compares the versions on a learner's devices with the syncer's checksums.

A learner adds encoded steps to the version that it holds, so an error in that
version would last for ever. A check copies the fragment to one host, which is
too much work for every version of a large fragment.
"""

import logging
from collections.abc import Sequence

import numpy as np

from ddiloco.algo import codecs
from ddiloco.algo.fragments import Layout
from ddiloco.protocol import wire
from ddiloco.protocol.messages import FragmentState

_CHECK_EVERY = 8  # versions, at least
_CHECKED_BYTES_MAX = 1 << 25  # for each version, on average


class CheckSchedule:
  """Checks a fragment at its first use. After that, fragments take turns."""

  def __init__(self, layout: Layout) -> None:
    self._layout = layout
    self._unchecked: dict[int, int] = {}  # uses until a fragment's next check

  def count_use(self, p: int) -> bool:
    """Counts a use of fragment p; returns whether to check it now."""
    if self._unchecked.get(p):
      self._unchecked[p] -= 1
      return False
    size = self._layout.fragment_bytes(p)
    every = max(_CHECK_EVERY, size // _CHECKED_BYTES_MAX)
    self._unchecked[p] = every - 1 if p in self._unchecked else p % every
    return True


def matches(pieces: Sequence[np.ndarray], ref: FragmentState) -> bool:
  """Whether these are the bits of the version that a commit names."""
  return wire.matches(codecs.to_bytes(pieces), ref.params_checksum)


def warn_of_damage(p: int) -> None:
  """Logs that fragment p has failed its check."""
  logging.getLogger("ddiloco").warning(
    "fragment %d has other bits than the syncer's, and is downloaded in "
    "full. If this repeats, run ddiloco selftest on this island.",
    p,
  )
