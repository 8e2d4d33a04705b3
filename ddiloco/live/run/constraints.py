"""Gives a merged model the ranges and masks that its loops' steps keep.

A merge keeps neither, and a loop that is killed leaves no last weights. So each
loop records the constraints that it has seen its steps enforce, while it
trains. A reader applies those on which all learners of the last two intervals
agree. It changes no value that one of them may have trained.

A learner's object is a record, followed by the masks of its tensors. Each mask
is a zlib stream with one bit for each value, which is set for a zero.
"""

import functools
import itertools
import math
import zlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ddiloco.algo import codecs
from ddiloco.algo.fragments import Layout
from ddiloco.engine.download import Fragments
from ddiloco.live.run.copies import read_either_copy
from ddiloco.protocol import keys, wire
from ddiloco.protocol.final import Start
from ddiloco.protocol.guard import conduct
from ddiloco.protocol.messages import Commit
from ddiloco.store.interface import Exchange

_KIND = "constraints"
_RECENT_INTERVALS = 2
# A path, its bounds, and the length of its mask.
_Entry = tuple[str, float | None, float | None, int]


class Constraint(NamedTuple):
  """What every step of a loop leaves a tensor with."""

  low: float | None = None
  high: float | None = None
  mask: bytes = b""  # empty: it has none


Constraints = Mapping[str, Constraint]  # by path
Agreed = Mapping[str, Sequence[Constraint]]  # of each learner, by path


def pack_mask(values: np.ndarray) -> bytes:
  """Returns the mask of a tensor's zeros."""
  return zlib.compress(np.packbits(values == 0).data, 1)


def keeps_mask(values: np.ndarray, mask: bytes) -> bool:
  """Whether a tensor is zero wherever a mask of its shape says so."""
  return not values[_unpack_mask(mask, values.shape)].any()


def _unpack_mask(mask: bytes, shape: tuple[int, ...]) -> np.ndarray:
  count = math.prod(shape)
  size = (count + 7) // 8
  try:
    bits = zlib.decompressobj().decompress(mask, size + 1)
  except zlib.error as error:
    raise ValueError(f"a mask cannot be decompressed: {error}") from error
  if len(bits) != size:
    raise ValueError(f"a mask does not have the shape {shape}")
  zeros = np.unpackbits(np.frombuffer(bits, np.uint8), count=count)
  return zeros.view(bool).reshape(shape)


def _name_copies(learner: int) -> tuple[str, str]:
  return f"{keys.CONSTRAINTS}{learner}", f"{keys.CONSTRAINTS}{learner}-copy"


def write(exchange: Exchange, start: Start, found: Constraints) -> None:
  """Records the constraints of one start of a learner."""
  masks = b"".join(x.mask for x in found.values())
  entries = [(path, x.low, x.high, len(x.mask)) for path, x in found.items()]
  data = wire.frame(_KIND, (start[1], wire.checksum(masks), entries)) + masks
  for key in _name_copies(start[0]):
    exchange.put(key, data, durable=True)


def _decode(layout: Layout, life: int, data: bytes) -> Constraints:
  """Returns an object's constraints; none if another start has written it."""
  head, masks = wire.split(data)
  hint = tuple[int, str, list[_Entry]]
  writer, checksum, entries = wire.unframe(_KIND, head, hint)
  if checksum != wire.checksum(masks):
    raise ValueError("its masks do not have their checksum")
  shapes, found = {x.path: x.shape for x in layout.tensors}, {}
  starts = itertools.accumulate((x[3] for x in entries), initial=0)
  for (path, low, high, length), at in zip(entries, starts, strict=False):
    if path not in shapes:
      raise ValueError(f"the run has no parameter {path!r:.80}")
    found[path] = Constraint(low, high, masks[at : at + length])
    if found[path].mask:
      _unpack_mask(found[path].mask, shapes[path])
  return found if writer == life else {}


def read(
  exchange: Exchange, commit: Commit, layout: Layout, interval: int
) -> Agreed:
  """Returns the constraints of the tensors that all recent learners constrain.

  Raises:
    DamagedRun: both copies of a learner's object are damaged.
  """
  records: list[Constraints] = []
  for x in conduct.read(commit).learners:
    if x.round >= commit.round - _RECENT_INTERVALS * interval:
      found = read_either_copy(
        exchange,
        _name_copies(x.learner),
        functools.partial(_decode, layout, x.life),
        f"the ranges and masks of learner {x.learner}",
        remedy="To use the last merge without them, delete both copies.",
      )
      if not found:
        return {}
      records.append(found)
  return {
    path: [x[path] for x in records]
    for path in (records[0] if records else ())
    if all(path in x for x in records)
  }


def apply(agreed: Agreed, layout: Layout, fragments: Fragments) -> None:
  """Constrains a model that is given as the f32 bytes of its fragments."""
  for p in range(layout.num_fragments):
    pieces = layout.pieces(p)
    specs = [layout.tensors[piece.tensor] for piece in pieces]
    if not any(spec.path in agreed for spec in specs):
      continue
    stored = codecs.unpack(codecs.f32_specs(layout.shapes(p)), fragments[p])
    tensors = [np.array(x) for x in stored]
    for values, piece, spec in zip(tensors, pieces, specs, strict=True):
      if not (own := agreed.get(spec.path)):
        continue
      low = min(-np.inf if x.low is None else x.low for x in own)
      high = max(np.inf if x.high is None else x.high for x in own)
      np.clip(values, low, high, out=values)
      if all(x.mask for x in own):
        masks = (_unpack_mask(x.mask, spec.shape)[piece.index] for x in own)
        values[functools.reduce(np.logical_and, masks)] = 0
    fragments[p] = codecs.to_bytes(tensors)
