"""Decodes the object of an encoded outer step.

The syncer applies the decoded step to its own parameters too. Decoding is exact
and subnormals count as zero, so the only rounding is one f32 addition, and
every holder of a version has the same bits. The encoding error is stored with
the outer optimizer state. Each step names the checksums of the previous
version, so a commit verifies the whole chain.

Every R-th version (`codec.down_full_every`, 8) is also stored in f32. A learner
that holds the previous version reads only the step. One that does not, or whose
copy fails its checksum, reads the newest full version and the steps since.
"""

from ddiloco.engine._interfaces.arrays import Downlink
from ddiloco.engine._objects.parts import verify
from ddiloco.protocol import messages, wire
from ddiloco.protocol.messages import FragmentState


def open_step(
  p: int, ref: FragmentState, data: bytes | None, downlink: Downlink | None
) -> tuple[bytes, messages.StepLink]:
  """A step's payload, and its link to the version before; `ValueError`."""
  what = f"step to version {ref.version} of fragment {p}"
  if ref.step is None or downlink is None:
    raise ValueError(f"the run has no encoded {what}")
  data = verify(data, ref.step, what)
  size = downlink.payload_bytes(p)
  try:
    link = messages.decode(messages.StepLink, data[size:])
  except wire.WireError as error:
    raise ValueError(f"the {what} names no version before: {error}") from error
  if link.fragment != p or link.previous.version >= ref.version:
    raise ValueError(f"the {what} does not lead to it: {link}")
  return data[:size], link
