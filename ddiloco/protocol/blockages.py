"""Decides when a fragment that keeps failing ends its learner.

Rounds are committed in order. So one fragment whose updates never arrive stops
the whole run, unless peers send theirs. Failures are counted for each fragment,
because the successes of the others say nothing about it.

A learner ends in these cases:

- A fragment's update was not finite in three rounds in a row, so new versions
  do not cure it.
- It was not finite in six attempts for one round, over `live.dead_after_s`. No
  peer has closed that round, so no new version will come.
- The syncer has rejected it for another reason, or the store has not taken it,
  16 times in a row over `live.dead_after_s`.

A failed write counts only if another update has been stored since the last one,
which does not happen in an outage. These counts begin again whenever a fragment
is stored after a failure, because the store then fails at random.

If the store refuses only one fragment's updates, a lone learner usually waits
as in an outage.
"""

import enum
from collections.abc import Collection, Iterable

from msgspec.structs import replace

from ddiloco.config.types import Refusal
from ddiloco.protocol.wire import Frozen

# The reasons for a learner's `Stop` begin with these.
DIVERGED = "its parameters are not finite"
BLOCKED = "its updates cannot be merged"
REASONS = DIVERGED, BLOCKED
# The syncer's refusals that are due to an update's content. The others come
# from delays, outages or the guard, or concern an object of somebody else.
REJECTIONS = (
  Refusal.NON_FINITE,
  Refusal.MALFORMED,
  Refusal.LAYOUT,
  Refusal.CODEC,
  Refusal.SIZE,
  Refusal.CHECKSUM,
)
_ROUNDS_MAX = 3
_ATTEMPTS_MAX = 6
_FAILURES_MAX = 16


class Cause(enum.StrEnum):
  """Why a fragment's update has failed."""

  VALUES = "values"  # The learner has found that it is not finite.
  ENCODING = "encoding"  # The syncer has found that its payload is not.
  REJECTED = "rejected"  # The syncer has refused it for another reason.
  STORE = "store"  # It could not be written.


class UpdateRejected(Frozen, frozen=True):
  """An event: a commit or the lease says that the syncer refused an update."""

  round: int
  attempt: int
  refusal: Refusal  # one of `REJECTIONS`
  reason: str  # It names the tensors.
  fragments: tuple[int, ...]  # those that are at fault


class Blockage(Frozen, frozen=True):
  """The failures in a row of one fragment's updates."""

  fragment: int
  cause: Cause
  reason: str  # of the newest failure
  round: int  # of the newest failure
  since_ns: int  # of the first failure
  failures: int = 1
  rounds: int = 1  # that had a failure
  attempts: int = 1  # that have failed in the newest of them
  is_retried: bool = False  # A later round's update has been sent.
  is_singled_out: bool = False  # Another update has been stored since.


Blockages = tuple[Blockage, ...]  # ascending by fragment


def add(blockages: Blockages, failures: Iterable[Blockage]) -> Blockages:
  """Counts new failures, each of which is given as a first one."""
  known = {x.fragment: x for x in blockages}
  for failure in failures:
    before = known.get(failure.fragment)
    known[failure.fragment] = _follow(before, failure) if before else failure
  return tuple(known[p] for p in sorted(known))


def _follow(before: Blockage, failure: Blockage) -> Blockage:
  if failure.cause is Cause.STORE and not (
    before.cause is Cause.STORE and before.is_singled_out
  ):
    return replace(before, is_retried=False)  # It may be an outage.
  are_numeric = _is_numeric(before) and _is_numeric(failure)
  if before.cause is not failure.cause and not are_numeric:
    return failure
  is_same_round = failure.round == before.round
  return replace(
    failure,
    since_ns=before.since_ns,
    failures=before.failures + 1,
    rounds=before.rounds + (not is_same_round),
    attempts=max(failure.attempts, before.attempts + 1 if is_same_round else 1),
  )


def note_new_round(blockages: Blockages, due: Collection[int]) -> Blockages:
  """Takes a round's first attempt, and forgets failures that did not recur."""
  return tuple(
    replace(x, is_retried=True) if x.fragment in due else x
    for x in blockages
    if not (x.fragment in due and x.is_retried)
  )


def note_stored(blockages: Blockages, due: Collection[int]) -> Blockages:
  """Takes an update that has been written. The syncer may still reject it."""
  is_random = any(
    x.cause is Cause.STORE and x.fragment in due for x in blockages
  )
  return tuple(
    replace(x, is_singled_out=True)
    for x in blockages
    if not (x.cause is Cause.VALUES and x.fragment in due)
    if not (x.cause is Cause.STORE and is_random)
  )


def note_merged(blockages: Blockages, due: Collection[int]) -> Blockages:
  """Takes an update that a commit has merged."""
  return tuple(x for x in blockages if x.fragment not in due)


def find_lasting(blockages: Blockages, now_ns: int, patience_ns: int) -> str:
  """Returns the reason to end the learner, or "" if there is none."""
  for x in blockages:
    is_old = now_ns - x.since_ns >= patience_ns
    if not _is_numeric(x):
      is_lasting = is_old and x.failures >= _FAILURES_MAX
    else:
      is_stuck = is_old and x.attempts >= _ATTEMPTS_MAX
      is_lasting = is_stuck or x.rounds >= _ROUNDS_MAX
    if is_lasting:
      return describe(x.cause, x.reason)
  return ""


def classify(refusal: Refusal) -> Cause:
  """Returns the cause for one of the syncer's `REJECTIONS`."""
  return Cause.ENCODING if refusal is Refusal.NON_FINITE else Cause.REJECTED


def describe(cause: Cause, reason: str) -> str:
  """Returns what the learner's error and `ddiloco status` say of a failure."""
  prefix = DIVERGED if cause is Cause.VALUES else BLOCKED
  return f"{prefix}: {reason}" if reason else prefix


def is_described(text: str) -> bool:
  """Whether a text comes from `describe`, and so names tensors."""
  return text.startswith(tuple(f"{prefix}: " for prefix in REASONS))


def advise(text: str) -> str:
  """Returns the remedy for a failure that `describe` has put into words."""
  if text.startswith(DIVERGED):
    return (
      "Lower the learning rate, or correct what computes these values. A "
      "constant that is not finite belongs in sync.frozen"
    )
  return (
    "If their encoding is not finite, lower the learning rate, or correct or "
    "change codec.up. Otherwise check the store and this learner's link to it"
  )


def _is_numeric(blockage: Blockage) -> bool:
  return blockage.cause in (Cause.VALUES, Cause.ENCODING)
