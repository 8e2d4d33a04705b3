"""What error feedback, masks and stored runs need from every codec."""

import hashlib

import numpy as np
import pytest

from ddiloco.algo import codecs
from ddiloco.config.codecs import NAMES
from tests.algo.arrays import make_codec

SIZE = 200 * 64 + 5  # The last block is padded.
FITTED = "asym2", "int2", "sign1"


def draw_outliers(random):
  x = random.normal(size=SIZE)
  x[::64] *= 10.0 ** random.uniform(0, 6, len(x[::64]))
  return x


DRAWS = {
  "normal": lambda random: random.normal(size=SIZE),
  "heavy tails": lambda random: random.standard_cauchy(SIZE),
  "sparse rows": lambda random: (
    random.normal(size=SIZE) * (random.random(SIZE) < 0.05)
  ),
  "outliers": draw_outliers,
  "one sign": lambda random: random.exponential(size=SIZE),
}


def draw(kind, seed=0):
  random = np.random.default_rng(seed)
  return np.float32(DRAWS[kind](random) * 10.0 ** random.uniform(-20, 20))


def send(name, x, **options):
  codec = make_codec(name, **options)
  payload, _ = codec.encode((), (x,))
  return np.asarray(codec.decode(payload, (x.shape,))[0])


def multiply_blocks(x, y):
  return np.add.reduceat(np.float64(x) * y, range(0, len(x), 64))


@pytest.mark.parametrize("name", NAMES)
def test_no_error_exceeds_its_block(name):
  for kind in DRAWS:
    for seed in range(10):
      error = (x := draw(kind, seed)) - send(name, x)
      errors, blocks = multiply_blocks(error, error), multiply_blocks(x, x)
      assert (errors <= blocks).all(), (kind, seed)


@pytest.mark.slow
@pytest.mark.parametrize("name", FITTED)
def test_the_sums_of_the_largest_block_do_not_overflow(name):
  x = np.full(2**16, 3.0, np.float32)
  np.testing.assert_allclose(send(name, x, block_size=x.size), x, rtol=2**-8)


@pytest.mark.parametrize("name", FITTED)
def test_the_scale_is_that_of_least_squares(name):
  for kind in DRAWS:
    sent = send(name, x := draw(kind))
    found, best = multiply_blocks(sent, sent), multiply_blocks(sent, x)
    np.testing.assert_allclose(found, best, rtol=0.01, err_msg=kind)


@pytest.mark.parametrize(
  "name, kind, most",
  [
    ("asym2", "normal", 0.13),
    ("asym2", "sparse rows", 0.06),
    ("int2", "normal", 0.125),
    ("sign1", "normal", 0.37),
  ],
)
def test_the_squared_error_is_a_small_share(name, kind, most):
  error = (x := draw(kind)) - send(name, x)
  share = multiply_blocks(error, error).sum() / multiply_blocks(x, x).sum()
  assert share < most


@pytest.mark.parametrize("name", sorted(set(NAMES) - {"int2", "sign1"}))
def test_a_zero_stays_zero_beside_other_values(name):
  for kind in DRAWS:
    is_masked = np.random.default_rng(1).random(SIZE) < 0.5
    sent = send(name, np.where(is_masked, np.float32(0), draw(kind)))
    assert sent.any() and not sent[is_masked].any(), kind


@pytest.mark.parametrize("name", ["asym2", "sign1"])
def test_a_lone_learners_update_comes_back_unchanged(name):
  for kind in DRAWS:
    step = -send(name, draw(kind))
    np.testing.assert_array_equal(send(name, step), step, err_msg=kind)


# As release 0.10.0 decodes these payloads.
STORED = {
  "int8": "efe86dafa3d4d6ce",
  "int4": "870fd03dc753bbc4",
  "e3m0": "bcc63e31d2c0e031",
  "int2": "293df23d48c0ebda",
  "sign1": "208652c035a9f23d",
}


def hash_decoded(name):
  codec = make_codec(name)
  ((codes, scales),) = codec.payload_spec(((SIZE,),))
  every_byte = np.resize(np.arange(256, dtype=np.uint8), codes.shape)
  sizes = np.arange(scales.size) / 7
  part = every_byte.view(codes.dtype), sizes.astype(scales.dtype)
  decoded = codec.decode((part,), ((SIZE,),))
  return hashlib.sha256(codecs.to_bytes(decoded)).hexdigest()[:16]


@pytest.mark.parametrize("name", STORED)
def test_stored_payloads_decode_to_the_same_bits(name):
  assert hash_decoded(name) == STORED[name]
