"""`asym2` is stored with two bits, and as int4 during its warm-up."""

import jax
import numpy as np
import pytest

from ddiloco.algo import codecs, payload_bytes
from ddiloco.engine.arrays import size_bytes
from tests.algo.arrays import bits, draw, make_codec

# The codes have an odd number of bytes.
SHAPES = (0,), (130,), (), (3, 5)
CODEC = make_codec("asym2")
WORDS = codecs.rounding_words(0, 0, 1, 1, 0)
WARMUP = codecs.mark_warmup(CODEC, WORDS)


def encode(words):
  return jax.device_get(CODEC.encode((), draw(SHAPES), words)[0])


def store(payload):
  return codecs.to_bytes(payload_bytes.arrange(CODEC, payload))


def test_the_warm_up_has_the_bytes_of_int4():
  expected, _ = make_codec("int4").encode((), draw(SHAPES))
  assert store(encode(WARMUP)) == codecs.to_bytes(expected)


@pytest.mark.parametrize("words, size", [(WORDS, 64), (WARMUP, 115)])
def test_a_stored_payload_opens_with_the_same_bits(words, size):
  data = store(payload := encode(words))
  assert len(data) == size == payload_bytes.measure(CODEC, SHAPES, data + b"x")
  assert bits(payload_bytes.unpack(CODEC, SHAPES, data)) == bits(payload)


@pytest.mark.parametrize("words", [WORDS, WARMUP])
def test_every_other_length_is_refused(words):
  data = store(encode(words))
  for size in set(range(130)) - {len(data)}:
    with pytest.raises(size_bytes.LengthError):
      size_bytes.unpack_update(CODEC, [SHAPES], (data + bytes(130))[:size])


def test_an_update_may_have_both_forms():
  payloads = [encode(WORDS), encode(WARMUP)]
  sizes = [size_bytes.make_unknown(SHAPES)] * 2
  data = size_bytes.pack_update(CODEC, payloads, sizes)
  found = size_bytes.unpack_update(CODEC, [SHAPES] * 2, data)
  assert bits([x for x, _ in found]) == bits(payloads)
  assert codecs.to_bytes([x for _, x in found]) == codecs.to_bytes(sizes)


def test_the_stored_form_is_fixed():
  shapes, data = ((8,),), b"\x88\xe4\x1b\x00\x40"  # The scale is 2.
  payload = payload_bytes.unpack(CODEC, shapes, data)
  (found,) = CODEC.decode(payload, shapes)
  assert found.tolist() == [0, -10, -4, 6, 6, -4, -10, 0]
  assert store(payload) == data


def test_a_payload_that_would_save_nothing_keeps_its_form():
  codes, scales = np.zeros((1, 3), np.uint8), np.ones(1, "bfloat16")
  assert store(((codes, scales),)) == codecs.to_bytes((codes, scales))
  assert payload_bytes.measure(CODEC, ((0,),), b"\x88") == 0
