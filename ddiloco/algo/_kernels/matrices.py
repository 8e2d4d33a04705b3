"""Which tensors the spectral outer step reads as matrices, and how."""

import math
import re
from typing import NamedTuple

from ddiloco.algo.coders import Shape
from ddiloco.algo.fragments import Layout, Piece, TensorSpec
from ddiloco.config import Config, ConfigError

# Paths that are left alone as embeddings are. Output heads and routers have one
# vector for each token or expert. Biases and scales are vectors, even where
# they have an axis for attention heads.
_HEADS = r"(^|/)(head|lm_head|logits_dense)(/|$)"
_LEFT_ALONE = r"(^|/)router(/|$)", r"(^|/)(bias|scale)$"


class Matrices(NamedTuple):
  """A piece of a tensor, as one matrix for each of its layers."""

  shape: Shape  # of the piece
  layer_axis: int | None  # None: it is not a stack of layers
  rows: int
  columns: int
  block: int  # the largest width of a block

  @property
  def layers(self) -> int:
    """The number of matrices."""
    return 1 if self.layer_axis is None else self.shape[self.layer_axis]

  def with_layers(self, count: int) -> "Matrices":
    """A stack of that many of its layers."""
    axis = self.layer_axis
    shape = (count if i == axis else n for i, n in enumerate(self.shape))
    return self._replace(shape=tuple(shape))

  @property
  def blocks(self) -> list[tuple[int, int]]:
    """A matrix's blocks along its shorter side, as runs of (count, width).

    There are as few as possible, and their widths differ by one at most.
    """
    side = min(self.rows, self.columns)
    count = -(-side // self.block)
    width, wider = divmod(side, count)
    runs = (wider, width + 1), (count - wider, width)
    return [run for run in runs if run[0]]


def of_fragment(
  config: Config, layout: Layout, p: int
) -> tuple[Matrices | None, ...]:
  """The matrices of each piece of fragment p; None where it is left alone."""
  if not config.outer.spectral:
    return (None,) * len(layout.pieces(p))
  return tuple(
    _of_piece(config, layout.tensors[piece.tensor], piece)
    for piece in layout.pieces(p)
  )


def _of_piece(
  config: Config, tensor: TensorSpec, piece: Piece
) -> Matrices | None:
  patterns = [config.merge.embedding_pattern, *_LEFT_ALONE]
  # The adaptive step also equalizes output heads.
  if config.outer.name != "adaptive":
    patterns.append(_HEADS)
  if len(tensor.shape) < 2 or any(re.search(x, tensor.path) for x in patterns):
    return None
  layer_axis = _layer_axis(config, tensor)
  shape = piece.shape(tensor.shape)
  axes = [axis for axis in range(len(shape)) if axis != layer_axis]

  def sides(of: Shape, split: int) -> tuple[int, int]:
    sizes = [of[axis] for axis in axes]
    return math.prod(sizes[:split]), math.prod(sizes[split:])

  # The whole tensor decides, so that a cut does not change what a row is.
  split = max(range(len(axes)), key=lambda n: min(sides(tensor.shape, n)))
  rows, columns = sides(shape, split)
  if min(rows, columns) <= 1:
    return None
  return Matrices(shape, layer_axis, rows, columns, config.outer.spectral_block)


def _layer_axis(config: Config, tensor: TensorSpec) -> int | None:
  """The axis on which a tensor stacks all layers, if it does."""
  match = re.search(config.sync.layer_pattern, tensor.path)
  if match is None or match[1]:
    return None
  axis, rank = config.sync.layer_axis, len(tensor.shape)
  if not -rank <= axis < rank:
    if config.outer.name == "adaptive":  # A default must not refuse a model.
      return None
    raise ConfigError(
      f"sync.layer_axis = {axis}, but {tensor.path!r} has the shape "
      f"{tensor.shape}, and outer.spectral must find its layers. Correct the "
      "axis, or narrow sync.layer_pattern."
    )
  return axis % rank
