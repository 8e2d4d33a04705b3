"""The syncer's round that the benchmarks `syncer` and `spectral` time."""

from collections.abc import Sequence

import numpy as np

from ddiloco.algo import codecs
from ddiloco.engine.syncer_arrays import Fragment, SyncerArrays
from ddiloco.protocol import wire
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.messages import Contribution, Counted

_UPDATES = 4


def make_update(codec: codecs.Codec, shapes: codecs.Shapes) -> bytes:
  """An encoded update with random codes."""
  random = np.random.default_rng(0)
  return codecs.to_bytes(
    [
      (
        random.integers(0, 256, codes.shape, np.uint8),
        np.full(scales.shape, 1e-3, scales.dtype),
      )
      for codes, scales in codec.payload_spec(shapes)
    ]
  )


def run_round(arrays: SyncerArrays, t: int, p: int, update: bytes) -> Fragment:
  """Does all that a round computes; returns the new version."""
  for m in range(_UPDATES):
    wire.checksum(update)
    arrays.inspect(AnswerId(t, m, 1, 1), [p], update)
  offer = (Contribution(p, 0, 1, 1),)
  counted = [Counted(m, 1, 1, offer) for m in range(_UPDATES)]
  fragment = arrays.merge(t, p, 0, counted)
  arrays.checksums(fragment)
  wire.checksum(arrays.pack_step(fragment) or b"")
  arrays.close(t, True)
  return fragment


def format_shapes(shapes: Sequence[tuple[int, ...]]) -> str:
  """The shapes of a fragment, as tables show them."""
  return ", ".join(" x ".join(map(str, shape)) for shape in shapes)
