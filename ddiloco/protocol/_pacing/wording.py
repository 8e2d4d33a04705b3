"""Describes the real H and a learner's merged share to users."""

from ddiloco.protocol._interval import pace as pace_lib
from ddiloco.protocol._interval.pace import Pace
from ddiloco.protocol.messages import Commit, Member, Throttle

LOW_SHARE = 0.8  # of a learner's work that is merged; less gets a warning
_NOTABLE_FACTOR = (
  1.05  # A real H that is closer to the configured one is noise.
)
_CAUSES = {
  "store": "the store's requests are slow for these steps",
  "link": "the learners' links are slow for these steps",
  "syncer": "the syncer's merges are slow for these steps",
}


def compute_interval(pace: Pace, t: int, step_ns: int, first: int) -> int:
  """Returns the real H after round t, in a run that began with H = `first`."""
  configured = pace.find_interval(t, first)
  if not step_ns:
    return configured
  return max(configured, round(first * pace.least_ns / step_ns))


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
  real = compute_interval(pace, t, step_ns, first)
  configured = pace.find_interval(t, first)
  if pace.throttle is None or not is_stretched(real, configured):
    return f"H = {real}"
  return f"H = {real} (set to {configured}; {describe_cause(pace.throttle)})"


def describe_commit(commit: Commit, first: int) -> str:
  """Returns `describe_pace` as of a commit."""
  pace = pace_lib.read_commit(commit)
  return describe_pace(pace, commit.round, commit.step_ns, first)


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
