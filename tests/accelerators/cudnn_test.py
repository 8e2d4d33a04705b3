"""cuDNN attention on CPUs, with everything but the innermost kernel real."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax._src.cudnn import fused_attention_stablehlo as cudnn
from jax.interpreters import mlir
from jax.sharding import AxisType, NamedSharding, PartitionSpec

from ddiloco.lm import attention

LENGTH, HEADS, WIDTH = 16, 4, 8


def compute(query, key, value, *, bias, options):
  """What cuDNN is asked to compute."""
  window = options["sliding_window_length"]
  return jax.nn.dot_product_attention(
    *(x.astype("float32") for x in (query, key, value)),
    bias=bias if bias.size else None,
    scale=options["scale"],
    is_causal=options["mask_type"] == cudnn.MaskType.CAUSAL,
    local_window_size=(window - 1, 0) if window else None,
  ).astype(query.dtype)


def lower_kernel(is_backward, context, *operands, **options):
  def kernel(query, key, value, bias, *rest):
    attend = functools.partial(compute, bias=bias, options=options)
    output, backward = jax.vjp(attend, query, key, value)
    results = backward(rest[-1]) if is_backward else [output]
    unused = context.avals_out[len(results) :]
    return [*results, *(jnp.zeros(x.shape, x.dtype) for x in unused)]

  return mlir.lower_fun(kernel, multiple_results=True)(context, *operands)


@pytest.fixture(autouse=True)
def cudnn_on_cpus(monkeypatch):
  monkeypatch.setattr(cudnn, "check_cudnn_version", lambda: 92000)
  monkeypatch.setattr(cudnn, "check_compute_capability", lambda _: True)
  monkeypatch.setattr(attention, "_choose_kernel", lambda *_: "cudnn")
  for primitive, is_backward in (
    (cudnn._dot_product_attention_fwd_p, False),
    (cudnn._dot_product_attention_bwd_p, True),
  ):
    rule = functools.partial(lower_kernel, is_backward)
    mlir.register_lowering(primitive, rule, platform="cpu")


def differentiate(attend):
  def both_ways(query, key, value, of_output):
    output, backward = jax.vjp(attend, query, key, value)
    return output, *backward(of_output)

  return jax.jit(both_ways)


@pytest.mark.slow
@pytest.mark.parametrize(
  "tensor, kv_heads, window, separate",
  [(2, 2, 0, True), (2, 1, 5, False), (4, 2, 5, True)],
)
def test_any_tensor_axis_gives_plain_attention(
  tensor, kv_heads, window, separate
):
  mesh = jax.make_mesh((2, tensor), ("data", "tensor"), (AxisType.Auto,) * 2)
  rows = NamedSharding(mesh, PartitionSpec("data"))
  by_heads = NamedSharding(mesh, PartitionSpec("data", None, "tensor"))
  documents = np.arange(LENGTH)[None] // [[9], [7]] if separate else None
  random = np.random.default_rng(0)
  arrays = [
    random.standard_normal((2, LENGTH, heads, WIDTH)).astype(jnp.bfloat16)
    for heads in (HEADS, kv_heads, kv_heads, HEADS)
  ]
  placed = [
    jax.device_put(x, rows if x.shape[2] % tensor else by_heads) for x in arrays
  ]
  fused = differentiate(
    attention.fused(window, window, (LENGTH, WIDTH), documents, rows)
  )
  plain = differentiate(attention.causal(window, documents))
  expected = plain(*(x.astype("float32") for x in arrays))
  for found, exact in zip(fused(*placed), expected, strict=True):
    error = np.linalg.norm(np.asarray(found, "float32") - np.asarray(exact))
    assert error < 0.01 * np.linalg.norm(exact)
  for_gpus = fused.trace(*placed).lower(lowering_platforms=("cuda",))
  assert for_gpus.as_text().count("__cudnn$fmha") == 2
