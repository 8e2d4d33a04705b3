"""Puts a syncer's commits together from its event log."""

from msgspec import UNSET
from msgspec.structs import replace

from ddiloco.protocol.messages import Commit, Counted, FragmentState
from ddiloco.protocol.schedule import Schedule
from ddiloco.protocol.syncer_types import Followed, Merge, Merged, Opened
from ddiloco.protocol.tape import CommitDigest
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
          new = dict(zip(schedule.fragments(t), merged.pop(t), strict=False))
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
          )
          digest = item.sha256
  return commits
