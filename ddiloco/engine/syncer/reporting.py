"""Reduces what a round reports to the figures that are logged."""

import logging
from collections.abc import Iterable
from typing import SupportsFloat

from ddiloco.protocol import figures as figures_lib

# A name and a value, of one tensor or of one fragment.
Reports = list[tuple[str, float]]

_logger = logging.getLogger("ddiloco")


def name_source(
  source: str, figures: Iterable[tuple[str, SupportsFloat]]
) -> Reports:
  """Returns the figures with their source in front of their names."""
  return [(source + name, float(value)) for name, value in figures]


class Reporter:
  """Averages reports, and warns once of those that exceed the bounds.

  Figures decide nothing, so none of them can stop a run.
  """

  def __init__(self) -> None:
    self._names = figures_lib.Names()
    self._has_warned = False

  def summarize(self, reports: Reports) -> figures_lib.Figures:
    """Returns the mean of each name's values, with six digits."""
    by_name: dict[str, list[float]] = {}
    for name, value in reports:
      by_name.setdefault(name, []).append(value)
    figures = self._names.select(
      (name, float(f"{sum(own) / len(own):.6g}"))
      for name, own in by_name.items()
    )
    left_out = [name for name in by_name if name not in self._names.admitted]
    if left_out and not self._has_warned:
      self._has_warned = True
      _logger.warning(
        "The figure %.80r and %d more are not recorded. Report at most %d "
        "figures in a run, with names of 1 to %d printable characters.",
        left_out[0],
        len(left_out) - 1,
        figures_lib.COUNT_MAX,
        figures_lib.LENGTH_MAX,
      )
    return figures
