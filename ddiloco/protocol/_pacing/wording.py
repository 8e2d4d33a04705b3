"""Describes the real H and a learner's merged share to users."""

import re

from ddiloco.config import OWN_LOOP, Config
from ddiloco.protocol._interval import numbering
from ddiloco.protocol._interval import pace as pace_lib
from ddiloco.protocol._interval.pace import Pace
from ddiloco.protocol.messages import Commit, Member, Throttle
from ddiloco.types import SECOND_NS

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
