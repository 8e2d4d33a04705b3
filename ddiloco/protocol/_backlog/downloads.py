"""Chooses the versions that a learner downloads next.

A download reads everything between the version that is held and a newer one.
Two downloads of one fragment would read the same steps twice, and a learner
that is far enough behind would then never catch up.

A learner has at most one download open for each fragment, and 32 in all. At
most four of them skip versions, which leaves room on the link for the fragments
that are current again. The fragment whose round is next goes first, and each is
merged again as soon as it has arrived. A download never reads more than the
newest full version and the steps since. A learner whose next commit has expired
continues from the newest commit. While a step outlasts several commits, it
keeps at most two versions of each fragment.
"""

from collections.abc import Iterable

from ddiloco.protocol.learner_types import LearnerState
from ddiloco.protocol.rules import Rules
from ddiloco.types import Apply

# Far from the store, one download is open for each round of latency.
OPEN_MAX = 32
# Of downloads that skip versions. A few fill the link, and still leave a share
# of it to the fragments that have caught up.
LONG_MAX = 4


def choose(
  state: LearnerState, wanted: Iterable[int], rules: Rules
) -> list[int]:
  """Returns those of the wanted rounds whose downloads may begin now.

  The oldest goes first, because its fragments are the next to be merged.
  """
  running = [t for t, _ in state.fetching]
  busy = {rules.schedule.fragments(t) for t in running}
  if not replaces_older(rules) and len(state.fetched) >= OPEN_MAX:
    busy.update(map(rules.schedule.fragments, state.fetched))
  long_count = sum(_skips_versions(state, t, rules) for t in running)
  chosen: list[int] = []
  for t in sorted(wanted):
    if len(running) + len(chosen) >= OPEN_MAX:
      break
    if rules.schedule.fragments(t) in busy:
      continue
    if _skips_versions(state, t, rules):
      if long_count >= LONG_MAX:
        continue
      long_count += 1
    chosen.append(t)
  return chosen


def replaces_older(rules: Rules) -> bool:
  """Whether a version that arrives makes its fragment's older ones needless."""
  return rules.apply is not Apply.AT_OVERLAP


def add_fetched(state: LearnerState, t: int, rules: Rules) -> tuple[int, ...]:
  """Returns the rounds that wait to be applied, once round t has arrived.

  A step may outlast many commits, as when a user's loop pauses.
  """
  kept, fragments = state.fetched, rules.schedule.fragments
  if replaces_older(rules):
    kept = tuple(x for x in kept if x > t or fragments(x) != fragments(t))
  return tuple(sorted((*kept, t)))


def _skips_versions(state: LearnerState, t: int, rules: Rules) -> bool:
  """Whether the learner lacks the version before round t's."""
  previous = t - rules.schedule.interval
  return previous not in state.fetched and any(
    state.fragments[p].anchor < previous for p in rules.schedule.fragments(t)
  )
