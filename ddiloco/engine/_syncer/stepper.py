"""The outer step and its encoding, for whole tensors or for parts of them.

With the merged gradient D, the parameters theta and the residual r:

  step     = outer(theta, D) - theta + r
  payload  = encode(step)
  r       <- step - decode(payload)
  theta   <- theta + decode(payload)

Without a downlink codec, theta <- outer(theta, D).
"""

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import numpy as np
import optax

from ddiloco.algo import codecs, downlink, outer
from ddiloco.algo._kernels import flat, partition
from ddiloco.algo._kernels.flat import Tensors
from ddiloco.algo._kernels.outer_step import jit_step
from ddiloco.algo.codecs import Codec, Payload, Residual, Shapes
from ddiloco.algo.coders import Array, Specs
from ddiloco.config import CodecConfig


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
    tx: optax.GradientTransformation,
    down: Codec | None,
    options: CodecConfig,
    in_blocks: bool,
  ) -> None:
    """Takes the outer optimizer, and the downlink's codec with its options.

    Unless it runs `in_blocks`, XLA divides each step among its threads.
    """
    self._tx, self._down = tx, down
    # A program of its own: what XLA fuses with it can change its rounding.
    self._optimize = _jit(jit_step(tx), in_blocks)
    self._compress: jax.stages.Wrapped | None = None
    if down is not None and not down.coder.needs_shape:
      plain = codecs.make_codec(down.name, options, error_feedback=False)
      self._compress = _make_compressor(plain, in_blocks)

  def step(
    self, old: Version, gradient: Tensors, t: int, words: Array
  ) -> tuple[Version, Payload]:
    """The version after round t, and the encoded step to it, or ().

    The results have their values in order, but may have any shapes.
    """
    new, state = self._optimize(old.params, old.outer, gradient, np.int32(t))
    if self._down is None:
      return Version(new, state, ()), ()
    inputs = old.residual, old.params, new, words
    if self._compress is not None:
      params, residual, payload = self._compress(*inputs, np.True_)
    else:  # A user's codec may round as it decodes: use the learners' program.
      payload, residual = downlink.step_encoder(self._down)(*inputs)
      params = downlink.step_adder(self._down)(old.params, payload)
    return Version(params, state, residual), payload

  def specs(self, shapes: Shapes) -> VersionSpecs:
    """A version of such tensors; `ConfigError` if the optimizer is unusable."""
    down = self._down
    return VersionSpecs(
      codecs.f32_specs(shapes),
      _outer_step(self._tx, shapes).template,
      jax.eval_shape(lambda: down.init(shapes)) if down else (),
    )

  def compile(self, shapes: Shapes) -> None:
    """Compiles what `step` runs for such tensors, without allocating them."""
    params, state, residual = self.specs(shapes)
    _compile(self._optimize, params, state, params, np.int32(1))
    inputs = residual, params, params, codecs.rounding_words(0, None, 1, 0, 0)
    if self._compress is not None:
      _compile(self._compress, *inputs, np.True_)
    elif (down := self._down) is not None:
      _compile(downlink.step_encoder(down), *inputs)
      _compile(downlink.step_adder(down), params, down.payload_spec(shapes))


@functools.cache
def _make_compressor(codec: Codec, in_blocks: bool) -> jax.stages.Wrapped:
  """Jitted: the equations above after `outer`, for a built-in codec."""

  def compress(
    residual: Residual, old: Tensors, new: Tensors, words: Array, true: Array
  ) -> tuple[Tensors, Residual, Payload]:
    steps = tuple(y - x for x, y in zip(old, new, strict=True))
    if residual:
      steps = tuple(r + x for r, x in zip(residual, steps, strict=True))
    payload = flat.encode(codec, steps, words, true)
    fed_back = steps if residual else ()
    params, residual = flat.apply_payload(codec, old, payload, fed_back)
    return params, residual, payload

  return _jit(compress, in_blocks)


def _jit(
  function: Callable[..., object], in_blocks: bool
) -> jax.stages.Wrapped:
  options = partition.COMPILER_OPTIONS if in_blocks else None
  return jax.jit(function, compiler_options=options)


def _compile(program: object, *args: object) -> None:
  assert isinstance(program, jax.stages.Wrapped)
  program.lower(*args).compile()


_outer_step = functools.cache(outer.OuterStep)
