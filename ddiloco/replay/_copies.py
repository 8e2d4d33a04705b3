"""Applies versions as learners did up to format 12, for replays of their logs.

They kept steps by a copy of the parameters. `Step.copies` made one if a version
was overdue, and `sync.keep_progress` made one with every update. The steps
since that copy were added to the new version.
"""

import functools

import jax
from msgspec.structs import replace

from ddiloco.engine._learner.updates import Pieces, Shardings
from ddiloco.engine.compute import JaxCompute
from ddiloco.engine.learner_arrays import LearnerArrays
from ddiloco.engine.learner_bytes import Encoded
from ddiloco.engine.ports import StepResult
from ddiloco.protocol.learner_types import ApplyFragments, Encode, Settle, Step


class CopyingArrays(LearnerArrays):
  """The arrays of such a learner. Their config must overwrite steps."""

  copies_updates = False

  @functools.cached_property
  def _overdue(self) -> dict[int, Pieces]:
    return {}

  @functools.cached_property
  def _sent(self) -> dict[tuple[int, int], tuple[Encode, dict[int, Pieces]]]:
    """The copies of each attempt, by its round and number."""
    return {}

  def step(self, command: Step) -> StepResult:
    """Copies the overdue fragments first."""
    self._overdue.update({p: self._copy(p) for p in command.copies})
    return super().step(command)

  def encode(self, command: Encode) -> Encoded:
    """Copies the fragments of a new update, if the learner did."""
    if self.copies_updates:
      before, copies = self._sent.get(
        (command.round, command.attempt - 1), (None, {})
      )
      if before is None or before.contributions != command.contributions:
        due = (item.fragment for item in command.contributions)
        copies = {p: self._copy(p) for p in due}
      self._sent[command.round, command.attempt] = command, copies
    return super().encode(command)

  def settle(self, command: Settle) -> None:
    """Forgets the copies of the attempts that were not merged."""
    for t, attempt in list(self._sent):
      if t == command.round and attempt != command.attempt:
        del self._sent[t, attempt]
    super().settle(command)

  def apply(self, command: ApplyFragments) -> None:
    """Overwrites the fragments, and adds the steps since their copies."""
    since = self._take_copies(command)
    own = {p: self._copy(p) for p in since}
    pieces = self._trainer.pieces
    with self._trainer.edit(since) as leaves:
      for p, copy in since.items():  # A blend is one with the copy.
        pieces.put(p, leaves, copy)
    super().apply(replace(command, kept_steps=0, kept_tokens=0))
    with self._trainer.edit(since) as leaves:
      for p, copy in since.items():
        add = _progress_adder(pieces.shardings[p])
        pieces.put(p, leaves, add(pieces.take(p, leaves), own[p], copy))

  def _take_copies(self, command: ApplyFragments) -> dict[int, Pieces]:
    overdue = {p: self._overdue.pop(p, ()) for p in command.fragments}
    copies = overdue if command.kept_steps else {}
    for t, attempt in list(self._sent):
      sent = self._sent[t, attempt][1]
      if t <= command.round and not sent.keys().isdisjoint(command.fragments):
        del self._sent[t, attempt]
        if t == command.round:
          copies |= sent
    return copies

  def _copy(self, p: int) -> Pieces:
    return self._trainer.pieces.copy(p, self._trainer.read())


class CopyingCompute(JaxCompute):
  """Makes `CopyingArrays`."""

  _arrays_type = CopyingArrays


@functools.cache
def _progress_adder(shardings: Shardings) -> jax.stages.Wrapped:
  def add_progress(merged: Pieces, own: Pieces, copy: Pieces) -> Pieces:
    triples = zip(merged, own, copy, strict=True)
    return tuple(new + (now - old) for new, now, old in triples)

  return jax.jit(add_progress, out_shardings=shardings)
