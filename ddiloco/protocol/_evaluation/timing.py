"""When an island may evaluate, and which commit its anchors are."""

from collections.abc import Sequence

from ddiloco.protocol.learner_types import FragmentView
from ddiloco.protocol.schedule import Schedule

PERCENT_MAX = 2  # of an island's time


def count_pause_ns(busy_ns: int) -> int:
  """How long an island only trains, after it has evaluated for `busy_ns`."""
  return busy_ns * (100 - PERCENT_MAX) // PERCENT_MAX


def is_due(t: int, evaluated: int, every: int) -> bool:
  """Whether a multiple of `every` lies after round `evaluated`, up to t."""
  return every > 0 and t // every > evaluated // every


def find_commit(
  fragments: Sequence[FragmentView], schedule: Schedule
) -> int | None:
  """The commit whose versions all anchors are; None if they are a mixture.

  Downloads may end out of order, and a new learner may hold a peer's values.
  """
  t = max(view.anchor for view in fragments)
  for p, view in enumerate(fragments):
    if view.borrowed or view.anchor != schedule.version_before(p, t + 1):
      return None
  return t
