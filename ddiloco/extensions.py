"""The interfaces of the functions that a config can name as `module:function`.

  merge.weights                      MergeFactory, which returns MergeWeights
  merge.rule, merge.embedding_rule   MergeRule, or a MergeFactory that returns a
                                     StatefulMergeRule
  codec.up, codec.down               CodecFactory or CodecFactoryWithOptions,
                                     which return a TensorCodec or StatefulCodec
  sync.close_rule                    CloseRuleFactory, which returns a CloseRule
                                     or a StatefulCloseRule
  sync.correction                    CorrectionFactory, which returns a
                                     Correction or an EagerCorrection
  inner.name                         InnerOptimizer
  inner.schedule                     Schedule
  outer.name                         OuterOptimizer

Nothing has to inherit from these protocols, or to import them. Whatever takes
arrays is traced by `jax.jit`, and must have no side effects.

An `InnerOptimizer`, a `Schedule` or an `OuterOptimizer` also gets
`config.options` if it requires one more argument than its protocol has.

Merge weights and merge rules may return a dict of figures after their other
results, and an outer optimizer may keep one in its state. Each value is a
number, or an array whose mean counts. A round's figure is the mean over its
tensors, or over its fragments for the optimizer. It is logged as
`weights/NAME`, `merge/NAME` or `outer/NAME`, or as unknown if it is not finite.
A run records at most 16 figures, with names of 1 to 40 printable characters,
and warns of others.

A state is a pytree of finite integer or float arrays, whose structure, shapes
and dtypes never change. Later releases may add fields to the contexts.

Before a run is created, code that takes arrays is traced for the model's
shapes, and merges, codecs and corrections are tried on a small tensor. An
exception, a wrong shape or dtype, or a value that is not finite is an error
that names the key.
Every key of the group that a function gets can be set for it to read.

The state of weights, rules and `codec.down` is kept with the outer optimizer's,
and continues after a restart or take-over. That of `codec.up` is kept by each
learner. It starts again from `init` after a restart, unless the run is restored
from a snapshot. A state advances only when its round is committed, and that of
`codec.up` only if the update was merged. `ddiloco plan` counts the memory of
states and rules and the bytes of payloads, but not your code's time.

A `CloseRule` replaces the pace and the grace window. Rounds still close in
order and need `sync.quorum_min` valid updates, and the built-in rule decides a
run's closing rounds. A NamedTuple or dataclass in its state must be typed.

An exception in that rule, or a result of another type, stops the syncer with an
error that names the key. If the rule keeps a round open, the warning about the
overdue commit says so. A replay takes the rule's decisions from the event log,
and does not import it.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any, Protocol

import jax
import optax

from ddiloco.config import CodecConfig, InnerConfig, OuterConfig
from ddiloco.protocol.close_rule import (
  CloseRule,
  CloseRuleFactory,
  OpenRound,
  RoundUpdate,
  StatefulCloseRule,
)

__all__ = [
  "CloseRule",
  "CloseRuleFactory",
  "CodecContext",
  "CodecFactory",
  "CodecFactoryWithOptions",
  "Correction",
  "CorrectionFactory",
  "EagerCorrection",
  "InnerOptimizer",
  "MergeContext",
  "MergeFactory",
  "MergeRule",
  "MergeWeights",
  "OpenRound",
  "OuterOptimizer",
  "RoundUpdate",
  "Schedule",
  "SendContext",
  "StatefulCloseRule",
  "StatefulCodec",
  "StatefulMergeRule",
  "Tensor",
  "TensorCodec",
  "VersionContext",
]

_Figures = Mapping[str, jax.typing.ArrayLike]


@dataclasses.dataclass(frozen=True, kw_only=True)
class Tensor:
  """A tensor that is merged, or a piece of one if the fragments cut it.

  Attributes:
    path: The path of the whole tensor in the parameters.
    shape: The shape of the piece.
  """

  path: str
  shape: tuple[int, ...]


@dataclasses.dataclass(frozen=True, kw_only=True)
class MergeContext:
  """What is known about the M updates of one tensor in a round.

  M may be 1 and differs between rounds. Your code is compiled for each M when
  it first occurs. If a result or a state is not finite, the syncer stops with
  an error and does not commit the round.

  Attributes:
    path: The tensor's path. It is a plain string, so Python may branch on it.
    round: i32[], the round's number.
    learners: i32[M], the learner of each update, ascending.
    tokens: f32[M], the tokens that each update was trained on.
    steps: f32[M], the inner steps in each update.
    ages: f32[M], how often the tensor has been merged since the version that
      each update started from. It is always 0 unless `sync.anchor` is `any`.
      Otherwise, a learner that has missed merges has more `steps`.
    losses: f32[M], the mean training loss that each learner has reported with
      its update, or NaN if it has reported none.
  """

  path: str
  round: jax.Array
  learners: jax.Array
  tokens: jax.Array
  steps: jax.Array
  ages: jax.Array
  losses: jax.Array


@dataclasses.dataclass(frozen=True, kw_only=True)
class CodecContext:
  """What a codec with state gets besides the tensor.

  Attributes:
    key: The only source of randomness, new for each tensor, learner and round.
  """

  key: jax.Array


@dataclasses.dataclass(frozen=True, kw_only=True)
class VersionContext:
  """What a learner knows about one tensor when it applies a version.

  Attributes:
    anchor: f32[*shape], the version that it has had until now.
    version: f32[*shape], the new version.
    uncorrected: f32[*shape], the parameters that it would continue with by
      default: the new version plus all of its steps that are not merged.
    update: f32[*shape], its update as the syncer has decoded it, which is the
      anchor minus the parameters that it sent. It is zero if the version has
      not merged an update of this learner.
    share: f32[], that update's default weight in the merge, by its tokens and
      steps, or 0. The merge rule and the outer step may change its effect.
    steps_late: f32[], the learner's inner steps that the version lacks.
  """

  anchor: jax.Array
  version: jax.Array
  uncorrected: jax.Array
  update: jax.Array
  share: jax.Array
  steps_late: jax.Array


@dataclasses.dataclass(frozen=True, kw_only=True)
class SendContext:
  """What a learner knows about one tensor when it sends an update.

  Attributes:
    anchor: f32[*shape], the version that the update is based on.
    update: f32[*shape], the update before it is compressed: the anchor minus
      the parameters, without their correction.
    steps: f32[], the inner steps in the update.
  """

  anchor: jax.Array
  update: jax.Array
  steps: jax.Array


class MergeWeights[State](Protocol):
  """Weights a round's updates of one tensor, for any merge rule.

  The default weights are proportional to tokens squared over steps. Because
  yours may have any sum, a round's only update can be discounted too.
  """

  def init(self, tensor: Tensor, /) -> State:
    """The tensor's state before its first merge; () if none is needed."""

  def update(
    self, weights: jax.Array, state: State, context: MergeContext, /
  ) -> tuple[jax.Array, State] | tuple[jax.Array, State, _Figures]:
    """The weights f32[M], finite and not negative, the state, and any figures.

    They need not sum to 1. The rule gets them divided by their sum, and its
    result is multiplied by that sum.

    Args:
      weights: f32[M], the default weights, which sum to 1.
      state: what `init` or the tensor's previous merge returned.
      context: the round and its updates.
    """


class MergeRule(Protocol):
  """Merges a round's updates of one tensor into its outer gradient.

  The syncer needs memory for M decoded copies of the largest tensor and for
  your rule's temporary arrays. For `flagship`, with 12 B parameters and four
  learners, the median adds 2.1 GB.
  """

  def __call__(
    self, updates: jax.Array, weights: jax.Array, /
  ) -> jax.Array | tuple[jax.Array, _Figures]:
    """The outer gradient f32[*shape], which must be finite, and any figures.

    Args:
      updates: f32[M, *shape], each the previous version minus a learner's
        parameters. M is at least 1, and differs from round to round.
      weights: f32[M], which sum to 1 and grow with each update's tokens.
    """


class StatefulMergeRule[State](Protocol):
  """A merge rule that has a context, and a state for each tensor.

  It is compiled for each tensor, and a plain rule for each shape.
  """

  def init(self, tensor: Tensor, /) -> State:
    """The tensor's state before its first merge; () if none is needed."""

  def update(
    self,
    updates: jax.Array,
    weights: jax.Array,
    state: State,
    context: MergeContext,
    /,
  ) -> tuple[jax.Array, State] | tuple[jax.Array, State, _Figures]:
    """The outer gradient of a `MergeRule`, the next state, and any figures."""


class MergeFactory(Protocol):
  """Builds merge weights or a merge rule with state; it may be their class."""

  def __call__(
    self, options: Mapping[str, Any], /
  ) -> MergeWeights[Any] | StatefulMergeRule[Any]:
    """Takes `config.options`, and no second argument."""


class TensorCodec[Payload](Protocol):
  """Compresses one tensor. What it leaves out is part of a later update.

  - The payload's arrays have 8 bits or more. Use `jnp.packbits` for smaller
    codes.
  - If `decode` needs the same random draws as `encode`, put a seed into the
    payload.
  - The codec does not see the tensor's name.
  - As `codec.up`, `decode` also runs on the learner, which takes its merged
    update out of its parameters.
  - The syncer refuses an update that has the wrong size or does not decode to
    finite values.

  As `codec.down`, `decode` must give the same bits on every device, or learners
  have to download the parameters again in full. Integer operations and a single
  product are safe. Sums of products, as in PowerSGD, are not.
  `ddiloco selftest` compares a learner's devices with the CPU.
  """

  def encode(self, x: jax.Array, key: jax.Array, /) -> Payload:
    """The payload of an f32 tensor: a pytree of integer or float arrays.

    Their shapes and dtypes may depend only on the shape of `x`. `key` is the
    only source of randomness, and is new for each tensor, learner and round.
    """

  def decode(self, payload: Payload, shape: tuple[int, ...], /) -> jax.Array:
    """The tensor f32[shape] that a payload stands for.

    The payload has the shapes and dtypes that `encode` gives, but may have any
    values, since it comes from another process. As `codec.down`, the result
    must have the same bits on every device.
    """


class StatefulCodec[Payload, State](Protocol):
  """A codec whose encoder has a state for each tensor. It has no `encode`.

  Arrays of the state with the tensor's shape are sharded like it, and others
  are replicated.
  """

  def init(self, shape: tuple[int, ...], /) -> State:
    """The state of a tensor of this shape before its first update."""

  def update(
    self, x: jax.Array, state: State, context: CodecContext, /
  ) -> tuple[Payload, State]:
    """The payload, as `TensorCodec.encode` returns it, and the next state.

    That state is adopted only if it is finite and the payload is committed.
    """

  def decode(self, payload: Payload, shape: tuple[int, ...], /) -> jax.Array:
    """As `TensorCodec.decode`. The receiver does not have the state."""


class CodecFactory(Protocol):
  """Builds the codec of one direction."""

  def __call__(
    self, codec: CodecConfig, /
  ) -> TensorCodec[Any] | StatefulCodec[Any, Any]:
    """Takes the config's `codec` group."""


class CodecFactoryWithOptions(Protocol):
  """Builds the codec of one direction. Both arguments must be required."""

  def __call__(
    self, codec: CodecConfig, options: Mapping[str, Any], /
  ) -> TensorCodec[Any] | StatefulCodec[Any, Any]:
    """Takes the config's `codec` group and `config.options`."""


class Correction[State](Protocol):
  """Chooses the parameters with which a learner continues after a version.

  Their difference from `context.uncorrected` is the correction. It changes
  where the learner computes its gradients, and nothing else: it is in no
  update, and not in a loop's last weights. The next version replaces it.

  - A version that overwrites the learner's steps, as after a refused update or
    a long absence, is taken as it is, and the state starts again from `init`.
  - The state is in a learner's checkpoints, like the inner optimizer's. A
    restarted learner continues with it, and without a correction. One that
    uses no checkpoint of its own starts from `init`, as does each start of a
    joined loop. A snapshot keeps both the state and the correction.
  - The parameters hold the correction and the steps together, so a correction
    that is much larger than the parameters rounds the steps.
  - A learner needs memory for one more f32 copy of the model, and for the
    state. Arrays of the state with the tensor's shape are sharded like it, and
    others are replicated.
  - A result that is not finite is not applied, and ends the learner with an
    error within an interval.
  """

  def init(self, tensor: Tensor, /) -> State:
    """The tensor's first state; () if none is needed."""

  def update(
    self, params: jax.Array, state: State, context: VersionContext, /
  ) -> tuple[jax.Array, State]:
    """The parameters f32[*shape] to continue with, and the next state.

    Args:
      params: f32[*shape], the parameters as the learner has trained them,
        including their previous correction.
      state: what `init` or the previous call for this tensor returned.
      context: the version, and the learner's part in it.
    """


class EagerCorrection[State](Correction[State], Protocol):
  """A correction that also acts while the learner waits for a version."""

  def on_send(
    self, params: jax.Array, state: State, context: SendContext, /
  ) -> tuple[jax.Array, State]:
    """As `update`, right after the first update for a round is encoded.

    Whatever it adds to `params` becomes part of the correction.
    """


class CorrectionFactory(Protocol):
  """Builds the correction that `sync.correction` names; it may be its class."""

  def __call__(self, options: Mapping[str, Any], /) -> Correction[Any]:
    """Takes `config.options`."""


class InnerOptimizer(Protocol):
  """Builds the built-in model's optimizer.

  - To use a complete optimizer, return
    `optax.chain(optax.adafactor(1.0), optax.scale(-1.0))`. An optimizer with
    the wrong sign is refused.
  - The state must keep its shapes and dtypes. It is saved in checkpoints and
    sent to recovering peers.
  - A moment is an array of the state that has its parameter's shape, in a tree
    like the parameters. Moments are sharded like their parameters, and all
    other arrays are replicated.
  - With `inner.on_overwrite=zero` or `scale`, a commit that overwrites a
    parameter also scales its moments, and no other state. These values are
    refused if the optimizer has no moments, or if a parameter has state but no
    moment, as with Adafactor.
  """

  def __call__(
    self, inner: InnerConfig, axes: optax.Params, /
  ) -> optax.GradientTransformation:
    """A transformation like `optax.scale_by_adam`, without a learning rate.

    Its input is the clipped gradient. Weight decay is added to its output,
    which is then multiplied by the learning rate and subtracted.

    Args:
      inner: the config's `inner` group.
      axes: a pytree like the trained parameters, with the names of each one's
        axes, such as "layer width hidden".
    """


class Schedule(Protocol):
  """The built-in model's learning rate over time.

  - The rate is checked from 0 to `inner.decay`, where it must be finite and not
    negative. Later, a negative rate counts as 0.
  - The clock stays at 0 until the first commit, so return a positive rate
    there.
  - When you steer the `inner` keys, your function gets the new values. You can
    also steer between the built-in schedules and the function in the run's
    config. For another function, stop the run and resume it with that function.
  - If nothing else in a run can read its `options`, it cannot change to a
    built-in schedule.
  """

  def __call__(self, inner: InnerConfig, clock: jax.Array, /) -> jax.Array:
    """The learning rate itself, a finite scalar that is not negative.

    Args:
      inner: the config's `inner` group, with the values that the run was
        steered to.
      clock: an f32 scalar that counts units of `inner.clock` from 0.
    """


class OuterOptimizer(Protocol):
  """Builds the optimizer that the syncer applies to each fragment.

  - It is applied to each fragment separately, with a state for each. The
    parameters are a tuple of that fragment's tensors, without names.
  - Its `update` gets the argument `round` if it accepts one.
  - The gradient is the merged update: the fragment's previous version minus the
    learners' parameters.
  - The state must consist of integer or floating-point arrays whose shapes and
    types never change.
  - To report figures, keep a dict of them in a field or an entry of the state
    that is named `figures`. It may be anywhere in a chain.
  - `outer.schedule`, `outer.warmup` and `outer.restart_every` are applied on
    top of your transformation. `outer.spectral` is applied before it.
  - `outer.momentum` is 0 and `outer.spectral` is off, unless you set them.
  """

  def __call__(self, outer: OuterConfig, /) -> optax.GradientTransformation:
    """A transformation like `optax.sgd`, with its learning rate."""
