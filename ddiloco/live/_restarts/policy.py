"""The restart policy of all launchers. It reads no clock and no file.

Only progress resets the count of restarts. Age does not: a process can compile
or download for many minutes and then crash, every time.
"""

import dataclasses
from typing import NamedTuple

from ddiloco.types import Exit

# After these exit codes, the next process would end in the same way.
FINAL_CODES = (Exit.OK, Exit.USER_ERROR, Exit.SUPERSEDED, Exit.DAMAGED)
# The hosts of an island must meet again within live.start_deadline_s.
_DELAY_MAX_S = 60.0
_DOUBLINGS_MAX = 64  # More could overflow a float.


class Restart(NamedTuple):
  """The decision to start a process again."""

  number: int  # since the last progress, from 1
  delay_s: float


@dataclasses.dataclass(frozen=True)
class Policy:
  """Exponential back-off, with a limit on restarts without progress."""

  limit: int
  backoff_s: float

  def decide(self, restarts: int, *, progressed: bool) -> Restart | None:
    """Returns the restart that follows a failure, or None to give up.

    Args:
      restarts: The `number` of the previous restart, or 0 if there was none.
      progressed: Whether the process that failed had made progress.
    """
    earlier = 0 if progressed else restarts
    if earlier >= self.limit:
      return None
    doubled_s = self.backoff_s * 2 ** min(earlier, _DOUBLINGS_MAX)
    longest_s = max(_DELAY_MAX_S, self.backoff_s)
    return Restart(earlier + 1, min(doubled_s, longest_s))
