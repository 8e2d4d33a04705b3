"""Moves the f32 bytes of fragments into a program's parameters, and out."""

from collections.abc import Iterable
from typing import Any

import jax
import numpy as np

from ddiloco.algo import codecs
from ddiloco.algo.fragments import Layout, Piece
from ddiloco.engine._streaming import boxes
from ddiloco.engine._streaming.blocks import Sink, Slot
from ddiloco.engine._streaming.boxes import Box
from ddiloco.engine._streaming.streams import Plan, Source

_F32 = np.dtype(np.float32)


def plan(layout: Layout, params: Any) -> Plan:
  """How to make parameters that are sharded as `params` are.

  Frozen ones have no slot: they are taken from `params`.
  """
  leaves, treedef = jax.tree.flatten(params)
  exchanged = _exchanged(layout)

  def build(arrays: list[Any]) -> Any:
    new = dict(zip(exchanged, arrays, strict=True))
    return jax.tree.unflatten(
      treedef, [new.get(i, x) for i, x in enumerate(leaves)]
    )

  slots = [
    Slot(layout.tensors[i].shape, _F32, leaves[i].sharding) for i in exchanged
  ]
  return Plan(slots, build)


def write(layout: Layout, data: Iterable[bytes], sink: Sink) -> None:
  """Writes all fragments into the slots of `plan`, one after the other.

  Raises `ValueError` if their number or a size is not the layout's.
  """
  slots = {tensor: slot for slot, tensor in enumerate(_exchanged(layout))}
  for p, item in zip(range(layout.num_fragments), data, strict=True):
    tensors = codecs.unpack(codecs.f32_specs(layout.shapes(p)), item)
    for piece, values in zip(layout.pieces(p), tensors, strict=True):
      sink.write(slots[piece.tensor], _box(layout, piece), values)


def sources(layout: Layout, params: Any, p: int) -> list[Source]:
  """Where the bytes of fragment p lie in a program's parameters."""
  leaves = jax.tree.leaves(params)
  return [
    Source(leaves[piece.tensor], _box(layout, piece), _F32)
    for piece in layout.pieces(p)
  ]


def _exchanged(layout: Layout) -> list[int]:
  return [i for i, entry in enumerate(layout.assignment) if entry is not None]


def _box(layout: Layout, piece: Piece) -> Box:
  box = list(boxes.whole(layout.tensors[piece.tensor].shape))
  if piece.axis is not None:
    box[piece.axis] = range(piece.start, piece.stop)
  return tuple(box)
