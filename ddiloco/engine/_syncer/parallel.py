"""Runs the parts of a round on several threads.

XLA, NumPy's copies and the checksums all release Python's global lock.
"""

import concurrent.futures
import os
from collections.abc import Callable, Sequence
from typing import TypeVar

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")


def count_threads() -> int:
  """The number of threads that this process may compute with, as XLA does."""
  if given := os.environ.get("PJRT_NPROC"):
    return max(int(given), 1)
  try:
    return len(os.sched_getaffinity(0))
  except AttributeError:  # not Linux
    return os.cpu_count() or 1


def map_in_threads(
  function: Callable[[_Item], _Result], items: Sequence[_Item], threads: int
) -> list[_Result]:
  """The function's results, in order. No thread outlives the call.

  If a task raises, the tasks that have not started are cancelled.
  """
  if min(threads, len(items)) <= 1:
    return list(map(function, items))
  with concurrent.futures.ThreadPoolExecutor(threads, "merge") as pool:
    return list(pool.map(function, items))
