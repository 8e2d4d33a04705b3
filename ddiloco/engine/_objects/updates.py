"""Reads the bytes of an update, for a merge or for its repetition.

An update is one value: its header, and then the encoded outer gradients. Only
the store cuts it into parts. Formats 9 and 10 kept all but the first 64 MiB
under further keys, and format 4 kept everything there.
"""

from collections.abc import Sequence

from ddiloco.engine._interfaces import store
from ddiloco.engine.ports import Job
from ddiloco.protocol import keys, messages, wire
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.messages import AnswerHeader, PartRef
from ddiloco.types import Refusal


def decode(value: bytes) -> tuple[AnswerHeader, bytes | None]:
  """Returns a header and the part that follows it; raises `WireError`."""
  header, first = messages.decode_answer(value)
  return header, None if wire.format_of(value) == 4 else first


def read(
  key: AnswerId, refs: Sequence[PartRef], first: bytes | None
) -> Job[bytes | Refusal]:
  """Returns an update's verified bytes, or why it cannot be used.

  `first` is the part that `decode` has returned.
  """
  parts = [first] if refs and first is not None else []
  names = [keys.answer_part(*key, n) for n in range(len(parts), len(refs))]
  # A round may be waiting for this update, so an outage must not reject it.
  for item in (yield from store.get_all(names, vital=True)):
    if item is None:
      return Refusal.MISSING_PART
    if isinstance(item.value, wire.Unauthentic):
      return Refusal.UNAUTHENTIC
    parts.append(item.value)
  for part, ref in zip(parts, refs, strict=True):
    if len(part) != ref.bytes:
      return Refusal.SIZE
    if not wire.matches(part, ref.checksum):
      return Refusal.CHECKSUM
  return b"".join(parts)
