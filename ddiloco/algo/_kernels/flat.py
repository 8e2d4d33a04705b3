"""Rounds and steps of large fragments on a CPU, computed on flat tensors.

A codec's blocks ignore a tensor's rows. Where the last axis is no multiple of
the block size, XLA's CPU code divides for the index of every value and is not
vectorized. Here programs see flat tensors, and shapes are changed between
programs as NumPy views, which costs nothing. The work is then bound by memory
bandwidth, so each program is one pass, in place where that is possible.

Every result has the bits that `merge`, `outer` and `downlink` give. Elementwise
operations and codecs do not depend on shapes. Sums of floats do, so they are
still taken over the tensor's own shape.
"""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ddiloco.algo import codecs, coders, outer
from ddiloco.algo.codecs import Codec, Payload, Residual, Shapes
from ddiloco.algo.coders import Array, Part, Shape, flushed

# Below this many values, more programs cost more than they save.
LARGE = 1 << 20

Tensors = tuple[Array, ...]
Run = Callable[..., Any]  # `call` or `compile_only`


class Scaled(NamedTuple):
  """A merged tensor: `values`, multiplied by each factor in turn.

  The values lie as their codes do, and may be followed by padding.
  """

  values: Array
  factors: tuple[Array, ...] = ()


def suits(shapes: Shapes) -> bool:
  """Whether a fragment is large and computed on a CPU."""
  large = sum(map(math.prod, shapes)) >= LARGE
  return large and jax.default_backend() == "cpu"


def call(function: Callable[..., Any], *args: Any) -> Any:
  """Runs a jitted function."""
  return function(*args)


def compile_only(function: Any, *args: Any) -> Any:
  """Compiles a jitted function; returns the shapes of its results."""
  lowered = function.lower(*args)
  lowered.compile()
  return jax.tree.map(
    lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), lowered.out_info
  )


# --- Views ------------------------------------------------------------------


def view(x: Any, shape: Shape) -> Any:
  """The first values of an array in this shape; waits, but does not copy."""
  if isinstance(x, jax.ShapeDtypeStruct):
    return jax.ShapeDtypeStruct(shape, x.dtype)
  return np.asarray(x).reshape(-1)[: math.prod(shape)].reshape(shape)


def views(tree: Any, like: Any) -> Any:
  """Views of a tree's arrays in the shapes of another tree's."""
  return jax.tree.map(lambda x, spec: view(x, spec.shape), tree, like)


def flat(tree: Any) -> Any:
  """Views of a tree's arrays with one axis."""
  return jax.tree.map(lambda x: view(x, (math.prod(x.shape),)), tree)


def flat_shapes(shapes: Shapes) -> Shapes:
  """The shapes of these tensors with one axis."""
  return tuple((math.prod(shape),) for shape in shapes)


def _unpadded(values: jax.Array, size: int) -> jax.Array:
  """The values as they lie, or flat if padding has to be cut off."""
  return values if values.size == size else coders.joined(values, (size,))


def _decoded(codec: Codec, part: Part, size: int) -> jax.Array:
  return _unpadded(codec.coder.values(part, (size,)), size)


# --- Programs ---------------------------------------------------------------


def _product(merged: Scaled, size: int) -> jax.Array:
  values = _unpadded(jnp.asarray(merged.values), size)
  for factor in merged.factors:
    values = values * factor
  return values


@functools.cache
def _multiplier(size: int) -> Callable[[Scaled], jax.Array]:
  return jax.jit(lambda merged: _product(merged, size))


def _differences(residual: Residual, old: Tensors, new: Tensors) -> Tensors:
  """What the downlink encodes: new minus old parameters, plus the residual."""
  steps = [y - x.reshape(y.shape) for x, y in zip(old, new, strict=True)]
  if not residual:
    return tuple(steps)
  pairs = zip(residual, steps, strict=True)
  return tuple(r.reshape(step.shape) + step for r, step in pairs)


_difference = jax.jit(_differences)


@functools.cache
def _stepper(tx: optax.GradientTransformation, in_place: bool) -> Any:
  """Jitted: the end of a merge, the outer step and `_differences`."""

  def step(
    values: Tensors,
    factors: tuple[Tensors, ...],
    nan: jax.Array,
    old: Tensors,
    state: optax.OptState,
    residual: Residual,
  ) -> tuple[Tensors, optax.OptState]:
    gradients = []
    for scaled, x in zip(map(Scaled, values, factors), old, strict=True):
      product = _product(scaled, x.size)
      # The optimizer must be compiled as if it read the gradient from memory.
      # A choice hides the product from it. The NaN is an argument, since a
      # compiler moves the learning rate into a choice with a constant, and
      # then rounds once more.
      gradients.append(jnp.where(jnp.isnan(product), nan, product))
    params = tuple(
      x.reshape(g.shape) for x, g in zip(old, gradients, strict=True)
    )
    state = jax.tree.map(
      lambda x, like: x.reshape(like.shape),
      state,
      jax.eval_shape(tx.init, params),
    )
    updates, state = tx.update(tuple(gradients), state, params)
    new = optax.apply_updates(params, updates)
    return _differences(residual, params, new), state

  return jax.jit(step, donate_argnums=(0,) if in_place else ())


@functools.cache
def _encoder(codec: Codec) -> Callable[[Tensors, Array], Payload]:
  @jax.jit
  def encode(tensors: Tensors, words: Array) -> Payload:
    return codec.encode((), [x.reshape(-1) for x in tensors], words)[0]

  return encode


@functools.cache
def _remainder(codec: Codec) -> Callable[[Tensors, Payload], Residual]:
  """Jitted: what a payload has left out of tensors, in their place."""

  @functools.partial(jax.jit, donate_argnums=0)
  def subtract(tensors: Tensors, payload: Payload) -> Residual:
    errors = [
      x - _decoded(codec, part, x.size).reshape(x.shape)
      for x, part in zip(tensors, payload, strict=True)
    ]
    return tuple(jnp.where(jnp.isfinite(e), e, 0.0) for e in errors)

  return subtract


@functools.cache
def _adder(codec: Codec) -> Callable[[Tensors, Payload], Tensors]:
  @jax.jit
  def add(params: Tensors, payload: Payload) -> Tensors:
    sums = []
    for x, part in zip(params, payload, strict=True):
      step = _decoded(codec, part, x.size)
      old = jnp.reshape(x, step.shape)
      sums.append(flushed(flushed(old) + flushed(step)))
    return tuple(sums)

  return add


# --- The parts of a round ---------------------------------------------------


def multiplied(
  merged: Sequence[Scaled], shapes: Shapes, run: Run = call
) -> Tensors:
  """The merged tensors themselves."""
  return tuple(
    view(run(_multiplier(math.prod(shape)), x) if x.factors else x[0], shape)
    for x, shape in zip(merged, shapes, strict=True)
  )


def differences(
  residual: Residual, old: Tensors, new: Tensors, run: Run = call
) -> Tensors:
  """What the downlink has to encode after an outer step, in any shapes."""
  return run(_difference, flat(residual), flat(old), flat(new))


def sgd_differences(
  tx: optax.GradientTransformation,
  merged: Sequence[Scaled],
  old: Tensors,
  state: optax.OptState,
  residual: Residual,
  run: Run = call,
) -> tuple[Tensors, optax.OptState]:
  """`differences` and the next state in one pass; consumes `merged`.

  Only for SGD at a constant learning rate. Other optimizers may need shapes,
  or add two products, of which a compiler may round either one.
  """
  values, factors = zip(*merged, strict=True)
  in_place = all(x.size == y.size for x, y in zip(values, old, strict=True))
  stepper, rest = _stepper(tx, in_place), flat((old, state, residual))
  steps, after = run(stepper, values, factors, np.float32(np.nan), *rest)
  return steps, views(after, state)


@functools.cache
def fuses_exactly(tx: optax.GradientTransformation) -> bool:
  """Whether `sgd_differences` rounds as the separate programs do.

  Which products a compiler fuses with additions is not specified, and stored
  runs must replay. So this is tried once, with this compiler and processor.
  """
  random, shapes = np.random.default_rng(0), ((4, 2, 32),)
  step = outer.OuterStep(tx, shapes)

  def values(like: Any) -> Any:
    return jax.tree.map(
      lambda x: random.normal(size=x.shape).astype("f4"), like
    )

  old, residual, (total,) = values((codecs.f32_specs(shapes),) * 3)
  state = values(step.template)
  merged = [Scaled(jnp.array(total), (np.asarray(0.3, "f4"),) * 2)]
  gradient = tuple(map(jnp.asarray, multiplied(merged, shapes)))
  new, after = step.apply(old, state, gradient, 1)
  expected = codecs.to_bytes((differences(residual, old, new), after))
  found = sgd_differences(tx, merged, old, state, residual)
  return codecs.to_bytes(found) == expected


def encoded(
  codec: Codec, steps: Tensors, shapes: Shapes, words: Array, run: Run = call
) -> Payload:
  """The payload of `differences`, by a codec without error feedback."""
  return views(run(_encoder(codec), steps, words), codec.payload_spec(shapes))


def remainder(
  codec: Codec,
  steps: Tensors,
  shapes: Shapes,
  payload: Payload,
  run: Run = call,
) -> Residual:
  """The next residual; consumes `steps`."""
  parts = views(payload, codec.payload_spec(flat_shapes(shapes)))
  return tuple(map(view, run(_remainder(codec), steps, parts), shapes))


def added(
  codec: Codec, params: Tensors, payload: Payload, run: Run = call
) -> Tensors:
  """The parameters after an encoded step."""
  shapes = tuple(x.shape for x in params)
  parts = views(payload, codec.payload_spec(flat_shapes(shapes)))
  return tuple(map(view, run(_adder(codec), flat(params), parts), shapes))
