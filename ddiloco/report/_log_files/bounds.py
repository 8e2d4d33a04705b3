"""A window of rounds, and the stretch of time that it covers."""

import dataclasses
import re
from typing import NamedTuple

from ddiloco.config import ConfigError


class Bounds(NamedTuple):
  """The time after `begin`, up to and with `end`. Unix ns."""

  begin: int
  end: int

  def holds(self, at_ns: int) -> bool:
    """Whether a moment lies in it."""
    return self.begin < at_ns <= self.end

  def clip(self, at_ns: int) -> int:
    """The moment in it that is nearest to this one."""
    return min(max(at_ns, self.begin), self.end)

  def within(self, begin_ns: int, end_ns: int) -> int:
    """How much of a stretch lies in it."""
    return max(self.clip(end_ns) - self.clip(begin_ns), 0)


ALWAYS = Bounds(-(2**63), 2**63 - 1)


@dataclasses.dataclass(frozen=True)
class Window:
  """The rounds from `first` to `last`, both included."""

  first: int = 0
  last: int | None = None  # None: up to the end of the event logs
  bounds: Bounds = ALWAYS
  tokens_before: int = 0  # that the run had processed when it began

  def __contains__(self, t: float) -> bool:
    return self.first <= t and (self.last is None or t <= self.last)

  def holds_step(self, seen: int) -> bool:
    """Whether it holds what a learner begins once it has seen this commit."""
    return seen + 1 in self


def parse(text: str) -> Window:
  """The window of `FIRST:LAST`, where either may be left out."""
  match = re.fullmatch(r"([0-9]{0,18}):([0-9]{0,18})", text)
  if match is None:
    raise ConfigError(
      f"--rounds={text} is not a window of rounds. Write FIRST:LAST, as in "
      "1000:2000; 1000: goes to the newest round, and : is the whole run."
    )
  first, last = int(match[1] or 0), int(match[2]) if match[2] else None
  if last is not None and last < max(first, 1):
    raise ConfigError(
      f"--rounds={text} holds no round: LAST must be at least FIRST, and "
      "rounds begin at 1."
    )
  return Window(first, last)
