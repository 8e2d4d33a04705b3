"""The rounds that follow a commit."""

from collections.abc import Sequence
from typing import NamedTuple

from ddiloco.protocol.messages import Commit
from ddiloco.protocol.schedule import Schedule

Upcoming = tuple[int, ...] | None  # see `Commit.upcoming`; None: it has none


class Rounds(NamedTuple):
  """The rounds for which learners may send updates after a commit."""

  schedule: Schedule
  committed: int
  upcoming: Upcoming

  def list_ahead(self) -> Sequence[int]:
    """Returns all of them, ascending."""
    if self.upcoming:
      return self.upcoming
    rounds = list(self.schedule.ahead(self.committed))
    if self.upcoming is None:
      return rounds
    return rounds[: self.schedule.overlap + 1]

  def find_next(self) -> int:
    """Returns the first of them."""
    if self.upcoming:
      return self.upcoming[0]
    return self.schedule.next_round(self.committed)

  def has(self, t: int) -> bool:
    """Returns whether t is one of them."""
    if self.upcoming is not None:
      return t in self.list_ahead()
    is_near = 0 < t - self.committed <= self.schedule.interval
    return is_near and self.schedule.is_round(t)

  def find_previous(self, t: int, shards: int = 1) -> int:
    """Returns the round before t that belongs to the same syncer shard."""
    if not self.upcoming or t not in self.upcoming:
      return self.schedule.previous_owned(t, shards)
    index = self.upcoming.index(t)
    return self.upcoming[index - 1] if index else self.committed

  def find_end(self, t: int) -> int:
    """Returns global step t, or the number of a round that reaches across."""
    for end in self.upcoming or ():
      if end >= t:
        first = self.schedule.next_round(self.find_previous(end))
        return end if first <= t else t
    return t

  def list_fragments(self, t: int) -> tuple[int, ...]:
    """Returns the fragments that round t merges, ascending."""
    if not self.upcoming:
      return self.schedule.fragments(t)
    return list_fragments(self.schedule, self.find_previous(t), t)

  def find_opener(self, t: int) -> int:
    """Returns the commit that must exist before round t can close."""
    opener = self.schedule.opens_after(t)
    return min(opener, self.find_previous(t)) if self.upcoming else opener


def read(schedule: Schedule, commit: Commit) -> Rounds:
  """Returns the rounds that follow a commit."""
  return Rounds(schedule, commit.round, get_upcoming(commit))


def get_upcoming(commit: Commit) -> Upcoming:
  """Returns what a commit announces."""
  return commit.upcoming if isinstance(commit.upcoming, tuple) else None


def list_versions(schedule: Schedule, previous: int, t: int) -> list[int]:
  """Returns the versions that round t makes, if it follows round `previous`."""
  first = max(previous, t - schedule.interval) + 1
  return list(filter(schedule.is_round, range(first, t + 1)))


def list_fragments(
  schedule: Schedule, previous: int, t: int
) -> tuple[int, ...]:
  """Returns the fragments of those versions, ascending."""
  versions = list_versions(schedule, previous, t)
  return tuple(sorted(p for v in versions for p in schedule.fragments(v)))


def find_previous(schedule: Schedule, commit: Commit) -> int:
  """Returns the number of the commit before one that has merged something."""
  versions = (commit.fragments[p].version for p in list_merged(commit))
  return schedule.previous_round(min(versions, default=commit.round))


def list_merged(commit: Commit) -> list[int]:
  """Returns the fragments that have a new version in a commit."""
  if commit.counted:
    return [item.fragment for item in commit.counted[0].contributions]
  refs = enumerate(commit.fragments)
  return [p for p, ref in refs if ref.version == commit.round]
