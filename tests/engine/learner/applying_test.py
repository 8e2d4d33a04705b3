"""A version is applied in memory that the learner has already."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from ddiloco.engine.learner import kernels
from tests.algo.arrays import bits, draw, make_codec
from tests.engine.learner.rounds import Run

pytestmark = pytest.mark.slow


def make_leaves(*dtypes):
  pairs = enumerate(zip(draw([(4, 48)] * len(dtypes)), dtypes, strict=True))
  return {f"w{i}": jax.device_put(x.astype(dtype)) for i, (x, dtype) in pairs}


def addresses(arrays):
  return [x.unsafe_buffer_pointer() for x in jax.block_until_ready(arrays)]


def test_the_bits_are_those_of_separate_operations():
  run = Run(make_leaves(jnp.bfloat16, jnp.float32))
  origin = np.array(run.learner.anchors[0])
  decode = make_codec("int4").decode
  for _ in range(3):
    sent = np.array(decode(run.exchange(), run.learner.shapes(0)))
    own = np.array(list(run.compute.leaves.values()), np.float32)
    run.apply()
    version = np.array(run.learner.anchors[0])
    exact = version + ((own - origin) + sent)
    rounded = exact[0].astype(jnp.bfloat16), exact[1]
    origin = version + (np.array(rounded, np.float32) - exact)
    assert bits(run.compute.leaves) == bits(rounded)
    assert bits(run.learner._fragments[0].origin) == bits(list(origin))


def test_the_origin_is_overwritten_unless_a_snapshot_has_it():
  run = Run(make_leaves(jnp.bfloat16))
  run.play(rounds=1)
  (fragment,) = run.learner._fragments
  before = addresses(fragment.origin)
  run.learner.warm_up(0)  # as after a change of the shardings
  run.play(rounds=1)
  assert addresses(fragment.origin) == before
  captured = run.learner.capture()
  stored = bits(jax.tree.map(jnp.copy, captured.anchors))
  run.play(rounds=2)
  assert bits(captured.anchors) == stored


@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.float32])
def test_the_rebase_needs_no_temporary_copy(dtype):
  codec, where = make_codec("int4"), jnp.zeros(()).sharding
  x = jax.ShapeDtypeStruct((1024, 96), np.float32, sharding=where)
  reuse = kernels.choose_reuse([np.dtype(dtype)])
  own, update = x.update(dtype=dtype), codec.payload_spec((x.shape,))
  rebase = kernels.rebaser(codec, reuse, (where,))
  ((program, inputs),) = rebase.list_calls((x,), (x,), (own,), update, np.True_)
  memory = program.lower(*inputs).compile().memory_analysis()
  # The origin of f32 leaves is the anchors, which must not be overwritten.
  assert memory.alias_size_in_bytes == 4 * x.size * (dtype != jnp.float32)
  assert memory.temp_size_in_bytes < x.size
