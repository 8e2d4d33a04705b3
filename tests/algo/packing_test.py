"""Chunks hold the values and the codes of a fragment's pieces."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from ddiloco.algo import codecs, fragments, packing, partition
from ddiloco.algo.packing import Packing
from ddiloco.config import Config
from tests.algo.arrays import bits, draw, make_codec

SHAPES = (7, 5, 23), (), (64,), (63,), (3, 130), (300,), (16, 16)


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
  monkeypatch.setattr(partition, "CHUNK_VALUES_MAX", 128)


def make(count=1, strategy="balanced_tensor"):
  tensors = draw(SHAPES)
  layout = fragments.make_layout(list(tensors), count, strategy)
  return Packing(layout, 64), tensors


@pytest.mark.parametrize("strategy", ["balanced_tensor", "balanced_sub_tensor"])
def test_segments_and_pack_fill_the_same_arrays(strategy):
  packed, tensors = make(3, strategy)
  for p in range(3):
    pieces = [tensors[x.tensor][*x.index, ...] for x in packed.layout.pieces(p)]
    expected = packed.pack(p, pieces)
    arrays = [np.full(x, np.nan, "f4") for x in packed.shapes(p)]
    packed.clear_padding(p, arrays)
    for x in packed.list_segments(p):
      x.view(arrays)[...] = tensors[x.tensor][x.box]
    assert bits(arrays) == bits(list(expected))
    assert bits(list(packed.unpack(p, arrays))) == bits(pieces)
  assert packed.count_chunks(0) > 1


def test_jax_packs_like_numpy_also_with_several_types():
  packed, tensors = make()
  tensors = [tensors[0].astype(jnp.bfloat16), *tensors[1:]]
  arrays = packed.pack(0, jax.device_put(tensors))
  assert bits(arrays) == bits(packed.pack(0, tensors))
  for x, y in zip(packed.unpack(0, arrays), tensors, strict=True):
    np.testing.assert_array_equal(x, y.astype("f4"))


@pytest.mark.slow
@pytest.mark.parametrize(
  "name", ["f32", "bf16", "int8", "int4", "e3m0", "asym2"]
)
def test_the_codes_of_the_chunks_are_those_of_the_pieces(name):
  (packed, tensors), codec = make(), make_codec(name)
  assert packing.is_possible(Config().with_keys("codec", up=name, down=name))
  encode = jax.jit(lambda x: codec.encode(codec.init([y.shape for y in x]), x))
  expected, _ = jax.device_get(encode(tensors))
  payload, _ = encode(packed.pack(0, tensors))
  assert bits(packed.unpack_payload(0, codec, payload)) == bits(expected)
  again = packed.pack_payload(0, codec, expected)
  assert codecs.to_bytes(again) == codecs.to_bytes(payload)


@pytest.mark.parametrize(
  "group, values",
  [
    ("codec", {"up": "int2"}),
    ("codec", {"up": "sign1"}),
    ("codec", {"down": "topk"}),
    ("codec", {"rounding": "stochastic"}),
    ("snapshot", {"every_rounds": 24}),
  ],
)
def test_a_run_that_needs_whole_tensors_is_not_packed(group, values):
  assert not packing.is_possible(Config().with_keys(group, **values))
