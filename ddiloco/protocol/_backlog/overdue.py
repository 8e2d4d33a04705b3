"""Keeps the steps that a learner takes while a new version is overdue.

A new version overwrites the steps taken since the update was sent. After an
outage of the syncer, the store or the quorum, these may be most of a run. So a
learner copies a fragment whose version is overdue. When the version arrives, it
adds what the parameters have moved since the copy, and its next update contains
those steps. A healthy run makes no copies.

While the syncer, the store or the quorum is away, a learner sends only for the
rounds within tau + 1 global steps and two round trips. Its other fragments
accumulate their steps. A fragment is copied when its version is two global
steps overdue, and the copy is used if eight or more steps pass until the
version arrives.

A learner holds copies of at most the fragments that are due in 1 + 3 tau global
steps. It discards a copy if the run has merged that fragment twice without it,
or if it records a snapshot before the fragment's round is committed.

An overdue fragment is copied instead of encoded again. After an outage of the
store, the oldest attempt may still be the one that is merged.
"""

from collections.abc import Sequence

from ddiloco.protocol.learner_types import LearnerState
from ddiloco.protocol.rules import Rules
from ddiloco.protocol.schedule import Schedule

_STEPS_LEAST = 8  # Fewer are not worth compiling the program that adds them.


def is_enabled(rules: Rules) -> bool:
  """Whether steps are kept. A learner that waits for commits takes none."""
  return rules.paced


def count_copies_max(schedule: Schedule) -> int:
  """Returns how many fragments a learner has copies of at most.

  While commits stop, it sends the next round, tau more, and those of two round
  trips of up to tau global steps each.
  """
  steps = 1 + 3 * max(schedule.overlap, 1)
  return -(-schedule.num_fragments * steps // schedule.interval)


def choose_copies(
  state: LearnerState, rules: Rules
) -> tuple[LearnerState, tuple[int, ...]]:
  """Returns the state, and the fragments to copy before the next step."""
  if state.drops_overdue or not (is_enabled(rules) and state.step_ns):
    return state, ()
  sync_ns = state.timing.trip_ns + state.timing.download_ns
  unit_ns = max(state.step_ns, state.pace.scale(state.seen, state.fastest_ns))
  sent_before = state.step - (sync_ns + 2 * unit_ns) // state.step_ns
  late = [
    (view.answered_step, p)
    for p, view in enumerate(state.fragments)
    if state.step - view.steps < view.answered_step < sent_before
    and view.copied is None
  ]
  if not late:
    return state, ()
  held = sum(view.copied is not None for view in state.fragments)
  room = max(count_copies_max(rules.schedule) - held, 0)
  chosen = tuple([p for _, p in sorted(late)[:room]])
  return state.change(chosen, copied=(state.step, state.tokens)), chosen


def count_kept(
  state: LearnerState, t: int, fragments: Sequence[int], rules: Rules
) -> tuple[int, int]:
  """Returns the steps and tokens that outlast version t of these fragments."""
  view, *others = (state.fragments[p] for p in fragments)
  if view.copied is None or any(x.copied != view.copied for x in others):
    return 0, 0
  if max(t, view.seen) - view.anchor > rules.schedule.interval:
    return 0, 0  # The run went on without this learner, so its steps are stale.
  step, tokens = view.copied
  if state.step - step < _STEPS_LEAST:
    return 0, 0
  return state.step - step, state.tokens - tokens
