"""The interface of whatever watches a loop's steps, in its first process."""

import dataclasses
from typing import NamedTuple

import jax

from ddiloco.live.run.constraints import Findings
from ddiloco.loop.leaves import Leaves
from ddiloco.loop.mending import Range
from ddiloco.loop.pending import Pending
from ddiloco.protocol.learner_types import LearnerState
from ddiloco.protocol.rules import Rules


class Progress(NamedTuple):
  """The learner's machine after a step."""

  state: LearnerState
  rules: Rules
  advice: str  # why much of its work is not merged, as its heartbeat says


@dataclasses.dataclass(slots=True)
class LoopStep:
  """One call of `Island.step`."""

  leaves: Leaves  # as the step has left them; afterwards, those for the next
  tokens: int = 1
  metrics: dict[str, float] = dataclasses.field(default_factory=dict)
  marker: jax.Array | Pending | None = None  # It is ready when the step is.
  first_losses: list[float] | None = None  # once, when there are enough
  opt_state: object = None  # as the loop has passed it
  holds_weights: bool | None = False  # from `JumpCheck`; None: undecided
  # The ranges to which the steps clip tensors; `BoundCheck` fills them in.
  bounds: dict[str, Range] = dataclasses.field(default_factory=dict)
  findings: Findings = dataclasses.field(default_factory=dict)  # likewise
  # These are known after the step.
  round: int = 0
  interval: int = 0  # H, as of that round
  progress: Progress | None = None


class Observer:
  """`Island.step` calls a list of these in order, and afterwards in reverse."""

  def before_step(self, step: LoopStep) -> None:
    """Sees a step before the learner does; an error ends the island."""

  def after_step(self, step: LoopStep) -> None:
    """Sees the step once versions are applied; it must not raise."""

  def close(self, *, has_failed: bool) -> None:
    """Ends its work when the island leaves."""
