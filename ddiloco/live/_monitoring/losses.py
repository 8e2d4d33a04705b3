"""Follows a run's losses for the console, and warns once of each jump."""

import pathlib

from ddiloco.live._monitoring import problems
from ddiloco.protocol._guard.losses import is_known
from ddiloco.protocol._guard.scales import LOSS_UNIT
from ddiloco.protocol._steering import course
from ddiloco.protocol.messages import Commit
from ddiloco.report import _numbering
from ddiloco.report._diagnostics import losses
from ddiloco.report._display.losses import HeldOutFile

_POINTS_MAX = 4096  # of a learner's curve; then every other one is dropped


class _Curve:
  """A learner's losses over the whole run, at a bounded number of points."""

  def __init__(self) -> None:
    self.rounds: list[int] = []
    self.losses: list[float] = []
    self._gap = 1  # rounds between two points, at least

  def add(self, t: int, loss: float) -> None:
    if self.rounds and t < self.rounds[-1] + self._gap:
      return
    self.rounds.append(t)
    self.losses.append(loss)
    if len(self.rounds) > _POINTS_MAX:
      self.rounds, self.losses = self.rounds[::2], self.losses[::2]
      self._gap *= 2


class LossTracker:
  """Checks the held-out losses in a workdir, and the losses in commits."""

  def __init__(self, workdir: pathlib.Path, interval: int) -> None:
    self._interval = interval  # the rounds over which a commit's loss is a mean
    self._held_out = HeldOutFile(workdir)
    self._judged = 0  # the number of its losses at the last check
    self._curves: dict[int, _Curve] = {}
    # The round up to which each kind of warning has been given for each curve.
    self._warned: dict[tuple[int | None, str], int] = {}

  def note(self, commit: Commit | None) -> None:
    """Remembers the training losses that a commit reports."""
    # Closing rounds repeat the last loss, which would look like a lasting rise.
    if not commit or course.is_closing(course.of(commit).closing, commit.round):
      return
    for m, conduct in problems.get_conduct(commit).items():
      if is_known(conduct):
        curve = self._curves.setdefault(m, _Curve())
        t = _numbering.count_rounds(course.of(commit), conduct.round)
        curve.add(t, conduct.loss / LOSS_UNIT)

  def find_new_warnings(self) -> list[str]:
    """Returns the warnings that it has not returned before.

    Like the report, it judges training losses only without a held-out one.
    """
    if held_out := self._held_out.read():
      if len(held_out) == self._judged:
        return []
      self._judged, last = len(held_out), max(x.round for x in held_out)
      pairs = [(x.round, x.loss) for x in held_out]
      return self._keep_new(None, last, losses.check_held_out(pairs))
    curves = {
      m: losses.check_training(m, x.rounds, x.losses, window=self._interval)
      for m, x in self._curves.items()
    }
    texts = []
    for m, found in losses.combine(curves).items():
      texts += self._keep_new(m, self._curves[m].rounds[-1], found)
    return texts

  def _keep_new(
    self, curve: int | None, last: int, found: list[losses.LossWarning]
  ) -> list[str]:
    new = [x for x in found if x.at > self._warned.get((curve, x.kind), -1)]
    self._warned |= {(curve, x.kind): last for x in new}
    return [x.text for x in new]
