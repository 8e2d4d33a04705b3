"""Causal attention, by XLA's own program or by an accelerator's kernel.

Shape letters are those of `ddiloco.lm.model`.
"""

import functools
import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding, PartitionSpec

# Queries, keys and values, each [B, L, heads, H], to [B, L, N, H].
Attend = Callable[[jax.Array, jax.Array, jax.Array], jax.Array]
# The same for one device's rows and heads, with their documents if any.
_Kernel = Callable[
  [jax.Array, jax.Array, jax.Array, jax.Array | None], jax.Array
]
_BLOCKS = 512, 256, 128  # positions that a TPU's kernel takes at once


def _together(documents_BxL: jax.Array | None) -> jax.Array | None:
  """Whether two positions are of one document, [B, 1, L, L]; None: all are."""
  if documents_BxL is None:
    return None
  return documents_BxL[:, None, :, None] == documents_BxL[:, None, None]


def causal(window: int, documents_BxL: jax.Array | None = None) -> Attend:
  """Attention to oneself and what came before; `window` tokens, 0: all.

  A window of w tokens is the token itself and the w - 1 before it. Positions
  see those of the same document alone, if documents are given.
  """
  return functools.partial(
    jax.nn.dot_product_attention,
    mask=_together(documents_BxL),
    is_causal=True,
    local_window_size=(window - 1, 0) if window else None,
    implementation="xla",
  )


def masked(
  window: int | jax.Array,
  length: int,
  prefix: int,
  documents_BxL: jax.Array | None = None,
) -> Attend:
  """Causal attention with a window that may be known at run time only.

  The first `prefix` positions also see each other, whichever comes first. Only
  for what `causal` cannot say: on several devices the bits are others.
  """
  position = jnp.arange(length)
  query, key = position[:, None], position[None, :]
  seen = (query >= key) | ((query < prefix) & (key < prefix))
  seen &= (window == 0) | (query - key < window)
  mask = seen[None, None]
  if documents_BxL is not None:
    mask = mask & _together(documents_BxL)
  return functools.partial(
    jax.nn.dot_product_attention, mask=mask, implementation="xla"
  )


def fused(
  window: int | jax.Array,
  local: int,
  shape: tuple[int, int],
  documents_BxL: jax.Array | None,
  rows: NamedSharding,
) -> Attend | None:
  """What `causal` computes, by a kernel that never has all logits at once.

  None where the devices, over which `rows` of a batch are split, have none for
  that `shape`: positions, and the width of heads. A `window` that is known at
  run time only is the `local` one, or 0.
  """
  if not isinstance(window, int):
    of_global, of_local = (
      fused(size, local, shape, documents_BxL, rows) for size in (0, local)
    )
    if not local or of_global is None:
      return of_global
    return functools.partial(jax.lax.cond, window == 0, of_global, of_local)
  if not isinstance(rows.mesh, Mesh):
    return None
  device = rows.mesh.devices.flat[0]
  kernel = _choose_kernel(device, *shape, documents_BxL is not None)
  if kernel == "splash":
    return splash(window, documents_BxL, rows)
  if kernel == "cudnn":
    return _cudnn(window, documents_BxL, rows)
  return None


def _choose_kernel(
  device: jax.Device, length: int, width: int, has_documents: bool
) -> str | None:
  """The fused kernel that a device has for these sequences and heads."""
  if device.platform == "tpu" and length % min(_BLOCKS) == 0:
    return "splash"
  if (major := _get_capability(device)) < 8:  # cuDNN needs Ampere or later.
    return None
  if width % 8 or (has_documents and length % 2):  # cuDNN refuses these.
    return None
  # cuDNN takes heads this wide on an H100 or a B200, but not on an RTX 5090.
  return "cudnn" if width <= (256 if major in (9, 10) else 128) else None


def _adapt_to_device(attend: Attend, rows: NamedSharding) -> Attend:
  """Attends in f32 on a GPU that cannot multiply bfloat16, such as a T4."""
  if not isinstance(rows.mesh, Mesh):
    return attend
  if not 0 < _get_capability(rows.mesh.devices.flat[0]) < 8:
    return attend

  def attend_in_f32(query, key, value):
    wide = (x.astype(jnp.float32) for x in (query, key, value))
    return attend(*wide).astype(query.dtype)

  return attend_in_f32


def _get_capability(device: jax.Device) -> int:
  """The major compute capability of an NVIDIA GPU; 0 for any other device."""
  if device.platform != "gpu":
    return 0
  # AMD's GPUs give a name, as in gfx90a.
  major = str(device.compute_capability).partition(".")[0]
  return int(major) if major.isdigit() else 0


def _cudnn(
  window: int, documents_BxL: jax.Array | None, rows: NamedSharding
) -> Attend:
  """NVIDIA's kernel for GPUs."""

  def attend_here(query, key, value, documents_BxL):
    attend = causal(window, documents_BxL)
    return attend(query, key, value, implementation="cudnn")

  return _shard(attend_here, window, documents_BxL, rows)


def splash(
  window: int,
  documents_BxL: jax.Array | None,
  rows: NamedSharding,
  *,
  interpret: bool = False,
) -> Attend:
  """JAX's kernel for TPUs; any device can `interpret` it, slowly."""
  from jax.experimental.pallas.ops.tpu.splash_attention import (
    splash_attention_kernel as kernels,
  )
  from jax.experimental.pallas.ops.tpu.splash_attention import (
    splash_attention_mask as masks,
  )

  def attend_here(query, key, value, documents_BxL):
    _, length, heads, width = query.shape
    square = length, length
    seen = masks.CausalMask(square)
    if window:
      seen = masks.LocalMask(square, (window - 1, 0), 0)
    sizes = kernels.BlockSizes(
      **dict.fromkeys(
        ("block_q", "block_kv", "block_q_dkv", "block_kv_dkv")
        + ("block_q_dq", "block_kv_dq"),
        next(size for size in _BLOCKS if length % size == 0),
      )
    )
    attend = kernels.make_splash_mha_single_device(
      masks.MultiHeadMask([seen] * heads),
      block_sizes=sizes,
      interpret=interpret,
    )

    def of_sequence(query, key, value, documents):
      ids = kernels.SegmentIds(documents, documents)
      heads_first = (x.swapaxes(0, 1) for x in (query, key, value))
      return attend(*heads_first, segment_ids=ids).swapaxes(0, 1)

    if documents_BxL is None:
      documents_BxL = jnp.zeros(query.shape[:2], jnp.int32)
    query = query * jnp.asarray(width**-0.5, query.dtype)
    return jax.vmap(of_sequence)(query, key, value, documents_BxL)

  return _shard(attend_here, window, documents_BxL, rows)


def _shard(
  kernel: _Kernel,
  window: int,
  documents_BxL: jax.Array | None,
  rows: NamedSharding,
) -> Attend:
  """Runs a kernel on each device, for that device's rows and heads."""

  def attend(query, key, value):
    axes = jax.tree.leaves(rows.spec[0])
    if len(query) % math.prod(rows.mesh.shape[axis] for axis in axes):
      # The kernel needs equal shards, which a few prompts may not fill.
      return causal(window, documents_BxL)(query, key, value)
    shards = rows.mesh.shape.get("tensor", 1)
    if (copies := shards // key.shape[2]) > 1:  # Each shard needs a head.
      key, value = (jnp.repeat(x, copies, axis=2) for x in (key, value))
    tensor = "tensor" if "tensor" in rows.mesh.axis_names else None
    by_heads = PartitionSpec(rows.spec[0], None, tensor)
    return jax.shard_map(
      kernel,
      mesh=rows.mesh,
      in_specs=(by_heads, by_heads, by_heads, rows.spec),
      out_specs=by_heads,
      check_vma=False,
    )(query, key, value, documents_BxL)

  return attend
