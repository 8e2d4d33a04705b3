"""Measures a loop's gradient sizes, by which the merge weights its values.

A JAX loop lends its optimizer's state for one call of `Island.step`, because
its next step may donate that. A PyTorch tensor measures its own gradients.

Each fragment's last sizes are kept. They serve the updates that a loop sends
while it leaves, when it lends no state.
"""

import contextlib
import functools
from collections.abc import Collection, Iterator, Sequence
from typing import cast

import jax
import numpy as np

from ddiloco.algo.coders import Array
from ddiloco.algo.finite import format_paths
from ddiloco.algo.fragments import Layout, named_leaves
from ddiloco.config import Config
from ddiloco.engine.arrays import size_bytes
from ddiloco.engine.learner.moments import SizeMeter
from ddiloco.engine.learner.squares import Squares, find_squares, list_unread
from ddiloco.live.log import logger
from ddiloco.loop.interfaces import InPlaceLeaf, Moment
from ddiloco.loop.leaves import Leaf, Shape
from ddiloco.loop.pending import Pending

_REMEDY = (
  "Pass the optimizer's state as the step has returned it, such as "
  "state.opt_state. A PyTorch optimizer is found without this argument."
)


def check_state(opt_state: object, paths: Collection[str]) -> None:
  """Raises unless this may be the state for parameters with these paths."""
  leaves = dict(named_leaves(opt_state))
  has_numbers = any(
    hasattr(x, "shape") or isinstance(x, int | float) for x in leaves.values()
  )
  if jax.tree_util.all_leaves([opt_state]) or (leaves and not has_numbers):
    kind = type(opt_state).__name__
    raise TypeError(f"opt_state is of the type {kind}. {_REMEDY}")
  if leaves.keys() == set(paths):
    raise ValueError(f"opt_state has the structure of params. {_REMEDY}")
  if any(isinstance(x, jax.Array) and x.is_deleted() for x in leaves.values()):
    raise ValueError(f"opt_state has arrays that were donated. {_REMEDY}")


class GradientSizes:
  """The sizes of each fragment. All processes of an island take part."""

  def __init__(self, config: Config, layout: Layout, is_in_place: bool) -> None:
    self._layout, self._are_sent = layout, size_bytes.are_sent(config)
    self._meter = (_InPlaceMeter if is_in_place else SizeMeter)(layout)
    self._state: object = None  # while it is lent
    self._has_had_state = False
    self._last: dict[int, Array | Pending] = {}  # by fragment

  @contextlib.contextmanager
  def lend(self, opt_state: object) -> Iterator[None]:
    """Lets `measure` read this state, if it is not None, within the block."""
    if opt_state is not None and self._are_sent and not self._has_had_state:
      self._has_had_state = True
      self._prepare(opt_state)
    self._state = opt_state
    try:
      yield
    finally:
      self._state = None

  def _prepare(self, opt_state: object) -> None:
    if isinstance(self._meter, SizeMeter):
      self._meter.compile(opt_state)
    pairs = zip(self._layout.tensors, self._layout.assignment, strict=True)
    merged = [tensor for tensor, fragments in pairs if fragments is not None]
    if paths := list_unread(opt_state, merged):
      logger.warning(
        "opt_state has no moments with the paths and shapes of params, for %s. "
        "So the merge cannot tell which of their values this learner needs. "
        'SGD needs none. Otherwise pass opt_state={"nu": squares}, where '
        "squares has the structure of params.",
        format_paths(paths),
      )

  def measure(self, p: int, leaves: Sequence[Leaf]) -> Array | None:
    """Returns fragment p's newest sizes, given the layout's tensors.

    Those of `InPlaceLeaf`s are no array until `np.asarray` has read them.
    """
    sizes: Array | Pending | None = None
    if isinstance(self._meter, _InPlaceMeter):
      sizes = self._meter.measure(self._state, p, leaves)
    elif self._state is not None:
      sizes = self._meter.measure(self._state, p)
    if sizes is not None:
      self._last[p] = sizes
    return cast(Array | None, self._last.get(p))


class _Vector(Pending):
  """A fragment's sizes, which the thread that reads them puts together."""

  def __init__(
    self, parts: Sequence[Pending | None], shapes: Sequence[Shape]
  ) -> None:
    self._pieces = list(zip(parts, shapes, strict=True))

  def is_ready(self) -> bool:
    return all(x.is_ready() for x, _ in self._pieces if x)

  def block_until_ready(self) -> None:
    self.read()

  def read(self) -> np.ndarray:
    return self._values

  @functools.cached_property
  def _values(self) -> np.ndarray:
    unknown = size_bytes.make_unknown
    parts = [x.read() if x else unknown((s,)) for x, s in self._pieces]
    return np.concatenate(parts)


class _InPlaceMeter:
  """Like `SizeMeter`, for leaves that reduce the moments on their devices.

  With hundreds of small tensors, that would lengthen the loop's pause by over a
  tenth. Moments change slowly, so it skips every other update of a fragment.
  """

  def __init__(self, layout: Layout) -> None:
    self._layout = layout
    self._fresh: set[int] = set()  # the fragments to skip once
    self._structure: object = jax.tree.structure(None)  # of the last state
    self._found: list[Squares | None] = [None] * len(layout.tensors)

  def measure(
    self, state: object, p: int, leaves: Sequence[InPlaceLeaf]
  ) -> Pending | None:
    if p in self._fresh:
      self._fresh.remove(p)
      return None
    arrays, found = self._flatten(state), []
    for piece in self._layout.pieces(p):
      given = self._found[piece.tensor]
      moment = given and Moment(given.kind, [arrays[i] for i in given.leaves])
      found.append(leaves[piece.tensor].measure_sizes(piece.index, moment))
    if not any(found):
      return None
    self._fresh.add(p)
    return _Vector(found, self._layout.shapes(p))

  def _flatten(self, state: object) -> list[object]:
    arrays, structure = jax.tree.flatten(state)
    if structure != self._structure:
      self._found = find_squares(state, self._layout.tensors)
      self._structure = structure
    return arrays
