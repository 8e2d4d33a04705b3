"""What a learner measures: how long synchronizing takes, and what is merged.

The syncer sets the pace from these times, so an outage must not enter them.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from ddiloco.protocol._pacing import throttle
from ddiloco.protocol.learner_types import CommitSeen, LearnerState
from ddiloco.protocol.rules import PERMILLE, Rules, Turn, average_wait

_VERSIONS_LEAST = 8  # that the merged share remembers; else two intervals
_OUTAGE_FACTOR = 16
_MILLION = 1_000_000
# An upload is two of eight requests, or one of four if they overlap.
_UPLOADS_A_TRIP = 3
_SETTLING_INTERVALS = 4  # of a life, in which its averages may fall fast
_CROWDED_UPLOADS = 4
_CROWDED_INTERVALS = 16  # until overlapping uploads are tried again


def note_upload(state: LearnerState, took_ns: int, turn: Turn) -> LearnerState:
  """Takes the time from sending an update until it was in the exchange."""
  # An incarnation begins with few uploads in parallel, so one slow upload at
  # its start would look like a full link.
  has_settled = state.step > turn.rules.schedule.interval
  if state.crowded_ns and has_settled:
    pace_ns = state.pace.scale(state.seen, state.fastest_ns)
    memory_ns = _CROWDED_INTERVALS * turn.rules.schedule.interval * pace_ns
    # An outage halves the uploads in parallel once, and a full link often.
    is_full = state.timing.crowded or state.at_once <= _CROWDED_UPLOADS
    crowded = is_full and turn.now_ns - state.crowded_ns < memory_ns
    state = replace(state, timing=replace(state.timing, crowded=crowded))
  return _add(state, "upload_ns", took_ns, turn)


def note_commit(
  state: LearnerState, event: CommitSeen, turn: Turn
) -> LearnerState:
  """Takes the round trip and the tokens of an update that was merged."""
  update = state.answered(event.round)
  if not (update and event.counted_attempt):
    return state
  for item in event.merged or update.contributions:
    tokens = 0 if event.refused else item.tokens
    state = state.change(
      [item.fragment], merged_steps=item.steps, merged_tokens=tokens
    )
    if item.anchor != state.fragments[item.fragment].anchor:
      # With `sync.anchor=any`, a version may have overwritten those steps.
      state = state.change([item.fragment], discarded=True)
  if update.attempts > 1:
    return state  # Its commit was overdue.
  took_ns = turn.now_ns - update.sent_ns - event.waited_ns
  return _add(state, "trip_ns", took_ns, turn)


def note_download(
  state: LearnerState, t: int, took_ns: int, turn: Turn
) -> LearnerState:
  """Takes the time of round t's download, which may have spanned versions."""
  schedule = turn.rules.schedule
  behind = t - state.fragments[schedule.fragments(t)[0]].anchor
  versions = min(behind // schedule.interval, turn.rules.full_every)
  return _add(state, "download_ns", took_ns // max(versions, 1), turn)


def note_pause(
  state: LearnerState, paused_ns: int, step_ns: int, rules: Rules
) -> LearnerState:
  """Takes the part of a step's time that went into encoding and applying."""
  if not (rules.warmup_steps and state.step_ns and step_ns):
    return state  # Only the warm-up uses it, and the first step compiles.
  first = rules.schedule.interval
  interval = state.pace.find_warmup_interval(state.seen) or first
  # A pause that includes a compilation counts as at most one step.
  share = _MILLION * min(max(paused_ns, 0), step_ns) // step_ns
  # The mean covers an interval, in which each fragment is due once.
  mean = state.timing.pause_ppm * (interval - 1) // interval + share // first
  return replace(state, timing=replace(state.timing, pause_ppm=mean))


def note_overwrite(
  state: LearnerState, fragments: Iterable[int], kept_tokens: int
) -> LearnerState:
  """Counts the tokens of fragments that are about to get a new version."""
  memory = max(2 * len(state.fragments), _VERSIONS_LEAST)
  merged, decided = state.recent_tokens
  for p in fragments:
    view = state.fragments[p]
    tokens = view.tokens - kept_tokens
    merged += PERMILLE * min(view.merged_tokens, tokens) - merged // memory
    decided += PERMILLE * tokens - decided // memory
  return replace(state, recent_tokens=(merged, decided))


def limit_trip(state: LearnerState, trip_ns: int, rules: Rules) -> int:
  """Cuts a late update's round trip to what its link and the pace explain.

  After an outage several updates are late, and each would double the estimate.
  """
  if not (state.timing.upload_ns and state.fastest_ns):
    return trip_ns
  return min(trip_ns, 2 * state.timing.upload_ns + _allow_ns(state, rules))


def bound_trip(state: LearnerState, trip_ns: int, rules: Rules) -> int:
  """Raises an estimate of the round trip to what the uploads imply.

  The estimate rises slowly, because an early update costs steps if they are
  overwritten. If they are kept, a late one costs more: it misses its round.
  """
  if not rules.keeps_progress:
    return trip_ns
  return max(
    trip_ns,
    min(_UPLOADS_A_TRIP * state.timing.upload_ns, _allow_ns(state, rules)),
  )


def follow(
  state: LearnerState, usual_ns: int, took_ns: int, step_ns: int, rules: Rules
) -> int:
  """Returns the next average of a wait for the store.

  On a distant store a life's first waits are too long, and every step that an
  update leaves early delays its version. So a much shorter wait counts by half.
  Later on that would follow the noise, and updates would miss their rounds.
  """
  average_ns = average_wait(usual_ns, took_ns, step_ns)
  is_new = state.step <= _SETTLING_INTERVALS * rules.schedule.interval
  is_far = 0 < step_ns < 2 * took_ns and 3 * step_ns < 2 * usual_ns
  if rules.keeps_progress and is_new and is_far and 3 * usual_ns > 4 * took_ns:
    return min(average_ns, (usual_ns + took_ns) // 2)
  return average_ns


def _allow_ns(state: LearnerState, rules: Rules) -> int:
  """Returns the time that the pace allows for a synchronization."""
  pace_ns = state.pace.scale(state.seen, state.fastest_ns)
  return pace_ns * throttle.count_allowed_tenths(rules) // 10


def compute_merged_permille(state: LearnerState) -> int | None:
  """Returns the share of its recent work that was merged, if it is known."""
  merged, decided = state.recent_tokens
  return min(PERMILLE * merged // decided, PERMILLE) if decided else None


def _add(
  state: LearnerState, field: str, took_ns: int, turn: Turn
) -> LearnerState:
  # A slow learner's own step would let much of an outage through.
  step_ns = state.fastest_ns or state.step_ns
  usual_ns = getattr(state.timing, field)
  if usual_ns and step_ns and took_ns > _OUTAGE_FACTOR * (usual_ns + step_ns):
    # Only if this lasts is it the network's new speed.
    took_ns = usual_ns + (usual_ns + step_ns) // 8
  value = follow(state, usual_ns, max(took_ns, 1), step_ns, turn.rules)
  return replace(state, timing=replace(state.timing, **{field: value}))
