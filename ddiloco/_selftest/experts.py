"""Times the experts' grouped product against a dense one of the same size."""

import time
from collections.abc import Callable

import jax
import jax.numpy as jnp

from ddiloco._selftest.record import CheckResult
from ddiloco.config import Config
from ddiloco.planning._island import experts

REMEDY = (
  "Set model.capacity_factor=1.25, which uses dense products and drops some "
  "tokens, or give each device fewer experts with learners.mesh. On NVIDIA "
  "GPUs, also try XLA_FLAGS=--xla_gpu_experimental_use_ragged_dot_fusion=true."
)
_ROWS_MAX = 16_384
_REPEATS = 5
_SLOWDOWN_MAX = 3.0
_ERROR_MAX = 0.03  # relative; rounding to bfloat16 gives less than 0.01

_Product = Callable[[jax.Array, jax.Array, jax.Array], jax.Array]


def check(config: Config, learner: int) -> CheckResult:
  """Runs one product with both of its gradients, at one device's shapes."""
  if not experts.are_grouped(config):
    return CheckResult("skip", "the model has no grouped products")
  count, rows, hidden = experts.find_share(config, learner)
  each, width = max(min(rows, _ROWS_MAX) // count, 1), config.model.width
  shapes = (count * each, width), (count, width, hidden), (count * each, hidden)
  arrays = [
    jax.random.normal(jax.random.key(i), shape, config.model.compute_dtype)
    for i, shape in enumerate(shapes)
  ]
  arrays.append(jnp.full(count, each, jnp.int32))
  grouped_s, results = _time(jax.lax.ragged_dot, arrays)
  dense_s, expected = _time(_multiply_densely, arrays)
  for error in map(float, map(_measure_error, results, expected)):
    if not error <= _ERROR_MAX:  # also if it is NaN
      return CheckResult(
        "fail", f"a grouped product is off by {error:.1%}", REMEDY
      )
  text = (
    f"a grouped product of {count} experts with {each} rows each takes "
    f"{1000 * grouped_s:.3g} ms, {grouped_s / dense_s:.1f} times a dense one"
  )
  if grouped_s > _SLOWDOWN_MAX * dense_s:
    return CheckResult("warn", text, REMEDY)
  return CheckResult("ok", text)


def _multiply_densely(
  x_MxD: jax.Array, weights_ExDxF: jax.Array, sizes_E: jax.Array
) -> jax.Array:
  """What `ragged_dot` computes if all groups have the same size."""
  rows, width = x_MxD.shape
  by_expert = x_MxD.reshape(len(sizes_E), -1, width)
  return (by_expert @ weights_ExDxF).reshape(rows, -1)


@jax.jit
def _measure_error(found: jax.Array, expected: jax.Array) -> jax.Array:
  exact = expected.astype(jnp.float32)
  return jnp.sqrt(jnp.sum((found - exact) ** 2) / jnp.sum(exact**2))


def _time(
  product: _Product, arrays: list[jax.Array]
) -> tuple[float, list[jax.Array]]:
  """The shortest time for a product and its gradients, and those three."""

  @jax.jit
  def both_ways(arrays: list[jax.Array]) -> list[jax.Array]:
    x, weights, of_output, sizes = arrays
    output, backward = jax.vjp(lambda x, w: product(x, w, sizes), x, weights)
    return [output, *backward(of_output)]

  results, times_s = jax.block_until_ready(both_ways(arrays)), []
  for _ in range(_REPEATS):
    begun_s = time.perf_counter()
    jax.block_until_ready(both_ways(arrays))
    times_s.append(time.perf_counter() - begun_s)
  return min(times_s), results
