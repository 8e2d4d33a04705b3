"""A learner's arrays, where its parameters are the leaves of a user's loop.

Only the pieces of a fragment that is sent or replaced are converted. Anchors
are f32 whatever the leaves are, so they serve as the master copy.
"""

import contextlib
import dataclasses
import threading
from collections.abc import Iterable, Iterator, MutableSequence, Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import Sharding

from ddiloco.algo.codecs import Payload
from ddiloco.algo.downlink import step_adder
from ddiloco.algo.fragments import Layout
from ddiloco.engine.learner_arrays import LearnerArrays
from ddiloco.engine.learner_bytes import Encoded, copied
from ddiloco.engine.placing import DevicePieces
from ddiloco.live._loop import leaves as forms
from ddiloco.live._loop import ties as ties_lib
from ddiloco.live._loop.leaves import Form, Leaf, Leaves, Tree
from ddiloco.live._loop.ties import Ties
from ddiloco.protocol.learner_types import ApplyFragments, Encode, Step

Arrays = tuple[jax.Array, ...]
_F32 = np.dtype(np.float32)


@dataclasses.dataclass(slots=True)
class Turn:
  """The inputs of a loop's step, and afterwards its results."""

  tensors: Leaves | None = None
  run_tokens: int = 0
  tokens: int = 0
  metrics: dict[str, Any] | None = None
  samples: int = 1


class _Pieces(DevicePieces):
  """`DevicePieces` of leaves in any form; the pieces are f32."""

  def __init__(self, layout: Layout, homes: Sequence[Sharding]) -> None:
    self.homes = homes
    self._shapes = [spec.shape for spec in layout.tensors]
    specs: list[Any] = [
      jax.ShapeDtypeStruct(shape, _F32, sharding=home)
      for shape, home in zip(self._shapes, homes, strict=True)
    ]
    super().__init__(layout, specs)

  def form(self, i: int, leaf: Leaf) -> Form:
    """The form of tensor i."""
    return Form.of(leaf, self._shapes[i])

  def at_home(self, i: int, leaf: Leaf) -> jax.Array:
    """Tensor i at its home."""
    return forms.to_home(leaf, self.form(i, leaf), self.homes[i])

  def dtypes(self, p: int, leaves: Sequence[Leaf]) -> list[np.dtype]:
    """The types that the pieces of fragment p have in the leaves."""
    tensors = [piece.tensor for piece in self._pieces[p]]
    return [self.form(i, leaves[i]).device_dtype for i in tensors]

  def _own(
    self, pieces: Sequence[Any], leaves: Sequence[Leaf]
  ) -> dict[int, jax.Array]:
    tensors = sorted({piece.tensor for piece in pieces})
    return {i: self.at_home(i, leaves[i]) for i in tensors}

  def take(self, p: int, leaves: Sequence[Leaf]) -> Arrays:
    """See `DevicePieces`."""
    pieces = super().take(p, leaves)
    return forms.cast(pieces, [_F32] * len(pieces))

  def put(
    self, p: int, leaves: MutableSequence[Leaf], values: Sequence[jax.Array]
  ) -> None:
    """See `DevicePieces`."""
    tensors = [piece.tensor for piece in self._pieces[p]]
    before = {i: self.form(i, leaves[i]) for i in tensors}
    super().put(p, leaves, forms.cast(values, self.dtypes(p, leaves)))
    for i, form in before.items():
      leaves[i] = forms.from_home(leaves[i], form)


class LoopArrays(LearnerArrays):
  """A learner's arrays, with the steps of a loop elsewhere.

  The state is all of the loop's leaves by their paths.
  """

  _pieces: _Pieces
  _state: Leaves

  def attach(self, turn: Turn, tree: Tree, ties: Ties) -> None:
    """Gives the f32 state the forms of the leaves that the turn has."""
    assert turn.tensors is not None
    self._turn, self._tree, self._ties = turn, tree, ties
    self._index = {spec.path: i for i, spec in enumerate(self._layout.tensors)}
    self._cut = {
      self._layout.tensors[piece.tensor].path
      for p in range(self._layout.num_fragments)
      for piece in self._layout.pieces(p)
      if piece.axis is not None
    }
    homes = [self._state[name].sharding for name in self._index]
    self._pieces = _Pieces(self._layout, homes)
    self._placements = [self._pieces]
    self._moved = threading.Condition()
    self._shardings: list[Sharding | None] = []  # of the last step's leaves
    self._is_new = False  # whether the step's leaves are yet to be looked at
    self._state = tree.with_tensors(turn.tensors, self._state)
    turn.tensors = None

  @property
  def leaves(self) -> Leaves:
    """The loop's leaves as they are now."""
    return self._state

  def warm_up(self, first_sample: int) -> None:
    """Compiles what updates and commits need."""
    self._compile()

  def _leaves(self) -> list[Leaf]:
    return [self._state[name] for name in self._index]

  def _take(self, leaves: Sequence[Leaf]) -> None:
    self._state = self._state | dict(zip(self._index, leaves, strict=True))

  # --- Steps ----------------------------------------------------------------

  def step(self, command: Step) -> Any:
    """Readies the loop's turn."""
    if command.settings != self._settings:
      self._steer(command.settings)
    self._look()
    self._copy_overdue(command)
    self._ties.before_step(command.step, self._at_home)
    self._turn.tensors, self._turn.run_tokens = self._state, command.run_tokens
    return self._turn

  def prefetch(self, first_sample: int) -> None:
    """The data are the loop's."""

  def finish(self, result: Any) -> float:
    """Takes the step that the loop has dispatched."""
    self._state, self._is_new = result.tensors, True
    return super().finish(result)

  def _look(self) -> None:
    """Adapts to the leaves of a new step.

    Commands call this, so all processes of an island do it at the same point.
    """
    if not self._is_new:
      return
    self._is_new = False
    self._separate()
    shardings = [getattr(x, "sharding", None) for x in self._leaves()]
    if shardings != self._shardings:
      self._shardings = shardings
      self._follow_shardings()
    self._ties.after_step(self._at_home)

  def _separate(self) -> None:
    """Copies an array that has several paths, if one of them is donated."""
    leaves = self._state.values()
    if not self._cut or len(set(map(id, leaves))) == len(leaves):
      return
    for group in ties_lib.shared(self._state, self._state):
      copies = {x: copied(self._state[x]) for x in group if x in self._cut}
      self._state = self._state | copies

  # --- Shardings that change ------------------------------------------------

  def _follow_shardings(self) -> None:
    homes = list(self._tree.homes(self._state).values())
    old = zip(self._pieces.homes, self._layout.tensors, strict=True)
    if all(
      new.is_equivalent_to(home, len(spec.shape))
      for new, (home, spec) in zip(homes, old, strict=True)
    ):
      return
    with self._moved:
      self._pieces = _Pieces(self._layout, homes)
      self._placements.append(self._pieces)
      self._moved.notify_all()
    for p, anchors in enumerate(self._anchors):
      self._anchors[p] = self._here(p, anchors)
      if (held := self._held.get(p)) and held.tensors is anchors:
        self._held[p] = held._replace(tensors=self._anchors[p])
    self._compile()

  def _here(self, p: int, arrays: Sequence[Leaf]) -> Arrays:
    """Pieces of fragment p, where they belong now."""
    return tuple(map(forms.moved, arrays, self.shardings(p)))

  @property
  def placement(self) -> int:
    """See `LearnerArrays`."""
    return len(self._placements) - 1

  def shardings(
    self, p: int, placement: int | None = None
  ) -> tuple[Sharding, ...]:
    """See `LearnerArrays`; waits for a placement that is yet to come."""
    if placement is None:
      return self._pieces.shardings[p]
    with self._moved:
      self._moved.wait_for(lambda: placement < len(self._placements))
    return self._placements[placement].shardings[p]

  # --- Commits --------------------------------------------------------------

  def _is_cheap_to_check(self, p: int) -> bool:
    return False  # The version may wait behind a step that runs ahead.

  def add_shares(self, t: int, p: int, steps: Sequence[Arrays]) -> None:
    """See `LearnerArrays`. The shardings may have changed since a delivery."""
    self._look()
    where = [spec.sharding for spec in self.step_specs(p)]
    moved = [tuple(map(forms.moved, shares, where)) for shares in steps]
    super().add_shares(t, p, moved)

  def _added(self, p: int, anchors: Arrays, step: Payload) -> Arrays:
    assert self.downlink is not None
    where = self.shardings(p)  # another thread may change them
    anchors = tuple(map(forms.moved, anchors, where))
    adder = step_adder(self.downlink.codec, where)
    return adder(anchors, step)

  def apply(self, command: ApplyFragments) -> None:
    """See `LearnerArrays`."""
    self._look()
    for p in command.fragments:
      params, anchors = self._fetched[command.round, p]
      here = self._here(p, params), self._here(p, anchors)
      self._fetched[command.round, p] = here
      if p in self._counted:
        t, answered = self._counted[p]
        self._counted[p] = t, self._here(p, answered)
      if p in self._copies:
        self._copies[p] = self._here(p, self._copies[p])
    with self._keeping_ties(command.fragments):
      super().apply(command)

  @contextlib.contextmanager
  def _keeping_ties(self, fragments: Iterable[int]) -> Iterator[None]:
    """Tied tensors that are equal before these fragments change stay equal."""
    if not self._ties.groups:
      yield
      return
    layout = self._layout
    changed = {
      layout.tensors[piece.tensor].path
      for p in fragments
      for piece in layout.pieces(p)
    }
    equal = {
      (first, other): ties_lib.are_equal(*map(self._at_home, (first, other)))
      for first, *others in self._ties.groups
      for other in others
      if first in changed or other in changed
    }
    yield
    for (first, other), flag in equal.items():
      i = self._index[other]
      form = self._pieces.form(i, self._state[other])
      tensor = ties_lib.following(flag, *map(self._at_home, (first, other)))
      tensor = forms.moved(tensor, self._pieces.homes[i])
      self._state = self._state | {other: forms.from_home(tensor, form)}

  def _at_home(self, name: str) -> jax.Array:
    return self._pieces.at_home(self._index[name], self._state[name])

  # --- Updates --------------------------------------------------------------

  def encode(self, command: Encode) -> Encoded:
    """See `LearnerArrays`."""
    self._look()
    return super().encode(command)

  def _step_eagerly(
    self, t: int, due: Iterable[int], leaves: list[Leaf]
  ) -> None:
    with self._keeping_ties(due):
      super()._step_eagerly(t, due, leaves)

  def _encode_fragment(
    self, p: int, leaves: Sequence[Leaf], t: int, attempt: int
  ) -> Any:
    residual: Sequence[Leaf] = self._residuals[p]
    where = self._residual_shardings(p)
    self._residuals[p] = tuple(map(forms.moved, residual, where))
    return super()._encode_fragment(p, leaves, t, attempt)

  def _origin(self, p: int, leaves: Sequence[Leaf]) -> Arrays:
    """The anchors as the loop has got them.

    Otherwise their rounding would count as training, and would undo every outer
    step that is too small for the loop's type.
    """
    anchors = self._anchors[p]
    rounded = forms.cast(anchors, self._pieces.dtypes(p, leaves))
    return forms.cast(rounded, [_F32] * len(anchors))

  def copy_state(self, last: bool = False) -> Any:
    """The run's tensors, as a snapshot or a peer takes them."""
    self._look()
    homes = dict(zip(self._index, self._pieces.homes, strict=True))
    return copied(self._tree.tensors(self._state, homes))
