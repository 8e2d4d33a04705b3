"""A learner's arrays: state, anchors, residuals and fetched fragments.

Everything is dispatched and not waited for. Steps donate their state, so
whatever reads parameters is dispatched before the next step is.
"""

import functools
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ddiloco.algo import codecs
from ddiloco.algo.downlink import step_adder
from ddiloco.config import Config
from ddiloco.engine.learner_bytes import (
  Captured,
  Encoded,
  LearnerBytes,
  StateBytes,
  compile_copy,
  copied,
)
from ddiloco.engine.loading import Model, make_downlink, make_outer
from ddiloco.engine.placing import DevicePieces, Leaves, put, readable
from ddiloco.engine.ports import StepResult
from ddiloco.engine.records import Held
from ddiloco.protocol import wire
from ddiloco.protocol.learner_types import ApplyFragments, Encode, Settle, Step
from ddiloco.protocol.messages import FragmentState


class LearnerArrays:
  """The JAX side of the learner's plane."""

  def __init__(
    self, config: Config, model: Model, state: Any, *, overwritten: bool = True
  ):
    """Takes over `state`; its parameters are the first anchors.

    If `overwritten`, they come from a commit that its moments do not know of.
    """
    program, layout, codec = model.program, model.layout, model.codec
    self._program, self._state = program, state
    self._layout, self._codec = layout, codec
    self._config, self._learner = config, model.learner
    self._outer = make_outer(config.outer) if config.sync.eager else None
    leaves, self._treedef = jax.tree.flatten(program.params(state))
    self._pieces = DevicePieces(layout, leaves)
    self._anchors: list[Leaves] = []  # of every fragment
    self._residuals: list[codecs.Residual] = []
    for p, where in enumerate(self._pieces.shardings):
      self._anchors.append(self._pieces.copy(p, leaves))
      residual = codec.init(layout.shapes(p))  # perhaps none
      self._residuals.append(put(residual, where))
    # By round and attempt, until the round is decided.
    self._encoded: dict[tuple[int, int], Encoded] = {}
    self._fetched: dict[tuple[int, int], tuple[Leaves, Leaves]] = {}
    # By fragment: the round that has counted it last, and what it was then.
    self._counted: dict[int, tuple[int, Leaves]] = {}
    self.downlink = make_downlink(config, layout)
    self._held: dict[int, Held] = {}  # the newest anchors; where steps come
    self._samples = program.samples_per_step  # of the last step
    self._prefetched: tuple[Any, ...] = ()  # sample, count, batch, tokens
    if overwritten:
      self._overwritten(range(layout.num_fragments))
    self.last_metrics: dict[str, float] = {}
    whole = config.recovery.params == "peer"
    self.travel = StateBytes(program, state, whole=whole)
    self.bytes = LearnerBytes(program, state, layout, codec)

  def warm_up(self, first_sample: int) -> None:
    """Opens the data and compiles the encoders before the first step."""
    self.prefetch(first_sample)
    leaves = self._leaves()
    for p in range(self._layout.num_fragments):
      jax.block_until_ready(self._encode_fragment(p, leaves, 0, 0))
      self._pieces.put(p, leaves, self._pieces.take(p, leaves))
      if self._config.sync.keep_progress:
        copies = [self._pieces.copy(p, leaves) for _ in range(3)]
        _progress_adder(self.shardings(p))(*copies)
      if self.downlink is not None:
        nothing = bytes(self.downlink.payload_bytes(p))
        jax.block_until_ready(copied(self._added(p, self._anchors[p], nothing)))
    self._take(leaves)
    compile_copy(self._state)

  # --- Steps ----------------------------------------------------------------

  def step(self, command: Step) -> StepResult:
    """Dispatches an inner step on the batch at `first_sample`."""
    samples = command.samples or self._program.samples_per_step
    if self._prefetched[:2] != (command.first_sample, samples):
      self._samples = samples
      self.prefetch(command.first_sample)
    *_, batch, tokens = self._prefetched
    by_tokens = self._config.inner.clock == "tokens"
    clock = command.run_tokens if by_tokens else command.seen
    self._state, metrics = self._program.step(self._state, batch, clock)
    return StepResult(metrics, tokens, samples)

  def prefetch(self, first_sample: int) -> None:
    """Makes the batch that starts there, for the step to come."""
    batch = self._program.batch(first_sample, self._samples)
    tokens = self._program.tokens(batch)
    self._prefetched = first_sample, self._samples, batch, tokens

  def finish(self, result: StepResult) -> float:
    """The loss of a computed step; remembers all its metrics."""
    self.last_metrics = {name: float(v) for name, v in result.metrics.items()}
    loss = self.last_metrics.get("loss", 0.0)
    # A tape is JSON: a loss that is not finite is recorded as a huge one.
    return loss if math.isfinite(loss) else float(np.finfo(np.float32).max)

  def copy_state(self, last: bool = False) -> Any:
    """A state that survives the next step, which donates it.

    No step follows the `last` one, so that needs no memory for a copy.
    """
    return self._state if last else copied(self._state)

  def is_finite(self, state: Any) -> bool:
    """Whether all numbers of a copied state are; waits for it."""
    return bool(all_finite(state))

  # --- Snapshots ------------------------------------------------------------

  @classmethod
  def resumed(
    cls, config: Config, model: Model, captured: Captured
  ) -> "LearnerArrays":
    """The arrays of a life that goes on where a snapshot was taken."""
    arrays = cls(config, model, captured.state, overwritten=False)
    where = arrays._pieces.shardings
    for p in range(model.layout.num_fragments):
      arrays._anchors[p] = put(captured.anchors[p], where[p])
      arrays._residuals[p] = put(captured.residuals[p], where[p])
    for key, item in captured.encoded.items():
      arrays._encoded[key] = item._replace(
        residuals={p: put(r, where[p]) for p, r in item.residuals.items()}
      )
    return arrays

  def capture(self) -> Captured:
    """All of the learner's arrays now; later steps change none of them."""
    return Captured(
      self.copy_state(),
      tuple(self._anchors),
      tuple(self._residuals),
      dict(self._encoded),
    )

  # --- Commits --------------------------------------------------------------

  def place(self, t: int, p: int, ref: FragmentState, data: bytes) -> None:
    """Brings version t of a fragment, verified already, to the devices."""
    tensors = codecs.unpack(codecs.f32_specs(self.shapes(p)), data)
    self._hold(p, ref, self.receive(t, p, tensors))

  def receive(self, t: int, p: int, tensors: Sequence[Any]) -> Leaves:
    """Puts the tensors of version t on the devices; returns the new anchors.

    Two copies: the parameters get donated, the anchors stay.
    """
    where = self.shardings(p)
    params, anchors = put(tensors, where), put(tensors, where)
    self._fetched[t, p] = params, anchors
    return anchors

  def shapes(self, p: int) -> codecs.Shapes:
    """The shapes of the pieces of fragment p."""
    return self._layout.shapes(p)

  def shardings(self, p: int) -> tuple[jax.sharding.Sharding, ...]:
    """The shardings of the pieces of fragment p."""
    return self._pieces.shardings[p]

  def hold(self, refs: Sequence[FragmentState]) -> None:
    """Says which versions the first anchors are."""
    for p, ref in enumerate(refs):
      self._hold(p, ref, self._anchors[p])

  def held(self, p: int) -> Held | None:
    """The version that steps can be added to; None: fetch one in full.

    A version with a wrong checksum is dropped: steps would carry the error
    on for ever. It is computed by now, so this waits for nothing.
    """
    held = self._held.get(p)
    if held is None:
      return None
    checksum = wire.checksum(codecs.to_bytes(held.tensors))
    if checksum != held.ref.params_checksum:
      del self._held[p]
      return None
    return held

  def add(
    self,
    t: int,
    p: int,
    ref: FragmentState,
    held: Held,
    payloads: Sequence[bytes],
  ) -> None:
    """Makes version t of a fragment from what is held; `ValueError` if bad."""
    anchors = held.tensors
    for payload in payloads:
      anchors = self._added(p, anchors, payload)
    self._hold(p, ref, anchors)
    self._fetched[t, p] = copied(anchors), anchors

  def _added(self, p: int, anchors: Leaves, payload: bytes) -> Leaves:
    adder = step_adder(self.downlink.codec, self.shardings(p))
    return adder(anchors, self.downlink.unpack(p, payload))

  def _hold(self, p: int, ref: FragmentState, anchors: Leaves) -> None:
    held = self._held.get(p)
    newer = held is None or ref.version >= held.ref.version
    if self.downlink is not None and newer:
      self._held[p] = Held(ref, anchors)

  def apply(self, command: ApplyFragments) -> None:
    """Sets anchors to the fetched version, and parameters to it or a blend."""
    leaves = self._leaves()
    for p in command.fragments:
      params, self._anchors[p] = self._fetched.pop((command.round, p))
      if alpha := self._config.sync.blend:
        blend = blender(alpha, self.shardings(p))
        params = blend(self._pieces.take(p, leaves), params)
      t, answered = self._counted.pop(p, (None, None))
      if t == command.round:
        add = _progress_adder(self.shardings(p))
        params = add(params, self._pieces.take(p, leaves), answered)
      self._pieces.put(p, leaves, params)
    for round_, p in list(self._fetched):
      if p in command.fragments and round_ < command.round:
        del self._fetched[round_, p]
    self._take(leaves)
    self._overwritten(command.fragments)

  def _overwritten(self, fragments: Iterable[int]) -> None:
    """Tells the program that commits overwrote these, if it wants to know."""
    if hasattr(self._program, "overwritten"):
      pieces = [q for p in fragments for q in self._layout.pieces(p)]
      self._state = self._program.overwritten(self._state, pieces)

  def _leaves(self) -> list[jax.Array]:
    return jax.tree.leaves(self._program.params(self._state))

  def _take(self, leaves: Sequence[jax.Array]) -> None:
    params = self._treedef.unflatten(leaves)
    self._state = self._program.with_params(self._state, params)

  # --- Answers --------------------------------------------------------------

  def encode(self, command: Encode) -> Encoded:
    """Dispatches the encoding of a round's outer gradients.

    An attempt that states the counters of the one before offers its bytes
    again: parameters may have moved on since (wait = exact).
    """
    t, attempt = command.round, command.attempt
    held = self._encoded.get((t, attempt - 1))
    if held is not None and held.contributions == command.contributions:
      self._encoded[t, attempt] = held
      return held
    leaves = self._leaves()
    payloads, norms, residuals = {}, [], {}
    for item in command.contributions:
      p = item.fragment
      payloads[p], residuals[p], lengths = self._encode_fragment(
        p, leaves, t, attempt
      )
      norms.append(lengths)
    if self._outer is not None:
      self._step_eagerly(t, payloads, leaves)
    encoded = Encoded(command.contributions, payloads, norms, residuals)
    if self._config.sync.keep_progress:
      params = {p: self._pieces.copy(p, leaves) for p in payloads}
      encoded = encoded._replace(params=params)
    self._encoded[t, attempt] = encoded
    return encoded

  def norms(self, encoded: Encoded) -> tuple[int, ...] | None:
    """Each fragment's outer-gradient norm in 1e-9; None if any isn't finite."""
    norms = list(map(codecs.fragment_norm, encoded.norms))
    return None if None in norms else tuple(norms)

  def part(self, encoded: Encoded) -> bytes:
    """The bytes of computed encodings, as an answer has them."""
    return codecs.to_bytes(jax.device_get(encoded.payloads))

  def settle(self, command: Settle) -> None:
    """Adopts the counted attempt's residuals, and forgets the round."""
    for key in [k for k in self._encoded if k[0] == command.round]:
      encoded = self._encoded.pop(key)
      if key[1] == command.attempt:
        for p, residual in encoded.residuals.items():
          self._residuals[p] = residual
          if encoded.params:
            self._counted[p] = command.round, encoded.params[p]

  def _step_eagerly(
    self, t: int, due: Iterable[int], leaves: list[jax.Array]
  ) -> None:
    """Goes on as if the own outer gradients were the merged ones."""
    for p in due:
      params = self._pieces.take(p, leaves)
      step = _eager_step(self._outer, self.shardings(p))
      stepped = step(self._anchors[p], params, np.int32(t))
      self._pieces.put(p, leaves, stepped)
    self._take(leaves)

  def _encode_fragment(
    self, p: int, leaves: Sequence[jax.Array], t: int, attempt: int
  ) -> Any:
    params, residual = self._pieces.take(p, leaves), self._residuals[p]
    encode = encoder(self._codec, self.shardings(p), bool(residual))
    seed = self._config.seed
    words = codecs.rounding_words(seed, self._learner, t, attempt, p)
    return encode(residual, self._anchors[p], params, words)


@functools.cache
def encoder(
  codec: codecs.Codec, shardings: tuple[Any, ...], has_residual: bool
) -> Callable[..., Any]:
  """Jitted: (residual, anchors, params, words) -> payload, residual, norms.

  The residual stays sharded as its tensors are, so that the second use of a
  residual compiles nothing the first one has not.
  """
  read = readable(shardings[0])
  out = (read, shardings if has_residual else (), read)

  @functools.partial(jax.jit, out_shardings=out)
  def encode(residual, anchors, params, words):
    gradient = tuple(a - p for a, p in zip(anchors, params, strict=True))
    norms = jnp.stack([codecs.length(g) for g in gradient])
    residual = residual and codecs.by_rows(codec, residual, shardings)
    gradient = codecs.by_rows(codec, gradient, shardings)
    payload, residual = codec.encode(residual, gradient, words)
    return payload, residual, norms

  return encode


@functools.cache
def blender(
  alpha: float, shardings: tuple[Any, ...]
) -> Callable[[Leaves, Leaves], Leaves]:
  """Jitted: alpha own + (1 - alpha) global."""

  @functools.partial(jax.jit, out_shardings=shardings, donate_argnums=1)
  def blend(own, placed):
    pairs = zip(own, placed, strict=True)
    return tuple(alpha * x + (1.0 - alpha) * y for x, y in pairs)

  return blend


@functools.cache
def _progress_adder(shardings: tuple[Any, ...]) -> Callable[..., Leaves]:
  """Jitted: (global, own, own when it answered) -> global + the steps since."""

  @functools.partial(jax.jit, out_shardings=shardings, donate_argnums=0)
  def add(*three):
    return jax.tree.map(lambda new, own, old: new + (own - old), *three)

  return add


@functools.cache
def _eager_step(
  outer: optax.GradientTransformationExtraArgs, shardings: tuple[Any, ...]
) -> Callable[..., Leaves]:
  """Jitted: (anchors, params, round) -> the outer step of their difference."""

  @functools.partial(jax.jit, out_shardings=shardings)
  def step(anchors, params, round):
    gradient = tuple(a - p for a, p in zip(anchors, params, strict=True))
    state = outer.init(anchors)
    updates, _ = outer.update(gradient, state, anchors, round=round)
    return optax.apply_updates(anchors, updates)

  return step


def all_finite(tree: Any) -> jax.Array:
  """Whether all numbers of a tree are finite, as a scalar on its devices."""
  # No integer is infinite, and one of Python's may have too many bits.
  leaves = [x for x in jax.tree.leaves(tree) if not isinstance(x, int)]
  return _all_finite(leaves)


@jax.jit
def _all_finite(leaves: Sequence[Any]) -> jax.Array:
  floats = [x for x in leaves if jnp.issubdtype(x.dtype, jnp.inexact)]
  return jnp.all(jnp.stack([jnp.all(jnp.isfinite(x)) for x in floats]))
