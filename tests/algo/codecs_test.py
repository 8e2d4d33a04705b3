"""One battery over all codecs, and what is particular to some."""

import functools
import math

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from jax.sharding import AxisType, NamedSharding, PartitionSpec

from ddiloco.algo import codecs, payload_bytes
from ddiloco.config.codecs import NAMES
from tests.algo.arrays import bits, draw, make_codec, norms_of

_TINY = float(np.finfo(np.float32).tiny)
_TOPS = {"int8": 127, "int4": 7, "e3m0": 64, "asym2": 5, "int2": 3, "sign1": 1}
_FITTED = "asym2", "int2", "sign1"
# The same for all, so that each codec is compiled once: in blocks of 64, one
# of them with a rest.
_SHAPES = ((130,), (), (3, 5), (0,))

every_codec = pytest.mark.parametrize("name", NAMES)


def _codec(name):
  return make_codec(name, error_feedback=True)


def _encode(name, tensors):
  """The first payload of these tensors, and what it leaves out."""
  codec = _codec(name)
  return codec.encode(codec.init(_SHAPES), tensors)


def _decode(name, payload):
  return [np.asarray(x) for x in _codec(name).decode(payload, _SHAPES)]


def _bound(name, x):
  """The promised bound of the error of each value of a finite tensor."""
  flat = np.abs(x.reshape(-1).astype(np.float64))
  if name == "f32":
    return np.zeros(x.shape)
  if name == "bf16":
    return (flat * 2**-8 + _TINY).reshape(x.shape)
  bound = np.empty(x.size)
  for a in range(0, x.size, 64):
    block = slice(a, a + 64)
    bound[block] = _bound_of_block(name, flat[block], min(64, x.size))
  bound += np.where(flat < _TINY, flat, 0)  # read as 0
  return bound.reshape(x.shape)


def _bound_of_block(name, size, width):
  if name == "topk":
    kept = max(1, round(width / 32))
    least = np.sort(size)[::-1][:kept][-1]
    return np.where(size > least, size * 2**-8, size) + _TINY
  if name == "sign1" and size.max() > 2.0**-119:
    step = size.mean()
    return (1 + 2**-7) * (abs(size - step) + step * 2**-8)
  if name in _FITTED:
    return np.full(size.shape, max(np.linalg.norm(size), 2.0**-119))
  step = size.max() / _TOPS[name]
  if step <= 1.01 * _TINY:
    return np.full(size.shape, 2.0**-119)
  return (1 + 2**-7) * {
    "int8": np.full(size.shape, step / 2),
    "int4": np.full(size.shape, step / 2),
    "e3m0": np.maximum(size / 3, step / 2),
  }[name]


def _finite(norms):
  return bool(np.isfinite(norms).all())


@pytest.mark.slow
@every_codec
@settings(max_examples=25)
@given(st.integers(0, 2**32 - 1), st.floats(-44, 37), st.floats(0, 20))
def test_error_is_bounded(name, seed, exponent, spread):
  rng = np.random.default_rng(seed)
  tensors = [
    rng.uniform(-1, 1, shape)
    * 10.0 ** (exponent - spread * rng.uniform(size=shape))
    for shape in _SHAPES
  ]
  tensors = tuple(np.asarray(x, np.float32) for x in tensors)
  payload, _ = _encode(name, tensors)
  for x, decoded in zip(tensors, _decode(name, payload), strict=True):
    assert decoded.dtype == np.float32 and decoded.shape == x.shape
    assert np.isfinite(decoded).all()
    error = np.abs(x.astype(np.float64) - decoded)
    assert (error <= _bound(name, x)).all()


@every_codec
@pytest.mark.parametrize(
  "bad, where", [(np.inf, 0), (-np.inf, 63), (np.nan, 64), (np.inf, 129)]
)
def test_non_finite_values_show_and_stay_in_their_block(name, bad, where):
  codec, clean = _codec(name), draw(_SHAPES)
  dirty = (clean[0].copy(), *clean[1:])
  dirty[0][where] = bad
  payload, residual = _encode(name, dirty)
  decoded = _decode(name, payload)[0]
  expected = _decode(name, _encode(name, clean)[0])[0]
  assert not np.isfinite(decoded[where])
  same = np.ones(130, bool)
  if name in _TOPS or name == "topk":
    same[where // 64 * 64 : where // 64 * 64 + 64] = False
  if name in _TOPS:
    assert not np.isfinite(decoded[~same]).any()
  else:
    same[where] = False
    assert np.isfinite(np.delete(decoded, where)).all()
  np.testing.assert_array_equal(decoded[same], expected[same])
  assert not _finite(norms_of(codec, _SHAPES, payload))
  assert all(np.isfinite(r).all() for r in residual)
  # The next payload is healthy again.
  payload, _ = codec.encode(residual, clean)
  assert _finite(norms_of(codec, _SHAPES, payload))


def test_bf16_rounds_as_numpy_does():
  x = np.random.default_rng(0).integers(0, 2**32, 4096, np.uint32)
  x = x.view(np.float32)
  x = x[(np.abs(x) >= _TINY) & (np.abs(x) < 3.389e38)]
  payload, _ = make_codec("bf16").encode((), (x,))
  assert bits(payload) == bits([x.astype(jnp.bfloat16)])


@pytest.mark.parametrize("name", _TOPS)
def test_blocks_without_a_usable_scale_are_all_zero_bits(name):
  # The last are just below the smallest normal scale.
  for top in (0.0, 1e-45, 0.99 * _TOPS[name] * _TINY):
    tensors = tuple(np.full(shape, top, np.float32) for shape in _SHAPES)
    tensors[0][::2] *= -1
    payload, _ = _encode(name, tensors)
    assert not any(codecs.to_bytes(payload))


def test_int4_codes_of_a_block_pair_its_halves():
  x = np.array([7, -7, 1, 2, -1, 3, 0, 5], np.float32)
  codec = make_codec("int4", block_size=8)
  ((codes, scales),) = codec.encode((), (x,))[0]
  # The low half holds value i, the high half value i + 4.
  assert np.asarray(codes).tolist() == [[0xF7, 0x39, 0x01, 0x52]]
  assert np.asarray(scales).tolist() == [1.0]
  np.testing.assert_array_equal(codec.decode(((codes, scales),), ((8,),))[0], x)


@every_codec
def test_payload_spec_and_bytes_are_exact(name):
  payload, _ = _encode(name, draw(_SHAPES))
  specs = _codec(name).payload_spec(_SHAPES)
  assert [(a.shape, a.dtype) for a in jax.tree.leaves(payload)] == [
    (s.shape, s.dtype) for s in jax.tree.leaves(specs)
  ]
  data = codecs.to_bytes(payload)
  assert len(data) == codecs.num_bytes(specs)
  again = codecs.unpack(specs, data)
  assert bits(again) == bits(payload)
  assert all(isinstance(a, np.ndarray) for a in jax.tree.leaves(again))
  assert bits(_decode(name, again)) == bits(_decode(name, payload))


def test_bits_per_value():
  shapes = ((1024, 64), (640,))
  values = sum(map(math.prod, shapes))
  bits = {
    name: 8 * codecs.num_bytes(make_codec(name).payload_spec(shapes)) / values
    for name in NAMES
  }
  assert bits.pop("asym2") == 4.25  # during its warm-up
  stored = payload_bytes.count_usual(make_codec("asym2"), shapes)
  assert stored == 1 + 2.25 * values / 8
  assert bits == {
    "f32": 32,
    "bf16": 16,
    "int8": 8.25,
    "int4": 4.25,
    "e3m0": 4.25,
    "int2": 2.25,
    "sign1": 1.25,
    "topk": 0.75,  # 2 of 64 values, of 16 bits, and 8 for each one's place
  }


def test_bytes_are_little_endian():
  arrays = (np.array([1], np.float32), np.array(2, np.uint16))
  assert codecs.to_bytes(arrays) == b"\x00\x00\x80\x3f\x02\x00"


@pytest.mark.parametrize("change", [-1, 1])
def test_bytes_of_another_size_are_refused(change):
  with pytest.raises(ValueError, match=f"^{32 + change} bytes .* 32:"):
    codecs.unpack(codecs.f32_specs(((5,), (3,))), bytes(32 + change))


@pytest.mark.parametrize("name", NAMES[1:])
def test_residual_is_what_the_payload_left_out_bit_for_bit(name):
  # Under jit XLA may skip roundings; the residual must know all of them.
  tensors = draw(_SHAPES)
  payload, residual = _encode(name, tensors)
  decoded = _decode(name, payload)
  left = [x - y for x, y in zip(tensors, decoded, strict=True)]
  assert any(r.any() for r in left)
  assert bits(residual) == bits(left)


def test_without_feedback_there_is_no_residual():
  codec = make_codec("int4")
  assert codec.init(_SHAPES) == ()
  assert jax.eval_shape(codec.encode, (), draw(_SHAPES))[1] == ()
  assert _codec("f32").init(_SHAPES) == ()


@pytest.mark.slow
@every_codec
def test_same_bits_on_any_mesh(name):
  # Shards of 60 values in pieces of 15, so blocks of 64 straddle devices.
  shapes = ((8, 2, 30),)
  codec = make_codec(name, error_feedback=True)
  tensors = draw(shapes)
  tensors[0][3, 1, 7] = np.nan
  tensors[0][5, 0, 0] = np.inf
  mesh = jax.make_mesh(
    (2, 2, 2), ("a", "b", "c"), axis_types=(AxisType.Auto,) * 3
  )
  where = NamedSharding(mesh, PartitionSpec("a", "b", "c"))
  sharded = jax.device_put(tensors, where)
  assert len(sharded[0].sharding.device_set) == 8
  init = codec.init(shapes)
  single = tuple(jax.device_put(x, jax.devices()[0]) for x in tensors)
  expected = codec.encode(init, single)
  actual = codec.encode(init, sharded)
  assert bits(actual) == bits(expected)


@every_codec
@pytest.mark.parametrize("scale", [0.0, 1e-25, 1.0, 1e36])
def test_norms_are_those_of_the_decoded_value(name, scale):
  tensors = tuple(np.float32(scale) * x for x in draw(_SHAPES))
  payload, _ = _encode(name, tensors)
  norms = norms_of(_codec(name), _SHAPES, payload)
  assert _finite(norms)
  assert norms.dtype == np.float32 and norms.shape == (len(_SHAPES),)
  expected = [
    np.linalg.norm(x.astype(np.float64).reshape(-1))
    for x in _decode(name, payload)
  ]
  np.testing.assert_allclose(norms, expected, rtol=1e-6)


def test_a_norm_beyond_f32_is_not_finite():
  codec = make_codec("f32")
  payload = ((np.full(4, 3e38, np.float32),),)
  norms = norms_of(codec, ((4,),), payload)
  assert not _finite(norms) and np.isinf(norms[0])


def test_corrupt_scales_are_found():
  codec = make_codec("int4")
  ((codes, scales),) = codec.encode((), draw(((130,),)))[0]
  check = functools.partial(norms_of, codec, ((130,),))
  assert _finite(check(((codes, scales),)))
  for bad in (np.nan, np.inf, 3e38):
    assert not _finite(check(((codes, scales.at[2].set(bad)),)))


def test_other_dtypes_are_refused():
  with pytest.raises(ValueError, match="float32, not bfloat16"):
    make_codec("int4").encode((), (jnp.ones(3, jnp.bfloat16),))
