"""The bounds of the figures that an outer step reports under its own names.

A name is that of its source, a slash and any printable text, as in
"outer/momentum". The syncer applies these bounds before it logs a round. Every
reader applies them again, because anybody may have written a log.
"""

import math
from collections.abc import Iterable

OUTER, MERGE, WEIGHTS = SOURCES = "outer/", "merge/", "weights/"
COUNT_MAX = 16  # of a run's names
LENGTH_MAX = 40  # of a name after its source

# Names and values. None: the value was not finite.
Figures = tuple[tuple[str, float | None], ...]


class Names:
  """The first valid names that a run reports, up to their bound."""

  def __init__(self) -> None:
    self.admitted: list[str] = []

  def select(self, figures: Iterable[tuple[str, float | None]]) -> Figures:
    """Returns the figures that are within the bounds, each name once."""
    selected = {
      name: x if x is not None and math.isfinite(x) else None
      for name, x in figures
      if self._admit(name)
    }
    return tuple(selected.items())

  def _admit(self, name: str) -> bool:
    if name in self.admitted:
      return True
    source, slash, own = name.partition("/")
    is_valid = source + slash in SOURCES and 0 < len(own) <= LENGTH_MAX
    if is_valid and own.isprintable() and len(self.admitted) < COUNT_MAX:
      self.admitted.append(name)
      return True
    return False


def list_names(rounds: Iterable[Figures]) -> list[str]:
  """Returns the names to show of rounds, which may be from several logs."""
  names = Names()
  for figures in rounds:
    names.select(figures)
  return names.admitted
