"""Gives a merged model the ranges and masks that its loops' steps keep.

A merge keeps neither, and a loop that is killed leaves no last weights. So each
loop records the constraints that it has seen its steps enforce, while it
trains. A reader applies those on which all learners of the last two intervals
agree. It changes no value that one of them may have trained.

A learner's object is a record, followed by the masks of its tensors. Each mask
is a zlib stream with one bit for each value, which is set for a zero.

A bound that fewer than two of a tensor's 1,024 sampled parameters reach is
missed, and a loop that has just started has recorded none. A start that
continues training gets the plain merge, and its first step enforces them.
"""

import contextlib
import functools
import itertools
import math
import threading
import zlib
from collections.abc import Callable, Mapping, Sequence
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
from ddiloco.store.interface import Exchange, ExchangeError

_KIND = "constraints"
_RECENT_INTERVALS = 2
# A path, its bounds, and the length of its mask.
_Entry = tuple[str, float | None, float | None, int]


class Constraint(NamedTuple):
  """What every step of a loop leaves a tensor with."""

  low: float | None = None
  high: float | None = None
  mask: bytes = b""  # empty: it has none


class Finding(NamedTuple):
  """What the steps enforce in one tensor, as far as samples show."""

  bounds: tuple[float | None, float | None] = None, None
  mask_number: int = 0  # It changes when the mask is to be read; 0: no mask


Findings = dict[str, Finding]  # by path
Read = Callable[[Sequence[str]], dict[str, np.ndarray]]
Constraints = Mapping[str, Constraint]  # by path
Agreed = Mapping[str, Sequence[Constraint]]  # of each learner, by path


def pack_mask(values: np.ndarray) -> bytes:
  """Returns the mask of a tensor's zeros."""
  return zlib.compress(np.packbits(values == 0).data, 1)


def _keeps_mask(values: np.ndarray, mask: bytes) -> bool:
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


class Recorder:
  """Confirms a loop's findings on whole tensors, and stores them in a thread.

  A mask counts only if the tensor has kept the zeros of its previous look.
  """

  def __init__(self, start: Start, read: Read) -> None:
    """Takes what returns whole tensors, as the last step has left them."""
    self._start, self._read = start, read
    self._findings: Findings = {}
    self._masks: dict[str, bytes] = {}  # of the previous looks
    self._known: Constraints = {}  # It is replaced, and never changed.
    self._stored: Constraints = self._known
    self._thread: threading.Thread | None = None

  def note_step(self, exchange: Exchange, findings: Findings) -> None:
    """Takes what is known of the tensors after a step."""
    if findings is not self._findings:
      self._confirm(findings)
    is_writing = self._thread is not None and self._thread.is_alive()
    if self._known is not self._stored and not is_writing:
      self._thread = threading.Thread(
        target=self._try_to_store, args=[exchange, self._known], daemon=True
      )
      self._thread.start()

  def _confirm(self, findings: Findings) -> None:
    known = {path: x for path, x in self._known.items() if path in findings}
    for path, finding in findings.items():
      if finding == self._findings.get(path):
        continue
      values = np.asarray(self._read([path])[path], np.float32)
      (low, high), mask = finding.bounds, b""
      if finding.mask_number:
        previous, mask = self._masks.get(path), pack_mask(values)
        self._masks[path] = mask
        if not (previous and _keeps_mask(values, previous)):
          mask = b""
      known[path] = Constraint(
        low if low is not None and values.min() >= low else None,
        high if high is not None and values.max() <= high else None,
        mask,
      )
    self._findings = findings
    if known != self._known:
      self._known = known

  def _try_to_store(self, exchange: Exchange, known: Constraints) -> None:
    with contextlib.suppress(ExchangeError):  # A later step tries again.
      write(exchange, self._start, known)
      self._stored = known

  def finish(self, exchange: Exchange) -> None:
    """Stores what is not stored yet; raises `ExchangeError`."""
    if self._thread is not None:
      self._thread.join()
    if self._known is not self._stored:
      write(exchange, self._start, self._known)
      self._stored = self._known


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
