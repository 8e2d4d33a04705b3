"""What glibc does with freed memory; other allocators are left as they are.

By itself it gives large arrays back to the kernel, and the next ones are made
of new pages, which takes longer than to fill them: a third of a small model's
train step on a CPU, and half of a merge.
"""

import contextlib
import ctypes

_INT_MAX = 2**31 - 1
_OLD_MAX = 2**25  # what glibc takes before 2.35


def keep(bytes_max: int = _INT_MAX) -> None:
  """Keeps the memory of freed arrays up to this size for the next ones.

  To be called before there are threads: they keep the heaps they have.
  """
  threshold_of_maps, threshold_of_trims, heaps = -3, -1, -8
  with contextlib.suppress(OSError, AttributeError):
    set_option = ctypes.CDLL(None).mallopt
    if not set_option(threshold_of_maps, bytes_max):
      set_option(threshold_of_maps, _OLD_MAX)
    set_option(threshold_of_trims, min(2 * bytes_max, _INT_MAX))
    set_option(heaps, 1)  # those of other threads are always maps


def release() -> None:
  """Gives the system all that is free."""
  with contextlib.suppress(OSError, AttributeError):
    ctypes.CDLL(None).malloc_trim(0)
