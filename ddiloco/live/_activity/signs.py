"""Collects the signs that this process works, or waits for somebody who does.

Each sign is a count that only grows, so that several readers can follow it.
"""

import dataclasses
import sys
import threading
import traceback


@dataclasses.dataclass
class _Counts:
  own: int = 0
  island: int = 0  # of the island's other processes


counts = _Counts()


def note_store_wait() -> None:
  """Notes a wait for the store, which has its own deadline.

  Only the main thread counts, because others renew a lease while it hangs.
  """
  if threading.current_thread() is threading.main_thread():
    counts.own += 1


def waits_for_filelock() -> bool:
  """Whether a thread is inside the package `filelock`.

  Hugging Face's libraries wait there while another process fills their cache.
  The package polls, so the kernel does not list the process as waiting.
  """
  return "filelock" in sys.modules and any(
    str(frame.f_globals.get("__name__")).partition(".")[0] == "filelock"
    for thread, top in sys._current_frames().items()  # noqa: SLF001 - documented
    if thread != threading.get_ident()
    for frame, _ in traceback.walk_stack(top)
  )
