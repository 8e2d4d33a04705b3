"""The outer step and its encoding, for whole tensors or for a chunk of them.

With the merged gradient D, the parameters theta and the residual r:

  step     = outer(theta, D) - theta + r
  payload  = encode(step)
  r       <- step - decode(payload)
  theta   <- theta + decode(payload)

Without a downlink codec, theta <- outer(theta, D).

The mathematics is in `algo.outer` and `algo.downlink`. This module compiles it.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import numpy as np
import optax

from ddiloco.algo import (
  adaptive,
  codec_state,
  codecs,
  compiling,
  downlink,
  outer,
  partition,
)
from ddiloco.algo.codecs import Codec, Payload, Residual, Shapes
from ddiloco.algo.coders import Array, Specs
from ddiloco.algo.compiling import compile_ahead
from ddiloco.config import OuterConfig, values
from ddiloco.engine.plugins import adapting, merges

# A setting that is no key: the lead of the global step at which a fragment is
# due.
OWN_LEAD = "own_lead"


Tensors = tuple[Array, ...]


class Version(NamedTuple):
  """What the syncer keeps of some tensors from one round to the next."""

  params: Tensors
  outer: optax.OptState
  residual: Residual  # () without error feedback


class VersionSpecs(NamedTuple):
  """The shapes and dtypes of a `Version`."""

  params: Specs
  outer: optax.OptState
  residual: Specs


class Stepper:
  """Takes tensors from one version to the next. It holds no arrays."""

  def __init__(
    self,
    config: OuterConfig,
    down: Codec | None,
    options: str = adapting.NO_OPTIONS,
  ) -> None:
    """Takes the outer optimizer's settings and the downlink's codec."""
    compiled, self._rate = _factor_out_rate(config)
    self._tx, self._down = merges.make_outer(compiled, options), down
    self._adapts = config.name == "adaptive"
    self._is_own = values.is_function(config.name)

  def init(self, params: Tensors) -> optax.OptState:
    """The outer optimizer's first state."""
    if self._is_own:
      return self._tx.init(params)
    # JAX would compile a program for the zeros of each shape.
    specs = self.specs(tuple(x.shape for x in params)).outer
    return jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), specs)

  def step(
    self,
    old: Version,
    gradient: Tensors,
    t: int,
    words: Array,
    coefficients: adaptive.Coefficients | None = None,
    *,
    is_chunk: bool = False,
  ) -> tuple[Version, Payload]:
    """The version after round t, and the encoded step to it, or ().

    A chunk takes one program. Whole tensors take one for the optimizer, and one
    for each shape's encoding.
    """
    step = _jit_step if is_chunk else _bind_step
    settings = np.int32(t), self._rate, coefficients, words
    return step(self._tx, self._down)(old, gradient, *settings)

  def specs(self, shapes: Shapes) -> VersionSpecs:
    """A version of such tensors; `ConfigError` if the optimizer is unusable."""
    return VersionSpecs(
      codecs.f32_specs(shapes),
      _outer_step(self._tx, shapes).template,
      _describe_residual(self._down, shapes) if self._down else (),
    )

  def compile(self, shapes: Shapes, *, is_chunk: bool = False) -> None:
    """Compiles what `step` runs for such tensors, without allocating them."""
    params, state, residual = self.specs(shapes)
    plain = adaptive.make_plain_coefficients(len(shapes))
    if is_chunk:
      rows = np.zeros((1, shapes[0][0], 1), np.float32)
      plain = plain._replace(momenta=rows, scales=rows)
    settings = np.int32(1), self._rate, plain if self._adapts else None
    words = codecs.rounding_words(0, None, 1, 0, 0)
    if is_chunk:
      step = _jit_step(self._tx, self._down)
      old = Version._make([params, state, residual])
      compile_ahead(step, old, params, *settings, words)
      return
    compile_ahead(_jit_optimizer(self._tx), params, state, params, *settings)
    if (down := self._down) is None:
      return
    is_own = down.coder.needs_shape
    program = downlink.step_encoder(down) if is_own else _jit_compressor(down)
    for inputs in codec_state.divide_inputs(
      down, residual, params, params, words
    ):
      compile_ahead(program, *inputs)
    if is_own:
      add = downlink.step_adder(down)
      compile_ahead(add, params, down.payload_spec(shapes))


@functools.cache
def _describe_residual(codec: Codec, shapes: Shapes) -> Specs:
  specs: Specs = jax.eval_shape(lambda: codec.init(shapes))
  return specs


def _factor_out_rate(
  config: OuterConfig,
) -> tuple[OuterConfig, np.float32 | None]:
  """Returns the config to compile, and its rate if that can be an argument.

  All rates then share their programs. A user's optimizer may use its rate in
  any way.
  """
  if values.is_function(config.name):
    return config, None
  rate = np.float32(config.learning_rate)
  return dataclasses.replace(config, learning_rate=1.0), rate


@functools.cache
def _jit_optimizer(tx: optax.GradientTransformation) -> jax.stages.Wrapped:
  def optimize(
    params: outer.Params,
    state: optax.OptState,
    gradient: outer.Params,
    t: jax.Array,
    rate: jax.Array | None,
    coefficients: adaptive.Coefficients | None,
  ) -> tuple[outer.Params, optax.OptState]:
    step = _outer_step(tx, tuple(x.shape for x in params))
    extra = {"coefficients": coefficients} if coefficients else {}
    return step.apply(params, state, gradient, t, rate, **extra)

  return jax.jit(optimize)


def _bind_step(
  tx: optax.GradientTransformation, down: Codec | None
) -> Callable[..., tuple[Version, Payload]]:
  def step(
    old: Version,
    gradient: Tensors,
    t: Array,
    rate: Array | None,
    coefficients: adaptive.Coefficients | None,
    words: Array,
  ) -> tuple[Version, Payload]:
    optimize = _jit_optimizer(tx)
    new, state = optimize(*old[:2], gradient, t, rate, coefficients)
    if down is None:
      return Version(new, state, ()), ()
    # A user's codec may round as it decodes, so it runs the learners' programs.
    compress = functools.partial(_compress, down)
    program = compress if down.coder.needs_shape else _jit_compressor(down)
    inputs = codec_state.divide_inputs(
      down, old.residual, old.params, new, words
    )
    params, kept, parts = zip(*(program(*x) for x in inputs), strict=True)
    residual = codec_state.join_residuals(down, kept)
    version = Version(compiling.concatenate(params), state, residual)
    return version, compiling.concatenate(parts)

  return step


@functools.cache
def _jit_step(
  tx: optax.GradientTransformation, down: Codec | None
) -> Callable[..., tuple[Version, Payload]]:
  return partition.jit(_bind_step(tx, down), down)


def _compress(
  codec: Codec, residual: Residual, old: Tensors, new: Tensors, words: Array
) -> tuple[Tensors, Residual, Payload]:
  """The equations above after `outer`."""
  payload, residual = downlink.step_encoder(codec)(residual, old, new, words)
  return downlink.step_adder(codec)(old, payload), residual, payload


@functools.cache
def _jit_compressor(codec: Codec) -> jax.stages.Wrapped:
  return compiling.jit(functools.partial(_compress, codec))


_outer_step = functools.cache(outer.OuterStep)
