"""Puts a syncer's commits together from its event log."""

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from ddiloco.protocol._rounds import announced
from ddiloco.protocol.learner_options import CaughtUp
from ddiloco.protocol.learner_types import CommitSeen, Joined
from ddiloco.protocol.messages import Commit, Counted, FragmentState
from ddiloco.protocol.schedule import Schedule
from ddiloco.protocol.syncer_types import Followed, Merge, Merged, Opened
from ddiloco.protocol.tape import CommitDigest
from ddiloco.replay._recorded.learner_log import get_upcoming
from ddiloco.replay.history import History, Life


def rebuild(
  history: History, log: Life, schedule: Schedule
) -> dict[str, Commit]:
  """Returns the commits that a syncer tried to write, by their true digests.

  They have only the fields that the arrays and the checks need. Each gets all
  of the run's changes of settings, since a change names its own first round.
  """
  course = history.newest.course
  course = replace(course, closing=None) if course else UNSET
  seen = _collect_announcements(history)
  commits: dict[str, Commit] = {}
  counted: dict[int, tuple[Counted, ...]] = {}
  merged: dict[int, tuple[FragmentState, ...]] = {}
  newest, digest = history.first, ""
  for record in log.records:
    for item in (record.event, *record.commands):
      match item:
        case Opened():
          newest, digest = item.commit, item.digest
        case Followed() if item.commit.previous == digest:
          newest, digest = item.commit, item.digest
        case Merge():
          counted[item.round] = item.counted
        case Merged():
          merged[item.round] = item.fragments
        case CommitDigest(round=t) if t in counted and t in merged:
          due = announced.list_fragments(schedule, newest.round, t)
          new = dict(zip(due, merged.pop(t), strict=False))
          fragments = (new.get(p, x) for p, x in enumerate(newest.fragments))
          newest = commits[item.sha256] = Commit(
            run_id=history.first.run_id,
            round=t,
            epoch=log.incarnation,
            previous=digest,
            fragments=tuple(fragments),
            counted=counted.pop(t),
            refused=item.refused,
            course=course,
            upcoming=_find_upcoming(seen, newest, t),
          )
          digest = item.sha256
  return commits


def _collect_announcements(history: History) -> dict[int, announced.Upcoming]:
  """Returns the rounds that each commit has announced to its readers."""
  seen = {}
  for record in (x for log in history.lives for x in log.records):
    match event := record.event:
      case Joined(seen=t) | CommitSeen(round=t) | CaughtUp(round=t):
        seen[t] = get_upcoming(event)
  return seen


def _find_upcoming(
  seen: dict[int, announced.Upcoming], before: Commit, t: int
) -> tuple[int, ...] | UnsetType:
  """Returns the rounds that commit t announces, as far as the logs tell.

  If no learner has read it, it keeps those of the commit before. They include
  the next one, or no learner could have sent an update for that.
  """
  upcoming = seen.get(t, announced.get_upcoming(before))
  return UNSET if upcoming is None else tuple(u for u in upcoming if u > t)
