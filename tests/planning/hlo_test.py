"""What compiled programs move: loops count as often as they run."""

import pathlib

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from ddiloco.config import ConfigError
from ddiloco.planning import hlo
from ddiloco.planning.hlo import Collective

# Five layers x 1024 x 1024 in bf16, scanned, the gradient of a sum of tanh; on
# v5e:2x2, layers split four ways, 4096 rows of activations too. Of that, what
# `hlo` reads: compiled by libtpu 0.0.42, without metadata.
COMPILED_FOR_TPU = pathlib.Path(__file__).parent / "v5e_2x2.hlo"
MATRIX_BYTES = 1024 * 1024 * 2


def compiled(function, *shapes, shardings=None):
  options = {} if shardings is None else {"in_shardings": shardings}
  structs = [jax.ShapeDtypeStruct(shape, jnp.float32) for shape in shapes]
  program = jax.jit(function, **options).lower(*structs).compile()
  return hlo.traffic(program.as_text())


def test_a_program_for_tpus():
  found = hlo.traffic(COMPILED_FOR_TPU.read_text())
  ring = 3 / 4
  gathered = round(2 * 5 * MATRIX_BYTES * ring)  # forward and backward
  scattered = round(5 * MATRIX_BYTES * ring)
  assert found.collectives == (
    Collective("all-gather", 4, 10, gathered),
    Collective("reduce-scatter", 4, 5, scattered),
  )
  assert found.sent_bytes == gathered + scattered
  # Everything else stays in the chip's own memory: the weights' quarter comes
  # in, their gradient's quarter goes out, activations spill.
  assert found.memory_bytes > 2 * 5 * MATRIX_BYTES / 4


def scanned(w, x):
  return jax.lax.scan(lambda x, w: (jnp.tanh(x @ w), None), x, w)[0]


def unrolled(w, x):
  for layer in range(w.shape[0]):
    x = jnp.tanh(x @ w[layer])
  return x


def test_a_scan_moves_what_its_layers_move():
  layers = 5
  shapes = (layers, 256, 256), (256, 256)
  loop, rolled_out = compiled(scanned, *shapes), compiled(unrolled, *shapes)
  # A loop also slices a layer out of the stack, which may take a copy.
  weights = layers * 256 * 256 * 4
  assert rolled_out.memory_bytes <= loop.memory_bytes
  assert loop.memory_bytes <= rolled_out.memory_bytes + 3 * weights
  assert rolled_out.memory_bytes >= weights


def test_collectives_of_a_loop():
  steps = 7
  mesh = Mesh(np.array(jax.devices()[:4]), ("x",))

  @jax.shard_map(
    mesh=mesh, in_specs=PartitionSpec("x"), out_specs=PartitionSpec("x")
  )
  def function(x):
    def body(_, x):
      return x + jax.lax.pcast(jax.lax.psum(x, "x"), "x", to="varying")

    return jax.lax.fori_loop(0, steps, body, x)

  where = NamedSharding(mesh, PartitionSpec("x"))
  found = compiled(function, (4096,), shardings=where)
  kilobytes = 4096 // 4 * 4
  sent = steps * kilobytes * 2 * 3 // 4
  assert found.collectives == (Collective("all-reduce", 4, steps, sent),)


@pytest.mark.parametrize(
  "text, members",
  [
    ("replica_groups={{0,1,2,3},{4,5,6,7}}, use", 4),
    ("replica_groups=[16,32]<=[512], use", 32),
    ("replica_groups=[4,2]<=[2,4]T(1,0), use", 2),
    ("replica_groups=mesh['a'=16,'b'=4] {'a'}, use", 16),
    ("replica_groups=mesh['a.0'=2,'a.1'=8,'b.0'=4] {'a.0'}, use", 2),
    ("replica_groups=mesh['a'=16,'b'=4] {'a','b'}, use", 64),
    ("replica_groups={}, use_global", 128),
    ("replica_groups=mesh['a'=4,'b'=2], device_ids=([2,4]T(1,0)) {'a'}", 4),
    ("replica_groups=mesh[a=2,b=2], device_ids=(0,2,1,3) {b}, use", 2),
    ("replica_groups=mesh['a'=16,'b'=3] {'a':(2)4,'b'}, use", 12),
  ],
)
def test_members_of_a_group(text, members):
  assert hlo._group(text, 128) == members


def test_both_branches_of_a_condition_move():
  def function(x, w):
    branches = (lambda x: jnp.tanh(x @ w), lambda x: x)
    return jax.lax.cond(jnp.sum(x) > 0, *branches, x)

  found = compiled(function, (256, 256), (256, 256))
  assert found.memory_bytes >= 3 * 256 * 256 * 4


def test_what_stays_on_the_chip_is_not_moved():
  near, far = "bf16[8,128]{1,0:T(8,128)(2,1)S(1)}", "bf16[8,128]{1,0:T(8,128)}"
  assert hlo._bytes(near, beside=True) == 0
  assert hlo._bytes(far, beside=True) == hlo._bytes(near) == 2048
  assert hlo._bytes(f"({near}, {far}, u32[]{{:S(2)}})", beside=True) == 2048


@pytest.mark.parametrize(
  "known, unknown, what",
  [
    ("replica_groups=mesh[", "replica_groups=torus[", "replica groups"),
    ("{'axis_0'}", "{'axis_9'}", "replica groups"),
    ("replica_groups=", "groups=", "replica groups"),
    (" all-gather(", " ragged-all-to-all(", "a collective"),
    (" all-gather(", " multicast(", "a collective"),
    ("%all-gather.24 = ", "all-gather.24 = ", "an instruction"),
    ("bf16[1,256,1024]", "bf16[1,<=256,1024]", "a shape"),
    ("bf16[", "half[", "an element type"),
    ("body=%", "body=%other.", "a reference"),
    ("ENTRY ", "", "an entry computation"),
  ],
)
def test_unknown_syntax_is_an_error(known, unknown, what):
  with pytest.raises(ConfigError, match=what):
    hlo.traffic(COMPILED_FOR_TPU.read_text().replace(known, unknown))


def test_a_loop_of_unknown_length_is_reported():
  def function(x):
    return jax.lax.while_loop(lambda x: x.sum() > 0.5, jnp.sin, x)

  assert compiled(function, (256,)).unknown_loops == 1
  assert hlo.traffic(COMPILED_FOR_TPU.read_text()).unknown_loops == 0
