"""What the exchange keeps, and what a commit makes deletable.

docs/reference/store.md, "Retention", says what is kept. Of old commits
the content goes, but not the key: a syncer that has slept through its round
could create it again, and the round would have two commits.

Where versions are encoded steps, a fragment keeps its two newest full versions
and the steps since the older one, so that either of them may be lost.

A reader that finds a version deleted takes the one that the newest commit
names.

These functions are for a run in which every commit stores its outer state. For
the others, see `engine.syncer.storage`.

The exchange also keeps the updates of uncommitted rounds, commit 0, all member
records, `corpus/`, all requests to change settings, and the snapshot from which
a run was restored.
"""

from collections.abc import Collection

from ddiloco.protocol import keys
from ddiloco.protocol.messages import Commit
from ddiloco.protocol.rules import Rules
from ddiloco.protocol.schedule import Schedule
from ddiloco.protocol.syncer_types import Sweep

SWEPT = b"swept"  # what is left of an old commit
PARAMS = "params"
OUTER = "outer"
STEP = "step"


def sweep(t: int, schedule: Schedule) -> Sweep:
  """The objects to delete once round t is committed.

  `states` are the versions that are no longer one of the newest two; see
  `outlived` for their objects.
  """
  before = {p: schedule.version_before(p, t) for p in schedule.fragments(t)}
  states = tuple(
    (schedule.version_before(p, version), p)
    for p, version in before.items()
    if version  # version 0 has none before it
  )
  old = schedule.previous_round(t - 2 * schedule.interval + 1)
  # Answers that came after their round's own sweep go one interval later.
  late = schedule.previous_round(t - schedule.interval + 1)
  return Sweep(
    commits=(old,) if old else (),
    states=states,
    answers=tuple(u for u in (late, t) if u),
  )


def outlived(
  version: int, p: int, rules: Rules
) -> tuple[tuple[int, ...], tuple[str, ...]]:
  """The objects to delete once a version is no longer one of the newest two.

  Its outer state goes in any case. A chain of steps goes, with its full
  version, once two later versions are stored in full.

  Returns versions of the fragment, and the kinds of their objects; (): all.
  """
  after = version_after(version, p, rules.schedule)
  newest = version_after(after, p, rules.schedule)
  old, kept = _oldest_kept(after, p, rules), _oldest_kept(newest, p, rules)
  if old == kept:
    return (version,), (OUTER,)
  last = rules.schedule.version_before(p, kept)
  return (*range(last, old, -rules.schedule.interval), old), ()


def keeps(kind: str, version: int, newest: int, p: int, rules: Rules) -> bool:
  """Whether an object of a version is needed beside the newest one.

  One that is newer may be another syncer's, who is about to commit it. Its kind
  is `PARAMS`, `OUTER` or `STEP`.
  """
  if kind == OUTER:
    return version >= rules.schedule.version_before(p, newest)
  return version >= _oldest_kept(newest, p, rules)


def _oldest_kept(newest: int, p: int, rules: Rules) -> int:
  """The full version before the newest full one."""
  before = rules.schedule.version_before(p, last_full(newest, rules))
  return last_full(before, rules)


def needs(
  name: str, commit: Commit, owned: Collection[int], rules: Rules
) -> bool:
  """Whether a state's object stays: the commit or another shard needs it."""
  parts = keys.state_parts(name)
  if parts is None or parts[1] >= len(commit.fragments):
    return False
  version, p, kind = parts
  newest = commit.fragments[p].version
  return p not in owned or keeps(kind, version, newest, p, rules)


def last_full(version: int, rules: Rules) -> int:
  """The newest version up to this one whose parameters are stored.

  That is each `full_every`-th, from 0 on; of others there is the step alone.
  """
  if not rules.full_every:
    return version
  interval = rules.schedule.interval
  ordinal = -(-version // interval)  # one comes in each interval
  return max(version - ordinal % rules.full_every * interval, 0)


def version_after(version: int, p: int, schedule: Schedule) -> int:
  """The version that follows one of a fragment's versions."""
  if version:
    return version + schedule.interval
  return schedule.offset(p) or schedule.interval
