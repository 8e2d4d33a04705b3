"""Who sees whom, and that a TPU's kernel computes what XLA does."""

from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AxisType, NamedSharding, PartitionSpec

from ddiloco.lm import attention

LENGTH, HEADS, KV_HEADS, WIDTH = 256, 4, 2, 128


@pytest.mark.slow
@pytest.mark.parametrize("window", [0, 40])
@pytest.mark.parametrize("separate", [False, True])
@pytest.mark.ci_cases("False-0", "True-40")
def test_the_kernel_for_tpus_sees_what_others_do(window, separate):
  axes, types = ("data", "tensor"), (AxisType.Auto,) * 2
  mesh = jax.make_mesh((2, 2), axes, types, devices=jax.devices()[:4])
  rows = NamedSharding(mesh, PartitionSpec(("data",)))
  documents = np.arange(LENGTH)[None] // [[100], [70]] if separate else None
  rng = np.random.default_rng(0)
  shapes = [(2, LENGTH, n, WIDTH) for n in (HEADS, KV_HEADS, KV_HEADS, HEADS)]
  *inputs, weights = (rng.normal(size=x).astype(np.float32) for x in shapes)

  def gradients(attend):
    def total(*inputs):
      mixed = attend(*inputs)
      return jnp.sum(mixed * weights), mixed

    return jax.jit(jax.grad(total, (0, 1, 2), has_aux=True))(*inputs)

  plain = gradients(attention.causal(window, documents))
  ours = gradients(attention.splash(window, documents, rows, interpret=True))
  for one, other in zip(*map(jax.tree.leaves, (ours, plain)), strict=True):
    np.testing.assert_allclose(one, other, atol=1e-4)


@pytest.mark.slow
def test_patches_see_the_ones_after_them():
  attend = attention.masked(0, 5, 2)
  value = np.eye(5, dtype=np.float32)[None, :, None, :]
  seen = attend(jnp.zeros_like(value), jnp.zeros_like(value), jnp.array(value))
  expected = [
    [1, 1, 0, 0, 0],
    [1, 1, 0, 0, 0],
    [1, 1, 1, 0, 0],
    [1, 1, 1, 1, 0],
    [1, 1, 1, 1, 1],
  ]
  assert (np.asarray(seen)[0, :, 0] > 0).astype(int).tolist() == expected


@pytest.mark.parametrize(
  "platform, capability, length, width, kernel",
  [
    ("tpu", None, 2048, 256, "splash"),
    ("tpu", None, 2000, 256, None),
    ("gpu", "9.0", 2000, 256, "cudnn"),
    ("gpu", "10.0", 2047, 256, None),
    ("gpu", "10.0", 2048, 256, "cudnn"),
    ("gpu", "12.0", 2048, 256, None),
    ("gpu", "12.0", 2048, 128, "cudnn"),
    ("gpu", "8.0", 2048, 128, "cudnn"),
    ("gpu", "8.0", 2048, 256, None),
    ("gpu", "7.5", 2048, 128, None),
    ("gpu", "gfx90a", 2048, 128, None),
    ("cpu", None, 2048, 128, None),
  ],
)
def test_which_devices_have_a_kernel(
  platform, capability, length, width, kernel
):
  device = SimpleNamespace(platform=platform, compute_capability=capability)
  assert attention._choose_kernel(device, length, width, True) == kernel


def test_fewer_rows_than_devices_get_plain_attention():
  mesh = jax.make_mesh((2,), ("data",), (AxisType.Auto,))
  attend = attention.splash(3, None, NamedSharding(mesh, PartitionSpec("data")))
  x = np.random.default_rng(0).standard_normal((1, 128, 1, 8), np.float32)
  found, plain = (jax.jit(f)(x, x, x) for f in (attend, attention.causal(3)))
  np.testing.assert_array_equal(found, plain)
