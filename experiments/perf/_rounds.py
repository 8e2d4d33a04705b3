"""The syncer's round that the benchmarks time.

The benchmark `cores` runs this file as a script, in each checkout it compares.
"""

import json
import sys
import time
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ddiloco.algo import codecs
from ddiloco.config import Config, from_dict
from ddiloco.engine import loading
from ddiloco.engine.arrays import size_bytes
from ddiloco.engine.syncer import merging
from ddiloco.engine.syncer.arrays import Fragment, SyncerArrays
from ddiloco.live import memory
from ddiloco.protocol import wire
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.messages import Contribution, Counted
from experiments.flagship import config as flagship

_UPDATES = 4


class Timing(NamedTuple):
  """One timed round."""

  wall_s: float
  cpu_s: float  # of all threads
  checksum: str  # of the parameters and the outer state after it


def make_arrays(config: Config, shape: tuple[int, ...]) -> SyncerArrays:
  """A syncer's arrays for one stack of layers."""
  stack = np.full(shape, 0.02, np.float32)
  layout = loading.lay_out(config, {"blocks/stacked/weight": stack})
  arrays = SyncerArrays(config, layout, loading.make_codec(config))
  arrays.initialise([stack])
  arrays.warm_up()
  return arrays


def make_payload(codec: codecs.Codec, shapes: codecs.Shapes) -> bytes:
  """An encoded fragment with random codes of four bits."""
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


def make_update(config: Config, shapes: codecs.Shapes) -> bytes:
  """A learner's update, with random gradient sizes if the run uses them."""
  update = make_payload(loading.make_codec(config), shapes)
  if size_bytes.are_sent(config):
    spec = size_bytes.make_spec(shapes)
    sizes = np.random.default_rng(0).uniform(1, 2, spec.shape)
    update += sizes.astype(spec.dtype).tobytes()
  return update


def run_round(arrays: SyncerArrays, t: int, p: int, update: bytes) -> Fragment:
  """Does all that a round computes; returns the new version."""

  def check(m: int) -> None:
    wire.checksum(update)
    arrays.inspect(AnswerId(t, m, 1, 1), [p], update)

  # A syncer checks its updates in parallel too.
  merging.map_in_threads(check, range(_UPDATES), merging.count_threads())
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


def serve_rounds(shape: tuple[int, ...]) -> None:
  """Times a round of the flagship for each line of standard input."""
  memory.keep()
  config = from_dict(flagship.get_config().to_dict())
  config = config.with_keys("sync", num_fragments=1)
  config = config.with_keys("outer", momentum=0.79, spectral=True)
  arrays = make_arrays(config, shape)
  update = make_update(config, (shape,))
  for t, _ in enumerate(sys.stdin, 1):
    wall_s, cpu_s = time.perf_counter(), time.process_time()
    run_round(arrays, t, 0, update)
    wall_s, cpu_s = time.perf_counter() - wall_s, time.process_time() - cpu_s
    checksum = str(arrays.checksums(arrays.capture()[0]))
    print(json.dumps(Timing(wall_s, cpu_s, checksum)), flush=True)


if __name__ == "__main__":
  serve_rounds(tuple(map(int, sys.argv[1:])))
