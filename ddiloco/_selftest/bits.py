"""Checks that the codecs give the same bits on the devices as on the CPU.

A learner and the syncer add the same encoded outer steps to their own copies of
the parameters. One different bit makes the learner's checksums fail.
"""

from collections.abc import Sequence

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from ddiloco._selftest.record import CheckResult
from ddiloco.algo import codecs
from ddiloco.algo.downlink import step_adder, step_encoder
from ddiloco.config import Config, _functions
from ddiloco.config.codecs import NAMES
from ddiloco.engine._user_code import own_codecs
from ddiloco.engine.learner_arrays import encoder
from ddiloco.engine.placing import put

CHAINED_STEPS = 1000  # for the config's `codec.down`
_OTHER_STEPS = 8
# Subnormals, the smallest normal numbers, and ordinary and huge values.
_SCALES = (1e-41, 2e-38, 1e-30, 1e-6, 1e-3, 1.0, 1e6, 1e30)
_ERROR_RATIO_MAX = 1.1  # of the devices' encoding to the CPU's

Tensors = tuple[np.ndarray, ...]


def check(
  config: Config, devices: Sequence[jax.Device], names: Sequence[str] = NAMES
) -> CheckResult:
  """Compares these codecs on all devices of an island with this host's CPU."""
  faults = {}
  # No host may stop early, because the programs span all of them.
  tried = {name: codecs.make_codec(name, config.codec, False) for name in names}
  if _functions.is_function(own := config.codec.down):
    # A codec with state encodes from its first state.
    coder = own_codecs.make_codec("codec.down", config).coder
    tried[own] = codecs.fragment_codec(own, coder, False, stochastic=True)
  for name, codec in tried.items():
    trial = _Trial(codec, devices)
    steps = CHAINED_STEPS if name == config.codec.down else _OTHER_STEPS
    if found := [x for x in (trial.decode(steps), trial.encode()) if x]:
      faults[name] = f"{name} {' and '.join(found)}"
  if not faults:
    return CheckResult(
      "ok", f"{', '.join(tried)} decode to the same bits as a CPU"
    )
  used = faults.keys() & {config.codec.up, config.codec.down}
  return CheckResult(
    "fail" if used else "warn",
    "; ".join(faults.values()),
    "Do not use these codecs here: --config.codec.up=f32 and "
    "--config.codec.down=none avoid them. Report this as a bug of the codec.",
  )


class _Trial:
  """One codec on two tensors, of which one has ragged blocks across devices."""

  def __init__(
    self, codec: codecs.Codec, devices: Sequence[jax.Device]
  ) -> None:
    mesh = Mesh(np.array(devices), ("all",))
    self._codec = codec
    self._shapes = (8 * len(devices), 256), (8, 37 * len(devices))
    self._where = tuple(
      NamedSharding(mesh, spec)
      for spec in (PartitionSpec("all"), PartitionSpec(None, "all"))
    )
    self._zeros = tuple(np.zeros(x, np.float32) for x in self._shapes)
    self._random = np.random.default_rng(0)
    self._words = codecs.rounding_words(0, 0, 1, 1, 0)
    self._cpu = jax.local_devices(backend="cpu")[0]

  def decode(self, steps: int) -> str:
    """Adds the syncer's steps on both sides; says what differs, if anything."""
    add = step_adder(self._codec, self._where)
    payloads = [self._encode_on_cpu(self._extremes()) for _ in _SCALES]
    different = 0
    for payload in payloads:  # Added to zeros, no bit is rounded away.
      decoded = add(put(self._zeros, self._where), payload)
      different += _differences(decoded, self._add_on_cpu(self._zeros, payload))
    expected = self._extremes()
    params = put(expected, self._where)
    for step in range(steps):
      payload = payloads[step % len(payloads)]
      params = jax.block_until_ready(add(params, payload))
      expected = self._add_on_cpu(expected, payload)
    different += _differences(params, expected)
    return f"decodes {different:,} values to other bits" if different else ""

  def encode(self) -> str:
    """Encodes as a learner does, and decodes on the CPU as the syncer does."""
    values = self._normal()
    encode = encoder(self._codec, self._where, False)
    placed = put(values, self._where), put(self._zeros, self._where)
    payload = jax.device_get(encode((), *placed, self._words)[0])
    error = self._error(payload, values)
    expected = self._error(self._encode_on_cpu(values), values)
    if error <= _ERROR_RATIO_MAX * expected:
      return ""
    return f"encodes with an error of {error:.3g} instead of {expected:.3g}"

  def _normal(self) -> Tensors:
    draw = self._random.standard_normal
    return tuple(draw(shape, np.float32) for shape in self._shapes)

  def _extremes(self) -> Tensors:
    """Tensors with a scale for each row, and with zeros of both signs."""
    tensors = self._normal()
    for x in tensors:
      scales = np.resize(self._random.permutation(_SCALES), len(x))
      x *= scales[:, None].astype(np.float32)
      x[:, ::11], x[:, 1::11] = 0.0, -0.0
    return tensors

  def _encode_on_cpu(self, values: Tensors) -> codecs.Payload:
    with jax.default_device(self._cpu):
      encoded = step_encoder(self._codec)((), self._zeros, values, self._words)
    payload: codecs.Payload = jax.device_get(encoded[0])
    return payload

  def _add_on_cpu(self, params: Tensors, payload: codecs.Payload) -> Tensors:
    with jax.default_device(self._cpu):
      return tuple(map(np.asarray, step_adder(self._codec)(params, payload)))

  def _error(self, payload: codecs.Payload, values: Tensors) -> float:
    pairs = zip(self._add_on_cpu(self._zeros, payload), values, strict=True)
    return sum(float(np.linalg.norm(x - y)) for x, y in pairs)


def _differences(arrays: Sequence[jax.Array], expected: Tensors) -> int:
  """How many values on this host's devices do not have the expected bits."""
  count = 0
  for array, values in zip(arrays, expected, strict=True):
    for shard in array.addressable_shards:
      bits = np.asarray(shard.data).view(np.uint32)
      count += int(np.sum(bits != values.view(np.uint32)[shard.index]))
  return count
