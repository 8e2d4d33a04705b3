"""Checks the fused attention kernel against plain attention in float32."""

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from ddiloco._selftest.record import CheckResult
from ddiloco.config import Config
from ddiloco.lm import attention

REMEDY = (
  "Set --config.model.fused_attention=False, or this learner's entry of "
  "learners.attention to plain, and report this as a bug."
)
_LENGTH_MAX = 4096  # Plain attention holds all logits at once.
_ERROR_MAX = 0.03  # relative; rounding to bfloat16 gives less than 0.01
_RESULTS = ("output", "query gradient", "key gradient", "value gradient")


def check(config: Config) -> CheckResult:
  """Compares outputs and gradients for each kind of layer, on one device."""
  if config.program != Config().program:
    return CheckResult("skip", "the config has a program of its own")
  errors: dict[str, float] = {}
  for window in sorted(set(config.model.windows)):
    kind = f"a window of {window}" if window else "global attention"
    found = _errors(config, window)
    errors |= {f"{name} of {kind}": x for name, x in found.items()}
  if not errors:
    return CheckResult(
      "warn" if config.model.fused_attention else "skip",
      "these devices have no fused kernel for this model; plain attention runs",
      "A TPU needs a sequence length that 128 divides, and a GPU a head width "
      "that 8 divides, of at most 128 (256 from Hopper on)."
      if config.model.fused_attention
      else "",
    )
  for what, error in errors.items():
    if not error <= _ERROR_MAX:  # also if it is NaN
      return CheckResult(
        "fail", f"the fused {what} is off by {error:.1%}", REMEDY
      )
  worst = max(errors.values())
  return CheckResult(
    "ok", f"fused outputs and gradients are within {worst:.2%}"
  )


def _errors(config: Config, window: int) -> dict[str, float]:
  """The relative error of each result; empty if there is no kernel."""
  length = min(config.data.sequence_length, _LENGTH_MAX)
  kv_heads, width = config.model.attention(window)
  group, kv_heads = config.model.heads // kv_heads, min(kv_heads, 2)
  mesh = Mesh(np.array(jax.local_devices()[:1]), ("data",))
  rows = NamedSharding(mesh, PartitionSpec("data"))
  documents = None
  if config.data.separate:
    documents = jnp.asarray(np.arange(length)[None] > length // 3, jnp.int32)
  fused = attention.fused(window, window, (length, width), documents, rows)
  if fused is None:
    return {}
  random = np.random.default_rng(0)
  inputs = [
    random.standard_normal((1, length, heads, width)).astype(jnp.bfloat16)
    for heads in (group * kv_heads, kv_heads, kv_heads, group * kv_heads)
  ]
  results = _results(fused, inputs)
  with jax.default_matmul_precision("highest"):
    exact = [x.astype(np.float32) for x in inputs]
    expected = _results(attention.causal(window, documents), exact)
  return {
    name: float(np.linalg.norm(x - y) / max(float(np.linalg.norm(y)), 1.0))
    for name, x, y in zip(_RESULTS, results, expected, strict=True)
  }


def _results(
  attend: attention.Attend, inputs: list[np.ndarray]
) -> list[np.ndarray]:
  """The output and gradients for a query, key, value and output gradient."""

  @jax.jit
  def both_ways(*arrays: jax.Array) -> list[jax.Array]:
    output, backward = jax.vjp(attend, *arrays[:3])
    return [output, *backward(arrays[3])]

  return [np.asarray(x, np.float32) for x in both_ways(*inputs)]
