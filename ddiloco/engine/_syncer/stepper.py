"""The outer step and its encoding, for whole tensors or for parts of them.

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
from typing import NamedTuple

import jax
import numpy as np
import optax

from ddiloco.algo import codecs, downlink, outer
from ddiloco.algo._kernels import (
  adaptive,
  by_shape,
  codec_state,
  cpu,
  partition,
)
from ddiloco.algo._kernels.compiling import compile_ahead
from ddiloco.algo.codecs import Codec, Payload, Residual, Shapes
from ddiloco.algo.coders import Array, Specs
from ddiloco.config import OuterConfig
from ddiloco.engine._user_code import adapting, own_outer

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
    in_blocks: bool,
    options: str = adapting.NO_OPTIONS,
  ) -> None:
    """Takes the outer optimizer's settings and the downlink's codec.

    Unless it runs `in_blocks`, XLA divides each step among its threads.
    """
    compiled, self._rate = _factor_out_rate(config)
    self._tx, self._down = own_outer.make(compiled, options), down
    self._adapts = config.name == "adaptive"
    # A program of its own: what XLA fuses with it can change its rounding.
    self._optimize = _jit_optimizer(self._tx, in_blocks)
    self._compress: jax.stages.Wrapped | None = None
    # A user's codec may round as it decodes, so it runs the learners' program.
    if down is not None and not down.coder.needs_shape:
      self._compress = _jit_compressor(down, in_blocks)

  def init(self, params: Tensors) -> optax.OptState:
    """The outer optimizer's first state."""
    return self._tx.init(params)

  def step(
    self,
    old: Version,
    gradient: Tensors,
    t: int,
    words: Array,
    coefficients: adaptive.Coefficients | None = None,
  ) -> tuple[Version, Payload]:
    """The version after round t, and the encoded step to it, or ()."""
    new, state = self._optimize(
      old.params, old.outer, gradient, np.int32(t), self._rate, coefficients
    )
    if self._down is None:
      return Version(new, state, ()), ()
    compress = self._compress or functools.partial(_compress, self._down)
    inputs = codec_state.divide_inputs(
      self._down, old.residual, old.params, new, words
    )
    params, kept, parts = zip(*(compress(*x) for x in inputs), strict=True)
    residual = codec_state.join_residuals(self._down, kept)
    version = Version(by_shape.concatenate(params), state, residual)
    return version, by_shape.concatenate(parts)

  def specs(self, shapes: Shapes) -> VersionSpecs:
    """A version of such tensors; `ConfigError` if the optimizer is unusable."""
    return VersionSpecs(
      codecs.f32_specs(shapes),
      _outer_step(self._tx, shapes).template,
      _describe_residual(self._down, shapes) if self._down else (),
    )

  def compile(self, shapes: Shapes) -> None:
    """Compiles what `step` runs for such tensors, without allocating them."""
    params, state, residual = self.specs(shapes)
    plain = adaptive.make_plain_coefficients(len(shapes))
    settings = np.int32(1), self._rate, plain if self._adapts else None
    compile_ahead(self._optimize, params, state, params, *settings)
    if (down := self._down) is None:
      return
    words = codecs.rounding_words(0, None, 1, 0, 0)
    for inputs in codec_state.divide_inputs(
      down, residual, params, params, words
    ):
      compile_ahead(self._compress or downlink.step_encoder(down), *inputs)
    if self._compress is None:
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

  All rates then share their programs. With a schedule or another optimizer, XLA
  may fold the rate into other factors, and stored runs have that rounding.
  """
  has_schedule = config.schedule != "constant" or config.warmup
  if config.name not in ("sgd", "adaptive") or has_schedule:
    return config, None
  rate = np.float32(config.learning_rate)
  return dataclasses.replace(config, learning_rate=1.0), rate


@functools.cache
def _jit_optimizer(
  tx: optax.GradientTransformation, in_blocks: bool
) -> jax.stages.Wrapped:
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

  options = partition.COMPILER_OPTIONS if in_blocks else None
  return jax.jit(optimize, compiler_options=options)


def _compress(
  codec: Codec, residual: Residual, old: Tensors, new: Tensors, words: Array
) -> tuple[Tensors, Residual, Payload]:
  """The equations above after `outer`."""
  payload, residual = downlink.step_encoder(codec)(residual, old, new, words)
  return downlink.step_adder(codec)(old, payload), residual, payload


@functools.cache
def _jit_compressor(codec: Codec, in_blocks: bool) -> jax.stages.Wrapped:
  return cpu.jit(functools.partial(_compress, codec), threaded=not in_blocks)


_outer_step = functools.cache(outer.OuterStep)
