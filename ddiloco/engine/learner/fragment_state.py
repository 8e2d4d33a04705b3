"""What a learner keeps for each fragment, beside its parameters."""

import dataclasses
from collections.abc import (
  Sequence,
)
from typing import NamedTuple

import jax
import numpy as np

from ddiloco.algo import compiling
from ddiloco.algo.coders import Array
from ddiloco.algo.packing import Packing
from ddiloco.engine.arrays import streams
from ddiloco.engine.arrays.placing import DevicePieces, put
from ddiloco.engine.arrays.state_bytes import Captured
from ddiloco.engine.interfaces import Held
from ddiloco.engine.learner.kernels import Pieces, Shardings
from ddiloco.engine.learner.trainer import Parameters
from ddiloco.engine.loading import Model

_F32 = np.dtype(np.float32)


class Version(NamedTuple):
  """A downloaded version. Its parameters are a copy, which may be donated."""

  params: Pieces | None  # None: they will be computed, or copied if need be
  anchors: Pieces
  change: object = None  # what it adds to in-place leaves; see `background`


@dataclasses.dataclass(slots=True)
class Fragment:
  """A fragment's state. Download threads change `downloads` and `held`."""

  # The last applied version, from which the outer gradient is measured.
  anchors: Pieces
  # The codec's error feedback and state, as of the last merged update.
  residual: Pieces
  # The versions that wait to be applied, by their rounds.
  downloads: dict[int, Version] = dataclasses.field(default_factory=dict)
  # The newest version on the devices, to which outer steps are added.
  held: Held | None = None
  # For parameters of a narrower type than f32: their values plus the unmerged
  # work, including what that type has rounded away. None: the rounded anchors.
  origin: Pieces | None = None
  # Whether it may be overwritten, because no snapshot refers to it.
  owns_origin: bool = False

  def drop_downloads(self, before: int) -> None:
    """Frees the downloads of earlier rounds; for any thread."""
    for t in list(self.downloads):
      if t < before:
        self.downloads.pop(t, None)


def get_origin(
  fragment: Fragment, p: int, params: Parameters, leaves: Sequence[jax.Array]
) -> Pieces:
  """Returns the values from which fragment p's unmerged work is measured.

  Otherwise the rounding to a narrower type would count as training, and would
  undo every outer step that is too small for that type.
  """
  if fragment.origin is None:
    return params.round_like(p, fragment.anchors, leaves)
  return params.move(fragment.origin, params.get_shardings(p))


def prepare_origin(
  fragment: Fragment, p: int, params: Parameters, leaves: Sequence[jax.Array]
) -> None:
  """Dispatches the first origin of narrow leaves, before a version needs it."""
  if fragment.origin is None and _F32 not in params.list_dtypes(p):
    fragment.origin = get_origin(fragment, p, params, leaves)
    fragment.owns_origin = True


def create_fragments(
  model: Model,
  packing: Packing,
  leaves: Sequence[jax.Array],
  captured: Captured | None,
) -> list[Fragment]:
  """Starts from these parameters, or from a snapshot that is sharded alike."""
  pieces, fragments = DevicePieces(model.layout, leaves), []
  for p, of_pieces in enumerate(pieces.shardings):
    shapes, shardings = packing.shapes(p), packing.list_shardings(p, of_pieces)
    kept = streams.list_shardings(model.codec, shapes, shardings)
    if captured is None:
      if packing.has_chunks:  # NumPy packs them without a program.
        own = model.layout.pieces(p)
        values = [
          np.asarray(np.asarray(leaves[x.tensor])[x.index]) for x in own
        ]
        anchors = put(packing.pack(p, values), shardings)
      else:
        anchors = pieces.copy(p, leaves)
      with jax.default_device(compiling.host_device()):
        first = streams.make_first(model.codec, shapes)
      residual = put(first, kept)
    else:
      anchors = place(captured.anchors[p], shardings)
      residual = place(captured.residuals[p], kept)
    fragments.append(Fragment(anchors, residual))
    count = model.layout.num_fragments
    if captured is not None and len(captured.anchors) > count:
      fragments[-1].origin = place(captured.anchors[count + p], shardings)
  return fragments


def place(values: Sequence[Array], shardings: Shardings) -> Pieces:
  """Puts values on the devices, unless all of them are there already."""
  pairs = zip(values, shardings, strict=False)  # A codec may have no residual.
  there = [x for x, s in pairs if isinstance(x, jax.Array) and x.sharding == s]
  return tuple(there) if len(there) == len(values) else put(values, shardings)
