"""Decides when a syncer lists the updates, because buckets bill each listing.

No paced round closes before it is due, and learners send their updates about a
step before that. So the syncer lists rarely until shortly before they do. From
then on it lists eight times a round, and at least twice a step. Once the round
is due, it lists as often as the grace window needs.

Listing even less often would hide how long updates wait for their round, from
which learners know when to send them. But while the syncer reads the expected
updates by their keys (`expected_updates`), it lists at most twice a round.
"""

from ddiloco.protocol import quorum
from ddiloco.protocol.rules import Rules
from ddiloco.protocol.syncer_types import RoundView, SyncerState
from ddiloco.types import MILLISECOND_NS

_LISTINGS_A_ROUND = 8
_LISTINGS_A_GRACE = 4
_OVERDUE_NS = 50 * MILLISECOND_NS  # between two listings, at most


def measure_round_ns(state: SyncerState, now_ns: int, rules: Rules) -> int:
  """Returns the time between two rounds; 0 if it is unknown."""
  span = state.committed, _find_open_round(state, rules)
  return state.pace.measure(*span, state.step_ns(now_ns, rules))


def find_next_ns(state: SyncerState, now_ns: int, rules: Rules) -> int:
  """Returns the earliest time for the listing that follows one at `now_ns`."""
  view = RoundView(_find_open_round(state, rules))
  due_ns = quorum.due_ns(state, view, now_ns, rules)
  if not due_ns or rules.has_close_rule:
    return 0
  step_ns = state.step_ns(now_ns, rules)
  if now_ns >= due_ns:
    return now_ns + min(step_ns // _LISTINGS_A_GRACE, _OVERDUE_NS)
  slowest_ns = max(
    (x.step_ns for x in state.live_views(now_ns, rules)), default=0
  )
  round_ns = max(due_ns - state.paced_ns, 0)
  gap_ns = min(round_ns // _LISTINGS_A_ROUND, step_ns // 2)
  early_ns = max(slowest_ns + state.xi_sync_ns, round_ns // 3)
  return max(due_ns - early_ns, min(now_ns + gap_ns, due_ns))


def list_open_rounds(state: SyncerState, rules: Rules) -> list[int]:
  """Returns this shard's announced rounds that have not been closed."""
  closed = {view.round for view in state.rounds if view.closed_ns}
  ahead = state.get_rounds(rules).list_ahead()
  return [t for t in ahead if rules.owns(state.epoch, t) and t not in closed]


def _find_open_round(state: SyncerState, rules: Rules) -> int:
  """Returns this shard's first round that has not been closed, or the last."""
  rounds = list_open_rounds(state, rules)
  return rounds[0] if rounds else state.get_rounds(rules).list_ahead()[-1]
