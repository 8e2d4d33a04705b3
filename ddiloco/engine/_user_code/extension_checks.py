"""Loads users' merge rules and codecs, and checks them before a run exists.

The adapters check shapes and dtypes whenever they are traced, so a mistake is a
`ConfigError` also for a case that `check` has not tried.
"""

import contextlib
import functools
import math
from collections.abc import Iterable, Iterator

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco import extensions
from ddiloco.algo import codecs, merge
from ddiloco.algo._kernels import own_rules
from ddiloco.algo._kernels.own_rules import OwnRule
from ddiloco.algo.coders import Coder, Part, Shape, Specs
from ddiloco.algo.fragments import Layout
from ddiloco.config import (
  CodecConfig,
  Config,
  ConfigError,
  MergeConfig,
  _functions,
)
from ddiloco.engine._user_code.importing import Misfit, blamed, load_function

_RULE = (
  "A merge rule takes (updates, weights), as f32[M, *shape] and f32[M] for any "
  "M from 1, and returns a finite f32[*shape]; see "
  "ddiloco.extensions.MergeRule."
)
_CODEC = (
  "A codec's function takes the codec group of the config, and returns an "
  "object with encode(x, key) and decode(payload, shape); see "
  "ddiloco.extensions.TensorCodec."
)
_TRIED_VALUES_MAX = 1 << 18  # of a tensor on which a function is really run
_TRIAL_SIZE = 1e-3  # of its values


# --- Merge rules --------------------------------------------------------------


def merge_rule(config: MergeConfig, path: str) -> str | OwnRule:
  """The rule of a tensor: the name of a built-in one, or a user's."""
  name = merge.merge_rule(config, path)
  if not _functions.is_function(name):
    return name
  key = "merge.rule" if name == config.rule else "merge.embedding_rule"
  return _own_rule(key, name)


@functools.cache  # One object for all: compiled programs are kept by it.
def _own_rule(key: str, name: str) -> OwnRule:
  with blamed(key, name, _RULE):
    function: extensions.MergeRule = load_function(key, name)

  def apply(updates: jax.Array, weights: jax.Array) -> jax.Array:
    with blamed(key, name, _RULE, f"on updates of shape {updates.shape}"):
      return _as_f32(function(updates, weights), updates.shape[1:], "it")

  return OwnRule(f"{key} = {name!r}", apply)


def merging_bytes(config: Config, layout: Layout, updates: int) -> int:
  """The memory that users' rules add to each syncer shard; 0 without any."""
  codec = make_codec("codec.up", config.codec)
  return max(
    (
      own_rules.working_bytes(rule, codec, max(shapes, key=math.prod), updates)
      for rule, shapes in _shapes_by_rule(config.merge, layout).items()
    ),
    default=0,
  )


def _shapes_by_rule(
  config: MergeConfig, layout: Layout
) -> dict[OwnRule, tuple[Shape, ...]]:
  """The shapes that each of the users' rules merges."""
  if not any(map(_functions.is_function, (config.rule, config.embedding_rule))):
    return {}
  found: dict[OwnRule, set[Shape]] = {}
  for p in range(layout.num_fragments):
    for piece, shape in zip(layout.pieces(p), layout.shapes(p), strict=True):
      rule = merge_rule(config, layout.tensors[piece.tensor].path)
      if isinstance(rule, OwnRule):
        found.setdefault(rule, set()).add(shape)
  return {rule: tuple(sorted(shapes)) for rule, shapes in found.items()}


@functools.cache
def _check_rule(rule: OwnRule, shapes: tuple[Shape, ...], most: int) -> None:
  for count in sorted({1, min(2, most), most}):
    for shape in shapes:
      jax.eval_shape(rule.apply, _f32((count, *shape)), _f32((count,)))
  count = min(2, most)
  weights = np.full(count, 1 / count, np.float32)
  for what, updates in _trials(shapes, (count,)):
    if not np.isfinite(jax.jit(rule.apply)(updates, weights)).all():
      raise _not_finite(rule.setting, what, _RULE)


# --- Codecs -------------------------------------------------------------------


def make_codec(key: str, options: CodecConfig) -> codecs.Codec:
  """The codec that `codec.up` or `codec.down` names; raises `ConfigError`."""
  name, feedback = options.up, options.error_feedback
  if key == "codec.down":
    name, feedback = options.down, options.down_error_feedback
  if not _functions.is_function(name):
    return codecs.make_codec(name, options, feedback)
  return own_codec(key, name, options, feedback)


@functools.cache  # One object for all, as for the built-in codecs.
def own_codec(
  key: str, name: str, options: CodecConfig, feedback: bool
) -> codecs.Codec:
  """A user's codec; raises `ConfigError`."""
  own = _OwnCoder(key, name, options)
  coder = Coder(own.encode, own.decode, own.spec, own.decode, needs_shape=True)
  return codecs.fragment_codec(name, coder, feedback, stochastic=True)


class _OwnCoder:
  """Adapts a `TensorCodec`, whose payload is any pytree, to a `Coder`."""

  def __init__(self, key: str, name: str, options: CodecConfig) -> None:
    self._key, self._name = key, name
    self._payloads: dict[Shape, object] = {}  # their shapes and dtypes
    with blamed(key, name, _CODEC):
      factory: extensions.CodecFactory = load_function(key, name)
      self._codec = factory(options)
      for method in ("encode", "decode"):
        if not callable(getattr(self._codec, method, None)):
          kind = type(self._codec).__name__
          raise Misfit(f"it returns {kind}, which has no method {method}")

  def encode(self, x: jax.Array, key: jax.Array | None) -> Part:
    assert key is not None
    with self._blamed(x.shape):
      payload = self._codec.encode(x, key)
      return tuple(map(jnp.asarray, jax.tree.leaves(payload)))

  def decode(self, part: Part, shape: Shape) -> jax.Array:
    structure = jax.tree.structure(self._payload(shape))
    with self._blamed(shape):
      payload = jax.tree.unflatten(structure, map(jnp.asarray, part))
      return _as_f32(self._codec.decode(payload, shape), shape, "decode")

  def spec(self, shape: Shape) -> Specs:
    leaves = jax.tree.leaves(self._payload(shape))
    return tuple(jax.ShapeDtypeStruct(x.shape, x.dtype) for x in leaves)

  def _payload(self, shape: Shape) -> object:
    if shape not in self._payloads:
      with self._blamed(shape):
        payload = jax.eval_shape(
          lambda x: self._codec.encode(x, _any_key()), _f32(shape)
        )
        _check_payload(jax.tree.leaves(payload))
      self._payloads[shape] = payload
    return self._payloads[shape]

  def _blamed(self, shape: Shape) -> contextlib.AbstractContextManager[None]:
    return blamed(
      self._key, self._name, _CODEC, f"on a tensor of shape {shape}"
    )


def _any_key() -> jax.Array:
  return jax.random.key(0, impl="threefry2x32")


def _check_payload(arrays: list[jax.ShapeDtypeStruct]) -> None:
  """Allows only dtypes of which any bytes from a peer are a valid value."""
  for x in arrays:
    bits = 0
    if jnp.issubdtype(x.dtype, jnp.integer):
      bits = jnp.iinfo(x.dtype).bits
    elif jnp.issubdtype(x.dtype, jnp.floating):
      bits = jnp.finfo(x.dtype).bits
    if bits < 8:
      raise Misfit(
        f"encode returns an array of {x.dtype}, but a payload holds only "
        "integers and floats of 8 bits or more (jnp.packbits packs booleans)"
      )
  if not codecs.num_bytes(arrays):
    raise Misfit("encode returns no bytes")


@functools.cache
def _check_codec(
  key: str, codec: codecs.Codec, shapes: tuple[Shape, ...]
) -> None:
  coder = codec.coder
  for shape in shapes:
    decode = functools.partial(coder.decode, shape=shape)
    jax.eval_shape(decode, coder.spec(shape))
  restored = jax.jit(
    lambda x: coder.decode(coder.encode(x, _any_key()), x.shape)
  )
  for what, x in _trials(shapes):
    if not np.isfinite(restored(x)).all():
      raise _not_finite(f"{key} = {codec.name!r}", what, _CODEC)


# --- Checks -------------------------------------------------------------------


def check(config: Config, layout: Layout) -> None:
  """Raises `ConfigError` unless users' rules and codecs suit these tensors.

  They are traced for every shape, and run on small tensors.
  """
  named = _functions.named(config)
  for key in ("merge.rule", "merge.embedding_rule"):
    if key in named:  # It must exist even if no tensor has it.
      _own_rule(key, named[key])
  for key in ("codec.up", "codec.down"):
    if key in named:
      fragments = map(layout.shapes, range(layout.num_fragments))
      shapes = tuple(sorted({x for shapes in fragments for x in shapes}))
      with jax.default_device(host_device()):
        _check_codec(key, make_codec(key, config.codec), shapes)
  for rule, shapes in _shapes_by_rule(config.merge, layout).items():
    with jax.default_device(host_device()):
      _check_rule(rule, shapes, config.learners.count)


def host_device() -> jax.Device:
  """A device for small computations that must not wait for a train step."""
  try:
    return jax.local_devices(backend="cpu")[0]
  except RuntimeError:  # JAX_PLATFORMS leaves the CPU out.
    return jax.local_devices()[0]


def _trials(
  shapes: Iterable[Shape], leading: Shape = ()
) -> Iterator[tuple[str, np.ndarray]]:
  """Zeros and random values, in the smallest shape with the most axes."""
  small = [x for x in shapes if math.prod(x) <= _TRIED_VALUES_MAX]
  if small:
    shape = (*leading, *min(small, key=lambda x: (-len(x), math.prod(x))))
    values = np.random.default_rng(0).normal(0.0, _TRIAL_SIZE, shape)
    yield f"zeros of shape {shape}", np.zeros(shape, np.float32)
    yield f"random values of shape {shape}", values.astype(np.float32)


def _not_finite(setting: str, what: str, contract: str) -> ConfigError:
  return ConfigError(
    f"{setting} gives values that are not finite for {what}. {contract}"
  )


def _f32(shape: Shape) -> jax.ShapeDtypeStruct:
  return jax.ShapeDtypeStruct(shape, np.float32)


def _as_f32(result: object, shape: Shape, who: str) -> jax.Array:
  """The result of a user's function, if it is f32[shape]; else `Misfit`."""
  if not isinstance(result, jax.Array | np.ndarray):
    raise Misfit(f"{who} returns {type(result).__name__} instead of an array")
  if (result.shape, result.dtype) != (shape, np.float32):
    raise Misfit(
      f"{who} returns {result.dtype}{list(result.shape)} instead of "
      f"float32{list(shape)}"
    )
  return jnp.asarray(result, np.float32)
