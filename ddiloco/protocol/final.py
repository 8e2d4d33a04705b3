"""Decides whether the loops' last weights can stand for the newest commit.

A merge rounds and extrapolates. A mean of the loops' last weights does neither,
so it is the better final model, but only if it has the same steps as the merge.
That needs two things:

- The guard has accepted all steps in each of its terms.
- Each merged step is in at least one term.

If either is in doubt, the newest commit is the final model; see
`ddiloco.live.run.constraints`.

The mean is taken for each fragment, and follows its last merges. The weights
with the newest anchor contain all merges up to it, and count as their update
would. Other weights count only by what was merged of them after that anchor.
"""

from collections.abc import Sequence
from typing import Annotated, NamedTuple

import msgspec
from msgspec.structs import replace

from ddiloco.protocol import keys
from ddiloco.protocol.guard import conduct
from ddiloco.protocol.learner_types import LearnerState
from ddiloco.protocol.messages import Commit
from ddiloco.protocol.wire import Frozen

Start = tuple[int, int]  # a learner's ID, and the number of its start
Weight = Annotated[float, msgspec.Meta(ge=0, le=1e300)]


class LastFragment(Frozen, frozen=True, array_like=True):
  """The steps that a fragment of a loop's last weights has over its anchor."""

  anchor: int
  weight: Weight  # of an update with all of those steps
  merged: int  # the last version that has merged some of them; else the anchor
  merged_weight: Weight  # of the update in that version
  is_complete: bool  # whether that update had the last step


class Offer(Frozen, frozen=True):
  """The last weights of one start of a learner. Times are global steps."""

  KIND = "last-weights"
  start: Start
  base: int  # The weights contain all commits up to this one.
  end: int | None = None  # the commit that it left at; None: not stored yet
  beat: int = 0  # It rises until then.
  fragments: tuple[LastFragment, ...] = ()  # Without them, it has no weights.


class Final(Frozen, frozen=True):
  """Whose last weights make up the run's model."""

  KIND = "final"
  run_id: str
  round: int  # the global step of its commit
  number: int  # among the records of that commit; the highest one holds
  terms: Annotated[tuple[tuple[Start, Weight], ...], msgspec.Meta(min_length=1)]
  considered: tuple[Start, ...]  # the terms, and those that were left out
  has_peers: bool  # whether other learners seemed to train on
  # The terms' weights in each fragment, unless they are those of `terms`.
  shares: tuple[tuple[Weight, ...], ...] = ()

  @property
  def key(self) -> str:
    """Its key, with which those of its copy and of the means begin."""
    return keys.final(self.round, self.number)

  def list_terms(self, p: int) -> dict[Start, float]:
    """Returns the terms of fragment p, with their weights."""
    starts, weights = zip(*self.terms, strict=True)
    pairs = zip(starts, self.shares[p] if self.shares else weights, strict=True)
    return {start: weight for start, weight in pairs if weight > 0}


class LastStep(NamedTuple):
  """A loop's last step."""

  state: LearnerState  # during that step
  tokens: int


def announce(step: LastStep) -> Offer:
  """Returns the offer of a loop that begins to leave."""
  state = step.state
  lacking = [x.seen - 1 for x in state.fragments if x.seen > x.anchor]
  start = state.learner, state.incarnation
  return Offer(start, min(lacking, default=state.seen))


def describe(step: LastStep, end: LearnerState) -> Offer:
  """Returns the offer of a loop whose learner has ended in this state."""
  fragments = []
  for view, last in zip(step.state.fragments, end.fragments, strict=True):
    merge = last.last_merge
    if merge is None or merge.version <= view.anchor:
      merged = view.anchor, 0.0, False
    else:
      weight = _weigh(merge.tokens, merge.steps)
      merged = merge.version, weight, merge.last_step == end.step
    own = _weigh(view.tokens + step.tokens, view.steps + 1)
    fragments.append(LastFragment(view.anchor, own, *merged))
  return replace(announce(step), end=end.seen, fragments=tuple(fragments))


def _weigh(tokens: int, steps: int) -> float:
  return tokens**2 / steps


def is_sound(offer: Offer, commit: Commit) -> bool:
  """Whether an offer has weights, and the guard has not acted against them."""
  record = conduct.find(conduct.read(commit), offer.start[0])
  is_judged = max(record.refused_round, record.limited_round) > offer.base
  return len(offer.fragments) == len(commit.fragments) and not is_judged


def _is_accepted(offer: Offer, commit: Commit) -> bool:
  """Whether an offer is sound, and no round has closed without its steps."""
  pairs = zip(offer.fragments, commit.fragments, strict=True)
  return is_sound(offer, commit) and all(
    x.is_complete or x.merged == ref.version for x, ref in pairs
  )


def propose(
  offers: Sequence[Offer], commit: Commit, number: int, *, has_peers: bool
) -> Final | None:
  """Returns the final model of these stored offers, if they allow one."""
  ordered = sorted(offers, key=lambda x: x.start)
  newest = {x.start[0]: x for x in ordered}
  accepted = [x for x in newest.values() if _is_accepted(x, commit)]
  if not accepted or _lacks_merged_steps(accepted, commit):
    return None
  rows = [
    _share([x.fragments[p] for x in accepted])
    for p in range(len(commit.fragments))
  ]
  columns = zip(accepted, zip(*rows, strict=True), strict=True)
  weights = {x.start: column for x, column in columns if any(column)}
  shares = tuple(zip(*weights.values(), strict=True))
  if not (shares and all(map(any, shares))):
    return None  # No learner sends such an offer.
  return Final(
    commit.run_id,
    commit.round,
    number,
    tuple((start, max(column)) for start, column in weights.items()),
    tuple(x.start for x in ordered),
    has_peers,
    shares if len(weights) > 1 else (),
  )


def _lacks_merged_steps(accepted: Sequence[Offer], commit: Commit) -> bool:
  """Whether a learner without an offer was merged after all offers' steps."""
  base = max(x.base for x in accepted)
  starts = {x.start for x in accepted}
  return any(
    x.round > base and (x.learner, x.life) not in starts
    for x in conduct.read(commit).learners
  )


def _share(fragments: Sequence[LastFragment]) -> list[float]:
  """Returns the weight of each offer in one fragment."""
  anchor = max(x.anchor for x in fragments)
  return [
    x.weight if x.anchor == anchor else x.merged_weight * (x.merged > anchor)
    for x in fragments
  ]
