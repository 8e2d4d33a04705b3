"""Takes the pieces of a fragment out of a loop's leaves, and puts them back."""

from collections.abc import (
  MutableSequence,
  Sequence,
)
from typing import Any, NamedTuple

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
_F32, _F64 = np.dtype(np.float32), np.dtype(np.float64)


class _Kind(NamedTuple):
  """What the leaves' types say of a fragment."""

  dtypes: list[np.dtype]  # of its pieces on a device
  has_float64: bool
  # They are whole tensors of one type, which lie with the fragment's chunks. So
  # they are packed and unpacked without a look at each.
  is_simple: bool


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
    self._tensors = [[x.tensor for x in pieces] for pieces in self._pieces]
    self._signature: object = None
    self._is_settled = False
    self._kinds: dict[int, _Kind] = {}  # by fragment, for that signature
    self.shardings = [
      packing.list_shardings(*x) for x in enumerate(self.shardings)
    ]

  def form(self, i: int, leaf: Leaf) -> Form:
    """The form of tensor i."""
    return Form.of(leaf, self._shapes[i])

  def at_home(self, i: int, leaf: Leaf) -> jax.Array:
    """Tensor i at its home."""
    if self._is_plain(i, leaf):
      return forms.committed(leaf)
    return forms.to_home(leaf, self.form(i, leaf), self.homes[i])

  def _is_plain(self, i: int, leaf: Leaf) -> bool:
    """Whether a leaf is tensor i at its home, though perhaps not committed."""
    is_at_home = getattr(leaf, "sharding", None) == self.homes[i]
    return is_at_home and leaf.ndim == len(self._shapes[i])

  def expect(self, signature: object) -> None:
    """Takes the `Tree.signature` of the leaves that later calls get.

    It counts from its second step, because a first one may be undone in part.
    """
    self._is_settled = signature is not None and signature is self._signature
    if not self._is_settled:
      self._signature, self._kinds = signature, {}

  def _find_kind(self, p: int, leaves: Sequence[Leaf]) -> _Kind:
    if p in self._kinds:
      return self._kinds[p]
    own = [(i, leaves[i]) for i in self._tensors[p]]
    found = [forms.dtype_of(x) for _, x in own]
    dtypes = list(map(jax.dtypes.canonicalize_dtype, found))
    is_simple = (
      self._packing.has_chunks
      and not self._cut[p]
      and len(set(dtypes)) == 1
      and all(self._is_plain(*x) for x in own)
    )
    kind = _Kind(dtypes, _F64 in found, is_simple)
    if self._is_settled:
      self._kinds[p] = kind
    return kind

  def dtypes(self, p: int, leaves: Sequence[Leaf]) -> list[np.dtype]:
    """The types that the pieces of fragment p have in the leaves."""
    return self._find_kind(p, leaves).dtypes

  def has_float64(self, p: int, leaves: Sequence[Leaf]) -> bool:
    """Whether a leaf of fragment p is wider than its pieces."""
    return self._find_kind(p, leaves).has_float64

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
    if not self._find_kind(p, leaves).is_simple:
      return self._packing.pack(p, super().take(p, leaves))
    arrays = self._packing.pack(p, [leaves[i] for i in self._tensors[p]])
    return tuple(map(forms.committed, arrays))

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
    before = {i: leaves[i] for i in self._tensors[p]}
    dtypes, _, is_simple = self._find_kind(p, leaves)
    if is_simple and len(flags := {x.committed for x in before.values()}) == 1:
      bind = forms.committed if flags.pop() else forms.uncommitted
      arrays = map(bind, forms.cast(values, dtypes[:1] * len(values)))
      pieces = self._packing.unpack(p, list(arrays))  # They are bound alike.
      for i, piece in zip(before, pieces, strict=True):
        leaves[i] = piece
      return
    super().put(p, leaves, forms.cast(self._packing.unpack(p, values), dtypes))
    for i, old in before.items():  # A donated array still tells its form.
      leaves[i] = forms.from_home(leaves[i], self.form(i, old))
