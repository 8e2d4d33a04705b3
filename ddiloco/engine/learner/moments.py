"""Reduces an optimizer's state to the gradient sizes that an update carries.

One program reads the moments of a fragment's pieces where they are, and returns
one short vector (see `arrays.size_bytes`). Nothing is kept between two updates,
so the sizes depend on the training state alone.
"""

import contextlib
import dataclasses
import functools
import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec, Sharding
from jax.tree_util import KeyPath

from ddiloco.algo import compiling, importance
from ddiloco.algo.coders import Array, Shape
from ddiloco.algo.fragments import Layout, TensorSpec, named_leaves
from ddiloco.algo.meshes import automatic
from ddiloco.config import Config
from ddiloco.engine.arrays import size_bytes, slicing
from ddiloco.engine.arrays.programs import Program
from ddiloco.engine.learner import squares as squares_lib
from ddiloco.engine.learner.squares import Kind, Squares
from ddiloco.engine.loading import Model

_SMALL_VALUES = 1 << 15  # Up to this size, compiling is what takes the time.
_logger = logging.getLogger("ddiloco")


class _Piece(NamedTuple):
  """What a program must know of a piece, whose start is an argument."""

  shape: Shape
  whole: Shape  # of its tensor
  axis: int | None
  kind: Kind | None  # None: it has no squares
  arrays: tuple[int, ...]  # positions among the program's arrays


class _Plan(NamedTuple):
  """How a fragment is measured, as long as the state keeps its structure."""

  pieces: tuple[_Piece, ...]
  starts: np.ndarray
  # The state's structure as far as it leads to the program's arrays. Walking
  # all of it for each fragment would take longer than the sums of small ones.
  branches: jax.tree_util.PyTreeDef
  ends: tuple[int, ...]  # positions of those arrays among the branches' ends


class SizeMeter:
  """Measures fragments in any pytree that holds an optimizer's state."""

  def __init__(
    self,
    layout: Layout,
    tensors: Sequence[TensorSpec] | None = None,
    select: Callable[[Any], object] = lambda state: state,
  ) -> None:
    """Takes the fragments that it measures.

    `tensors` are those of the layout, under the paths that their moments
    follow. `select` returns the pytree to search, given a state.
    """
    self._layout, self._tensors = layout, tensors or layout.tensors
    self._select = select
    self._structure: object = None  # of the last state
    self._plans: list[_Plan | None] = []
    self._has_failed = False

  def measure(self, state: object, p: int) -> jax.Array | None:
    """Dispatches fragment p's sizes; None if the state does not tell them."""
    if not self._has_failed:
      with self._surviving():
        program = self._make_program(self._select(state), p)
        return program and program.function(*program.args)
    return None

  def compile(self, state: object) -> None:
    """Compiles what `measure` runs for such a state."""
    programs = {x.key: x for x in self.list_programs(state).values()}
    with self._surviving():
      for program in programs.values():
        program.lower().compile()

  def list_programs(self, state: object) -> dict[int, Program]:
    """Returns the abstract programs by fragment. The state may be abstract."""
    programs = {}
    with self._surviving():
      state = self._select(state)
      self._follow(state)
      for p, plan in enumerate(self._plans):
        if plan is not None:
          name, function, arguments = _make_program(plan, state)
          abstract = jax.tree.map(_describe, arguments)
          programs[p] = Program(name, function, abstract)
    return programs

  def _make_program(self, state: object, p: int) -> Program | None:
    if self._plans and (plan := self._plans[p]):
      with contextlib.suppress(ValueError):  # The structure has changed.
        return _make_program(plan, state)
    self._follow(state)
    plan = self._plans[p]
    return plan and _make_program(plan, state)

  def _follow(self, state: object) -> None:
    structure = jax.tree.structure(state)
    if self._plans and structure == self._structure:
      return
    found = squares_lib.find_squares(state, self._tensors)
    paths = [path for path, _ in jax.tree.leaves_with_path(state)]
    self._plans = [
      _make_plan(self._layout, p, found, state, paths)
      for p in range(self._layout.num_fragments)
    ]
    self._structure = structure

  @contextlib.contextmanager
  def _surviving(self) -> Iterator[None]:
    """A user's state may hold anything, and the run works without sizes."""
    try:
      yield
    except Exception as error:
      if not self._has_failed:
        _logger.warning(
          "this learner's updates carry no gradient sizes, because its "
          "optimizer's state cannot be read: %s: %.300s",
          type(error).__name__,
          error,
        )
      self._has_failed = True


def make_meter(config: Config, model: Model) -> SizeMeter | None:
  """Returns the meter for a program's states, if the run uses sizes."""
  if not size_bytes.are_sent(config):
    return None
  program, layout = model.program, model.layout
  if hasattr(program, "gradient_squares"):
    return SizeMeter(
      layout, select=lambda x: {"nu": program.gradient_squares(x)}
    )
  # A program may rearrange the parameters that it hands out, but their moments
  # follow the paths that they have in its state.
  paths = {id(leaf): path for path, leaf in named_leaves(model.state)}
  params = jax.tree.leaves(program.params(model.state))
  tensors = [
    dataclasses.replace(spec, path=paths.get(id(leaf), spec.path))
    for leaf, spec in zip(params, layout.tensors, strict=True)
  ]
  return SizeMeter(layout, tensors)


def _describe(leaf: object) -> object:
  """An array's shape and sharding, which do not keep its memory alive."""
  if not isinstance(leaf, jax.Array | np.ndarray):
    return leaf
  where = getattr(leaf, "sharding", None)
  return jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=where)


def _make_plan(
  layout: Layout,
  p: int,
  found: Sequence[Squares | None],
  state: object,
  paths: Sequence[KeyPath],
) -> _Plan | None:
  needed: dict[KeyPath, int] = {}  # with their positions in the program
  pieces = []
  for piece, shape in zip(layout.pieces(p), layout.shapes(p), strict=True):
    kind, leaves = found[piece.tensor] or (None, ())
    arrays = tuple(needed.setdefault(paths[i], len(needed)) for i in leaves)
    whole = layout.tensors[piece.tensor].shape
    pieces.append(_Piece(shape, whole, piece.axis, kind, arrays))
  if not needed:
    return None
  nodes = {path[:depth] for path in needed for depth in range(len(path))}
  ends, branches = jax.tree.flatten_with_path(
    state, lambda path, _: path not in nodes, is_leaf_takes_path=True
  )
  positions = {path: i for i, (path, _) in enumerate(ends)}
  starts = np.array([x.start for x in layout.pieces(p)], np.int32)
  own = tuple(positions[path] for path in needed)
  return _Plan(tuple(pieces), starts, branches, own)


def _make_program(plan: _Plan, state: object) -> Program:
  ends = plan.branches.flatten_up_to(state)
  arrays = tuple(_make_automatic(ends[i]) for i in plan.ends)
  shardings = tuple(getattr(x, "sharding", None) for x in arrays)
  function = _jit_measure(plan.pieces, shardings)
  return Program("measure gradients", function, (arrays, plan.starts))


def _make_automatic(leaf: Any) -> Any:
  """Lets the compiler choose the shardings of what follows; copies nothing."""
  where = getattr(leaf, "sharding", None)
  if not isinstance(where, NamedSharding) or automatic(where) is where:
    return leaf
  if isinstance(leaf, jax.ShapeDtypeStruct):
    return leaf.update(sharding=automatic(where))
  return jax.device_put(leaf, automatic(where))


@functools.cache
def _jit_measure(
  pieces: tuple[_Piece, ...], shardings: tuple[Sharding | None, ...]
) -> jax.stages.Wrapped:
  """Jitted: (arrays, the pieces' starts) -> the fragment's vector."""

  def measure(arrays: Sequence[jax.Array], starts: jax.Array) -> jax.Array:
    sums: list[Array] = []
    for i, piece in enumerate(pieces):
      own = [(arrays[n], shardings[n]) for n in piece.arrays]
      if piece.kind is None:
        sums += importance.make_unknown(piece.shape)
      else:
        sums += importance.measure(_find_squares(piece, own, starts[i]))
    return jnp.concatenate([x.ravel() for x in sums])

  meshes = [x.mesh for x in shardings if isinstance(x, NamedSharding)]
  everywhere = NamedSharding(meshes[0], PartitionSpec()) if meshes else None
  is_quick = all(x and compiling.is_one_cpu(x) for x in shardings) and all(
    np.prod(x.shape) <= _SMALL_VALUES for x in pieces
  )
  return jax.jit(
    measure,
    in_shardings=(shardings, None),
    out_shardings=everywhere,
    compiler_options=compiling.QUICK_OPTIONS if is_quick else None,
  )


def _find_squares(
  piece: _Piece,
  arrays: Sequence[tuple[jax.Array, Sharding | None]],
  start: jax.Array,
) -> jax.Array:
  """Returns a piece's squares, which the compiler fuses with their sums."""
  if piece.kind is Kind.FACTORS:
    rows, columns = (_load(*x) for x in arrays)
    return _multiply_factors(piece, rows, columns, start)
  ((array, where),) = arrays
  array = _load(array, where)
  if array.shape != piece.whole:  # `pmap` has a replica for each device.
    array, where = array[0], None
  array = _cut(piece, array, where, start).astype(jnp.float32)
  return jnp.square(array) if piece.kind is Kind.MOMENTUM else array


def _load(array: jax.Array, where: Sharding | None) -> jax.Array:
  """Brings a moment that is offloaded to the host into the device's memory."""
  if where is None or where.memory_kind in (None, "device"):
    return array
  loaded: jax.Array = jax.device_put(array, jax.memory.Space.Device)
  return loaded


def _cut(
  piece: _Piece, array: jax.Array, where: Sharding | None, start: jax.Array
) -> jax.Array:
  axis = piece.axis
  if axis is None or array.shape[axis] == 1:
    return array
  if not isinstance(where, NamedSharding):
    return jax.lax.dynamic_slice_in_dim(array, start, piece.shape[axis], axis)
  target = slicing.piece_sharding(where, piece.shape, axis)
  cut = slicing.Cut(axis, piece.shape, where, target)
  return slicing.take(cut, array, start)


def _multiply_factors(
  piece: _Piece, rows: jax.Array, columns: jax.Array, start: jax.Array
) -> jax.Array:
  """Returns Adafactor's estimate of a piece's squares."""
  across, down = squares_lib.find_factored_axes(piece.whole)
  rows = jnp.expand_dims(rows.astype(jnp.float32), across)
  columns = jnp.expand_dims(columns.astype(jnp.float32), down)
  mean = jnp.mean(rows, down, keepdims=True)
  shares = rows / jnp.where(mean > 0, mean, 1)
  return _cut(piece, shares, None, start) * _cut(piece, columns, None, start)
