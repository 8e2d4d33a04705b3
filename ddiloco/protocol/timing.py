"""Measures how long a learner's synchronizations take, and what is merged.

The syncer sets the pace from these times, so an outage must not enter them.
This module also describes the real H and a learner's merged share to users.
"""

import re
from collections.abc import Iterable

from msgspec.structs import replace

from ddiloco.config import OWN_LOOP, Config
from ddiloco.config.types import SECOND_NS
from ddiloco.protocol import numbering, throttle
from ddiloco.protocol import pace as pace_lib
from ddiloco.protocol.learner_types import (
  CommitSeen,
  LearnerState,
  MergedUpdate,
)
from ddiloco.protocol.messages import Commit, Member, Throttle
from ddiloco.protocol.pace import Pace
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
    view = state.fragments[item.fragment]
    if item.steps:
      schedule = turn.rules.schedule
      version = schedule.version_before(item.fragment, event.round + 1)
      last_step = state.step - (view.steps - item.steps)
      merge = MergedUpdate(version, item.steps, item.tokens, last_step)
      state = state.change([item.fragment], last_merge=merge)
    if item.anchor != view.anchor:
      # With `sync.anchor=any`, a version may have overwritten those steps.
      state = state.change([item.fragment], discarded=True)
  for item, share in zip(event.merged, event.shares, strict=False):
    state = state.change([item.fragment], merged_share=share)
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


LOW_SHARE = 0.8  # of a learner's work that is merged; less gets a warning
_NOTABLE_FACTOR = (
  1.05  # A real H that is closer to the configured one is noise.
)
_WARNED_FACTOR = 1.25  # by which limits and schedules in rounds are stretched
_FEW_MERGES = 10
_ROUND = re.compile(r"(?<=\bround )[0-9]{1,3}(?:,[0-9]{3}){0,5}(?![0-9])")
_CAUSES = {
  "store": "the store's requests are slow for these steps",
  "link": "the learners' links are slow for these steps",
  "syncer": "the syncer's merges are slow for these steps",
}


def convert_rounds(text: str, warmup: numbering.Warmup) -> str:
  """Converts the global steps that a guard's finding names to rounds.

  Event logs store these texts, and cannot convert them: they lack the warm-up.
  """

  def convert(match: re.Match[str]) -> str:
    t = int(match[0].replace(",", ""))
    return f"{numbering.count_rounds(warmup, t):,}"

  return _ROUND.sub(convert, text) if warmup else text


def compute_interval(pace: Pace, t: int, step_ns: int, first: int) -> int:
  """Returns the real H after round t, in a run that began with H = `first`.

  It leaves the warm-up out, so it is never below the configured H.
  """
  configured = pace.find_interval(t, first)
  return max(configured, _compute_least(pace, step_ns, first))


def _compute_least(pace: Pace, step_ns: int, first: int) -> int:
  """Returns the lowest H that the throttle allows."""
  return round(first * pace.least_ns / step_ns) if step_ns else 0


def find_lowered(pace: Pace, t: int, step_ns: int, first: int) -> int | None:
  """Returns the real H if the warm-up keeps it below the configured one."""
  lowered = pace.find_warmup_interval(t) or first
  real = max(lowered, _compute_least(pace, step_ns, first))
  return real if real < first else None


def compute_own_interval(state: LearnerState, first: int) -> int:
  """Returns a learner's steps between two merges of a fragment.

  That is the real H, or less if the learner is slower than the fastest one.
  """
  pace = state.pace, state.seen, state.fastest_ns, first
  real = find_lowered(*pace) or compute_interval(*pace)
  if not 0 < _NOTABLE_FACTOR * state.fastest_ns < state.step_ns:
    return real
  return max(round(real * state.fastest_ns / state.step_ns), 1)


def is_stretched(real: float, configured: int) -> bool:
  """Whether the real H is notably above the configured one."""
  return real > _NOTABLE_FACTOR * configured


def describe_cause(throttle: Throttle) -> str:
  """Returns why the rounds are throttled."""
  if throttle.learner is not None:
    return f"the link of learner {throttle.learner} is slow"
  return _CAUSES[throttle.cause]


def describe_pace(pace: Pace, t: int, step_ns: int, first: int) -> str:
  """Returns the real H, and why it differs from the configured one."""
  if lowered := find_lowered(pace, t, step_ns, first):
    return f"H = {lowered} (warming up to {first})"
  real = compute_interval(pace, t, step_ns, first)
  configured = pace.find_interval(t, first)
  if pace.throttle is None or not is_stretched(real, configured):
    return f"H = {real}"
  return f"H = {real} (set to {configured}; {describe_cause(pace.throttle)})"


def describe_commit(commit: Commit, first: int) -> str:
  """Returns `describe_pace` as of a commit."""
  pace = pace_lib.read_commit(commit)
  return describe_pace(pace, commit.round, commit.step_ns, first)


def list_consequences(
  config: Config, real: int, configured: int, merges: int | None
) -> list[str]:
  """Returns warnings about a run whose H has been stretched.

  Args:
    config: The run's config, with its steered values.
    real: The real H.
    configured: The H that the run should have.
    merges: Of each fragment in the whole run, if that is known.
  """
  warnings, factor = [], real / configured
  cause = f"the real H is {real:,} instead of {configured:,}"
  if factor >= _WARNED_FACTOR and (keys := _list_keys_in_rounds(config)):
    warnings.append(
      f"{cause}, so a round stands for {factor:.1f} steps, and "
      f"{' and '.join(keys)} for {factor:.1f} times the tokens of a run near "
      "the store. Use stop.tokens and inner.clock='tokens', which mean the "
      "same on every network"
    )
  if merges is not None and merges < _FEW_MERGES and factor >= _WARNED_FACTOR:
    warnings.append(
      f"{cause}, which leaves each fragment only {merges} "
      f"merge{'s' * (merges != 1)} in the whole run. The loss will suffer. Use "
      "a nearer store or a faster link, or longer steps with a larger batch"
    )
  return warnings


def predict_merges(config: Config, commit: Commit) -> int | None:
  """Returns the merges of a fragment until `stop.tokens`, at today's pace."""
  if not (config.stop.tokens and commit.token_rate and commit.throttle):
    return None
  left = max(config.stop.tokens - commit.tokens, 0)
  left_ns = left * SECOND_NS // commit.token_rate
  last = commit.round + left_ns // max(commit.throttle.step_ns, 1)
  limit = numbering.find_global_step(
    numbering.get_warmup(commit), config.stop.rounds
  )
  return min(last, limit or last) // config.sync.interval_steps + 1


def _list_keys_in_rounds(config: Config) -> list[str]:
  keys = ["stop.rounds"] * bool(config.stop.rounds)
  inner, outer = config.inner, config.outer
  is_used = config.program != OWN_LOOP and inner.clock == "round"
  if is_used and (inner.schedule != "constant" or inner.warmup):
    keys.append("the inner schedule")
  if outer.schedule != "constant" or outer.warmup:
    keys.append("the outer schedule")
  return keys


def read_share(member: Member) -> float | None:
  """Returns the merged share of a learner's recent work, if it is known."""
  permille = member.merged_permille
  return permille / 1000 if isinstance(permille, int) else None


def describe_share(member: Member) -> str:
  """Returns that share for a table."""
  share = read_share(member)
  return "" if share is None else f"{share:.0%}"


def describe_waste(member: Member) -> str:
  """Returns the warning in a learner's heartbeat, which must have one."""
  share, name = read_share(member), f"learner {member.learner}"
  if share is None or share >= LOW_SHARE:  # It has applied nothing lately.
    return f"{name} is left out of most rounds: {member.unheard}"
  return f"{name} has only {share:.0%} of its work merged: {member.unheard}"
