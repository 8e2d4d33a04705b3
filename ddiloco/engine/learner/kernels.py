"""The jitted programs that make a learner's updates and apply its commits."""

import enum
import functools
from collections.abc import Iterable, Sequence
from typing import cast

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Sharding

from ddiloco.algo import codec_state, codecs, compiling
from ddiloco.algo.block_rows import BlockRows
from ddiloco.algo.codecs import Codec, Payload, Residual
from ddiloco.config import Config, derived
from ddiloco.engine.arrays import streams
from ddiloco.engine.loading import make_codec

Pieces = tuple[jax.Array, ...]  # of one fragment, usually in f32
Shardings = tuple[Sharding, ...]

# A smaller tensor stays in a CPU's cache, where a second pass costs little.
_ONE_PASS_VALUES_MIN = 1 << 18
_SQUARES_MIN = 1e-20  # Below this sum, squares that underflow would matter.


def choose_codec(config: Config, codec: Codec) -> Codec:
  """Returns the run's codec as its learners use it.

  If they keep their steps, what it leaves out stays in their parameters, so it
  needs no error feedback.
  """
  if not (derived.is_kept(config) and streams.has_feedback(codec)):
    return codec
  return make_codec(config.with_keys("codec", error_feedback=False))


@functools.cache
def encoder(
  codec: Codec,
  shardings: Shardings,
  kept: Shardings,
  read: Sharding | None,
  with_error: bool = False,
) -> jax.stages.Wrapped:
  """Jitted: (residual, anchors, params, words) -> payload, residual, norms.

  `kept` has the sharding of each array of the residual. `read` is that of the
  payload and the norms; None allows any. `params` may have any float type.
  `with_error` adds a fourth result, the norm of what the payload leaves out.
  """
  if not compiling.is_divided(shardings):
    return _jit_encoder(codec, shardings, kept, read, with_error)

  def list_calls(
    residual: Pieces, anchors: Pieces, params: Pieces, words: jax.Array
  ) -> list[compiling.Call]:
    inputs = codec_state.divide_inputs(codec, residual, anchors, params, words)
    calls = []
    for where, own in zip(shardings, inputs, strict=True):
      shapes = (own[1][0].shape,)
      own_kept = kept and streams.list_shardings(codec, shapes, (where,))
      program = _jit_encoder(codec, (where,), own_kept, read, with_error)
      calls.append((program, own))
    return calls

  def join(results: Sequence[compiling.Arguments]) -> compiling.Arguments:
    if len(results) == 1:
      return results[0]
    parts, after, *norms = zip(*results, strict=True)
    residual = codec_state.join_residuals(codec, after)
    return compiling.concatenate(parts), residual, *_join_norms(*norms)

  return cast(jax.stages.Wrapped, compiling.Divided(list_calls, join))


@compiling.jit
def _join_norms(norms: Pieces, errors: Pieces = ()) -> Pieces:
  """Returns the tensors' norms in one array, and any errors as one norm."""
  if not errors:
    return (jnp.concatenate(norms),)
  return jnp.concatenate(norms), jnp.linalg.norm(jnp.stack(errors))


@functools.cache
def _jit_encoder(
  codec: Codec,
  shardings: Shardings,
  kept: Shardings,
  read: Sharding | None,
  with_error: bool,
) -> jax.stages.Wrapped:
  # The residual's first arrays are error feedback, and the others a state.
  count = len(shardings) if kept and streams.has_feedback(codec) else 0

  def encode(
    residual: Pieces, anchors: Pieces, params: Pieces, words: jax.Array
  ) -> tuple[Payload | Residual | jax.Array, ...]:
    rows = BlockRows(codec, tuple(x.shape for x in params), shardings)
    joined = rows.subtract(anchors, params)
    norms = jnp.stack(
      list(map(_measure_distance, anchors, params, shardings, strict=True))
    )
    payload, after = rows.encode(residual, joined, words)
    errors = [jnp.asarray(x) for x in after[:count]]
    results = rows.pin(payload), after, norms
    if not with_error:
      return results
    if not count:
      decoded = codec.decode(payload, tuple(x.shape for x in joined))
      errors = [x - y for x, y in zip(joined, decoded, strict=True)]
    return *results, jnp.sqrt(sum(jnp.sum(jnp.square(x)) for x in errors))

  out = read, kept, read, *[read] * with_error
  return compiling.choose_jit(codec)(encode, out_shardings=out)


def _measure_distance(x: jax.Array, y: jax.Array, where: Sharding) -> jax.Array:
  """The norm of x - y. A CPU first tries one pass, without scaling."""
  if x.size < _ONE_PASS_VALUES_MIN or not compiling.is_one_cpu(where):
    return jnp.asarray(codecs.length(x - jnp.float32(y)))
  squares = jnp.sum(jnp.square(x - jnp.float32(y)))
  norm: jax.Array = jax.lax.cond(
    jnp.isfinite(squares) & (squares > _SQUARES_MIN),
    lambda: jnp.sqrt(squares),
    lambda: codecs.length(x - jnp.float32(y)),
  )
  return norm


@compiling.divide_by_shape
def copier(shardings: Shardings) -> jax.stages.Wrapped:
  """Jitted: pieces -> copies that survive the donation of the originals.

  Left to JAX, their shardings would be equivalent to these but not equal, and
  a program would place every copy again.
  """

  def copy(pieces: Pieces) -> Pieces:
    return tuple(map(jnp.copy, pieces))

  return jax.jit(copy, out_shardings=shardings)


@compiling.divide_by_shape
def blender(alpha: float, shardings: Shardings) -> jax.stages.Wrapped:
  """Jitted: alpha own + (1 - alpha) global."""

  def blend(own: Pieces, placed: Pieces) -> Pieces:
    pairs = zip(own, placed, strict=True)
    return tuple(alpha * x + (1.0 - alpha) * y for x, y in pairs)

  return jax.jit(blend, out_shardings=shardings, donate_argnums=1)


class Reuse(enum.Enum):
  """The arguments of `rebaser` whose memory its result takes over.

  On a host, new pages would take longer than the computation.
  """

  NOTHING = ()
  ORIGIN = (1,)


def choose_reuse(dtypes: Iterable[np.dtype]) -> Reuse:
  """Returns what to reuse for a fragment whose leaves have these types.

  The origin of f32 leaves is the anchors, which others still read.
  """
  is_narrow = any(dtype != np.float32 for dtype in dtypes)
  return Reuse.ORIGIN if is_narrow else Reuse.NOTHING


def _find_unmerged(
  own: jax.Array, origin: jax.Array, sent: jax.Array, is_merged: jax.Array
) -> jax.Array:
  """Returns the work in the values `own` that no version has."""
  work = own.astype(jnp.float32) - origin
  return jnp.where(is_merged, work + sent, work)


@compiling.divide_by_shape
def rebaser(
  codec: Codec, reuse: Reuse, shardings: Shardings
) -> jax.stages.Wrapped:
  """Jitted: (version, origin, params, update, is_merged) -> f32 parameters.

  They are the version plus all work that is not merged. It is one pass, and
  `params` may have any float type.
  """

  def rebase(
    version: Pieces,
    origin: Pieces,
    params: Pieces,
    update: Payload,
    is_merged: jax.Array,
  ) -> Pieces:
    def add_work(
      new: jax.Array, sent: jax.Array, old: jax.Array, own: jax.Array
    ) -> jax.Array:
      return new + _find_unmerged(own, old, sent, is_merged)

    rows = BlockRows(codec, tuple(x.shape for x in params), shardings)
    return rows.combine(add_work, version, update, origin, params)

  jit = compiling.choose_jit(codec)
  return jit(rebase, out_shardings=shardings, donate_argnums=reuse.value)


@compiling.divide_by_shape
def change_finder(codec: Codec, shardings: Shardings) -> jax.stages.Wrapped:
  """Jitted: (version, origin, like, update, is_merged) -> a change.

  Adding it to any parameters gives the result of `rebaser`, up to rounding,
  because that is symmetric in the version and the parameters. It has the types
  of the scalars `like`.
  """

  def find_change(
    version: Pieces,
    origin: Pieces,
    like: Pieces,
    update: Payload,
    is_merged: jax.Array,
  ) -> Pieces:
    def find(new: jax.Array, sent: jax.Array, old: jax.Array) -> jax.Array:
      return _find_unmerged(new, old, sent, is_merged)

    rows = BlockRows(codec, tuple(x.shape for x in version), shardings)
    pairs = zip(rows.combine(find, version, update, origin), like, strict=True)
    return tuple(x.astype(y.dtype) for x, y in pairs)

  return compiling.choose_jit(codec)(find_change, out_shardings=shardings)


@compiling.divide_by_shape
def origin_finder(shardings: Shardings) -> jax.stages.Wrapped:
  """Jitted: (version, exact parameters, rounded ones) -> `Fragment.origin`.

  It overwrites the exact parameters.
  """

  def find_origin(version: Pieces, exact: Pieces, rounded: Pieces) -> Pieces:
    triples = zip(version, exact, rounded, strict=True)
    return tuple(v + (r.astype(x.dtype) - x) for v, x, r in triples)

  return jax.jit(find_origin, out_shardings=shardings, donate_argnums=1)


@functools.cache
def eager_step(
  outer: optax.GradientTransformationExtraArgs, shardings: Shardings
) -> jax.stages.Wrapped:
  """Jitted: (anchors, params, round) -> the outer step of their difference."""

  def step(anchors: Pieces, params: Pieces, t: jax.Array) -> optax.Params:
    gradient = tuple(a - p for a, p in zip(anchors, params, strict=True))
    updates, _ = outer.update(gradient, outer.init(anchors), anchors, round=t)
    return optax.apply_updates(anchors, updates)

  return jax.jit(step, out_shardings=shardings)
