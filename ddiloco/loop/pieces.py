"""Takes the pieces of a fragment out of a loop's leaves, and puts them back."""

from collections.abc import (
  MutableSequence,
  Sequence,
)
from typing import Any

import jax
import numpy as np
from jax.sharding import Sharding

from ddiloco.algo.packing import Packing
from ddiloco.engine.arrays.placing import DevicePieces
from ddiloco.loop import leaves as forms
from ddiloco.loop.leaves import (
  Form,
  Leaf,
)

Arrays = tuple[jax.Array, ...]
_F32 = np.dtype(np.float32)


class LeafPieces(DevicePieces):
  """`DevicePieces` of leaves in any form; the pieces are f32, and packed."""

  def __init__(self, packing: Packing, homes: Sequence[Sharding]) -> None:
    self.homes, self._packing, layout = homes, packing, packing.layout
    self._shapes = [spec.shape for spec in layout.tensors]
    specs: list[Any] = [
      jax.ShapeDtypeStruct(shape, _F32, sharding=home)
      for shape, home in zip(self._shapes, homes, strict=True)
    ]
    super().__init__(layout, specs)
    self.shardings = [
      packing.list_shardings(*x) for x in enumerate(self.shardings)
    ]

  def form(self, i: int, leaf: Leaf) -> Form:
    """The form of tensor i."""
    return Form.of(leaf, self._shapes[i])

  def at_home(self, i: int, leaf: Leaf) -> jax.Array:
    """Tensor i at its home."""
    return forms.to_home(leaf, self.form(i, leaf), self.homes[i])

  def dtypes(self, p: int, leaves: Sequence[Leaf]) -> list[np.dtype]:
    """The types that the pieces of fragment p have in the leaves."""
    dtypes = [forms.dtype_of(leaves[x.tensor]) for x in self._pieces[p]]
    return [np.dtype(jax.dtypes.canonicalize_dtype(x)) for x in dtypes]

  def _own(
    self, pieces: Sequence[Any], leaves: Sequence[Leaf]
  ) -> dict[int, jax.Array]:
    tensors = sorted({piece.tensor for piece in pieces})
    return {i: self.at_home(i, leaves[i]) for i in tensors}

  def take(self, p: int, leaves: Sequence[Leaf]) -> Arrays:
    """See `DevicePieces`."""
    return self.widen(p, self.take_narrow(p, leaves))

  def take_narrow(self, p: int, leaves: Sequence[Leaf]) -> Arrays:
    """See `Parameters`."""
    return self._packing.pack(p, super().take(p, leaves))

  def copy_out(self, p: int, leaves: Sequence[Leaf]) -> Sequence[jax.Array]:
    """The same, but reading the result may have to wait for a copy."""
    return self.take_narrow(p, leaves)

  def narrow(self, p: int, pieces: Arrays, leaves: Sequence[Leaf]) -> Arrays:
    """See `Parameters`."""
    packing, dtypes = self._packing, self.dtypes(p, leaves)
    if len(set(dtypes)) > 1:
      return packing.pack(p, forms.cast(packing.unpack(p, pieces), dtypes))
    return forms.cast(pieces, packing.list_dtypes(p, dtypes))

  def widen(self, p: int, pieces: Arrays) -> Arrays:
    """Converts narrow pieces to f32."""
    return forms.cast(pieces, [_F32] * len(pieces))

  def put(
    self, p: int, leaves: MutableSequence[Leaf], values: Sequence[jax.Array]
  ) -> None:
    """See `DevicePieces`."""
    tensors = [piece.tensor for piece in self._pieces[p]]
    before = {i: self.form(i, leaves[i]) for i in tensors}
    pieces = self._packing.unpack(p, values)
    super().put(p, leaves, forms.cast(pieces, self.dtypes(p, leaves)))
    for i, form in before.items():
      leaves[i] = forms.from_home(leaves[i], form)
