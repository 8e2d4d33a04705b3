"""What the syncer computes for one fragment: norms, merge, outer step.

Fragments with the same shapes and merge rules share one `FragmentRound`, and
with it the compiled programs.
"""

import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ddiloco.algo import codecs, downlink, merge
from ddiloco.algo._kernels import flat as flat_lib
from ddiloco.algo._kernels import spectral
from ddiloco.algo._kernels.flat import Run, Tensors
from ddiloco.algo._kernels.matrices import Matrices
from ddiloco.algo._kernels.own_rules import OwnRule
from ddiloco.algo.codecs import Codec, Payload, Residual, Shapes
from ddiloco.algo.outer import OuterStep
from ddiloco.config import CodecConfig, OuterConfig
from ddiloco.engine.loading import make_outer

# Parameters, outer state and residual: arrays, or their shapes when compiling.
Version = tuple[tuple[Any, ...], optax.OptState, tuple[Any, ...]]
Stepped = tuple[Tensors, optax.OptState, Residual, Payload | None]


class FragmentRound:
  """The computations for fragments of one kind. It holds no arrays."""

  def __init__(
    self,
    shapes: Shapes,
    rules: tuple[str | OwnRule, ...],
    scope: str,
    up: Codec,
    down: Codec | None,
    options: CodecConfig,
    outer: OuterConfig,
    flat: bool,
    matrices: tuple[Matrices | None, ...],
  ) -> None:
    """With `flat`, see `algo._kernels.flat`: the same bits, faster if large.

    `matrices` says which tensors take the spectral step, and how.
    """
    self._matrices = matrices
    self._shapes, self._up, self._down, self._flat = shapes, up, down, flat
    self._options, self._tx = options, make_outer(outer)
    self._merger = merge.Merger(up, shapes, rules, scope)
    self._outer = _outer_step(self._tx, shapes)
    self._plain_sgd = (outer.name, outer.schedule) == ("sgd", "constant") and (
      not (outer.warmup or outer.restart_every)
    )
    self._warm: set[jax.Device | None] = set()
    residual = jax.eval_shape(lambda: down.init(shapes)) if down else ()
    # The shapes and dtypes of a version.
    self.specs = codecs.f32_specs(shapes), self._outer.template, residual

  def first(self, params: Tensors) -> Version:
    """Version 0, with these parameters."""
    return params, self._outer.init(params), _zeros(self.specs[2])

  def step(
    self,
    old: Version,
    answers: Sequence[merge.Answer],
    weights: Sequence[float],
    t: int,
    words: np.ndarray,
  ) -> Stepped:
    """The version after round t, and the encoded step to it, if any."""
    if self._flat:
      return self._flat_step(old, answers, weights, t, words, flat_lib.call)
    params, state, residual = old
    merged = self._merger.merge(answers, weights)
    if any(self._matrices):
      scaled = spectral.applied([*map(flat_lib.Scaled, merged)], self._matrices)
      merged = tuple(jnp.asarray(x.values) for x in scaled)
    new, state = self._outer.apply(params, state, merged, t)
    if self._down is None:
      return new, state, (), None
    encode = downlink.step_encoder(self._down)
    payload, residual = encode(residual, params, new, words)
    new = downlink.step_adder(self._down)(params, payload)
    return new, state, residual, payload

  def _flat_step(
    self,
    old: Version,
    answers: Sequence[merge.Answer],
    weights: Sequence[float],
    t: int,
    words: np.ndarray,
    run: Run,
  ) -> Stepped:
    (params, state, residual), shapes = old, self._shapes
    merged = self._merger._scaled(answers, weights, run)
    merged = spectral.applied(merged, self._matrices, run)
    flattens = self._down and not self._down.coder.needs_shape
    if flattens and self._plain_sgd and flat_lib.fuses_exactly(self._tx):
      steps, state = flat_lib.sgd_differences(
        self._tx, merged, params, state, residual, run
      )
    else:
      tensors = flat_lib.multiplied(merged, shapes, run)
      del merged  # each of these is as large as the fragment
      new, state = run(self._outer._apply, params, state, tensors, np.int32(t))
      del tensors
      if self._down is None:
        return new, state, (), None
      if not flattens:
        encode = downlink.step_encoder(self._down)
        payload, residual = run(encode, residual, params, new, words)
        del new
        new = run(downlink.step_adder(self._down), params, payload)
        return new, state, residual, payload
      steps = flat_lib.differences(residual, params, new, run)
      del new
    assert self._down is not None
    codec = codecs.make_codec(self._down.name, self._options, False)
    payload = flat_lib.encoded(codec, steps, shapes, words, run)
    if residual:
      residual = flat_lib.remainder(codec, steps, shapes, payload, run)
    new = flat_lib.added(self._down, params, payload, run)
    return new, state, residual, payload

  def warm_up(self, device: jax.Device | None) -> None:
    """Compiles all that a round needs on a device, once in a process.

    Large fragments are compiled from their shapes. Small ones are merged with
    zeros, which also prepares the dispatch of their programs.
    """
    if device in self._warm:
      return
    words = codecs.rounding_words(0, None, 1, 0, 0)
    payload: Any = self._up.payload_spec(self._shapes)
    several = merge.PASS + 1  # in one pass, and one more
    rounds = [1.0], [1 / several] * several
    with jax.default_device(device):  # else all is compiled again there
      if self._flat:
        run = flat_lib.compile_only
        for shape, part in zip(self._shapes, payload, strict=True):
          run(codecs._norm(self._up, shape), part)
        answer = merge.Answer(payload, np.zeros(len(payload), np.float32))
        for weights in rounds:
          answers = [answer] * len(weights)
          self._flat_step(self.specs, answers, weights, 1, words, run)
      else:
        payload, old = _zeros(payload), _zeros(self.specs)
        norms = codecs.norms(self._up, self._shapes, payload)
        for weights in rounds:
          answers = [merge.Answer(payload, norms)] * len(weights)
          jax.block_until_ready(self.step(old, answers, weights, 1, words))
    self._warm.add(device)


def _zeros(specs: optax.OptState) -> optax.OptState:
  return jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), specs)


# Made once for all the syncer's lives that one process runs.
_outer_step = functools.cache(OuterStep)
fragment_round = functools.cache(FragmentRound)
