"""Lets a large PyTorch loop go first when the host's cores are all busy.

Its syncer and the threads that encode its updates can keep every core of a
small host busy. With equal priorities, the loop's own copies would then take
over twice as long. A lower priority costs nothing while the loop waits for its
device.

Small models keep equal priorities. Their rounds end within a time slice of the
scheduler, and their steps may leave a syncer with a lower priority too little.
"""

import os
import sys
from concurrent.futures import ThreadPoolExecutor

import jax

from ddiloco.loop.interfaces import InPlaceLeaf
from ddiloco.loop.leaves import Leaves

_NICENESS = 10
_VALUES_MIN = 1 << 24


def choose_niceness(leaves: Leaves) -> int:
  """Returns by how much the background work for these leaves yields."""
  sizes = (x.size for x in leaves.values() if isinstance(x, InPlaceLeaf))
  return _NICENESS if sum(sizes) >= _VALUES_MIN else 0


def start_jax(niceness: int) -> None:
  """Starts XLA's threads with this niceness, unless they exist already."""

  def start() -> None:
    os.nice(niceness)  # The threads that this one starts inherit it.
    jax.devices()

  # On other systems, all threads of a process have one priority.
  if niceness and sys.platform == "linux":
    with ThreadPoolExecutor(1) as pool:
      pool.submit(start).result()
