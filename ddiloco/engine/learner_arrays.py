"""A learner's arrays: state, anchors, residuals and fetched fragments.

Everything is dispatched and not waited for. Steps donate their state, so
whatever reads parameters is dispatched before the next step is.
"""

import functools
import logging
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.algo import codecs
from ddiloco.algo.downlink import step_adder
from ddiloco.algo.fragments import Layout
from ddiloco.config import Config, _functions, _steerable
from ddiloco.engine._data.feed import Feed
from ddiloco.engine._learner import checks, measuring, skips, updates
from ddiloco.engine._learner.updates import blender
from ddiloco.engine._streaming import blocks, step_shares
from ddiloco.engine._streaming import residuals as residuals_lib
from ddiloco.engine._user_code import extension_checks, importing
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
from ddiloco.protocol.learner_types import ApplyFragments, Encode, Settle, Step
from ddiloco.protocol.messages import FragmentState, Settings

_ALWAYS_CHECKED_BYTES = 1 << 20  # of a held fragment


class LearnerArrays:
  """The JAX side of the learner's plane."""

  def __init__(
    self,
    config: Config,
    model: Model,
    state: Any,
    *,
    overwritten: bool = True,
    captured: Captured | None = None,
  ):
    """Takes over `state`; its parameters are the first anchors.

    If `overwritten`, they come from a commit that its moments do not know of.
    With `captured`, its anchors and residuals are taken over instead.
    """
    program, layout, codec = model.program, model.layout, model.codec
    self._program, self._state = program, state
    self._layout, self._codec = layout, codec
    self.interval_steps = config.sync.interval_steps
    self._config, self._learner = config, model.learner
    self._settings: Settings | None = None  # of the last step
    self._clock = config.inner.clock
    self._outer = make_outer(config.outer) if config.sync.eager else None
    leaves, self._treedef = jax.tree.flatten(program.params(state))
    self._pieces = DevicePieces(layout, leaves)
    self._anchors: list[Leaves] = []  # of every fragment
    self._residuals: list[codecs.Residual] = []
    for p, where in enumerate(self._pieces.shardings):
      kept = self._residual_shardings(p)
      if captured is None:
        self._anchors.append(self._pieces.copy(p, leaves))
        with jax.default_device(extension_checks.host_device()):
          first = residuals_lib.make_first(codec, layout.shapes(p))
        self._residuals.append(put(first, kept))
      else:
        self._anchors.append(_placed(captured.anchors[p], where))
        self._residuals.append(_placed(captured.residuals[p], kept))
    # By round and attempt, until the round is decided.
    self._encoded: dict[tuple[int, int], Encoded] = {}
    self._errors: dict[int, list[jax.Array]] = {}  # of a round's newest one
    self._fetched: dict[tuple[int, int], tuple[Leaves, Leaves]] = {}
    # By fragment: the round that has counted it last, and what it was then.
    self._counted: dict[int, tuple[int, Leaves]] = {}
    self._copies: dict[int, Leaves] = {}  # of fragments with overdue versions
    self.downlink = make_downlink(config, layout)
    self._held: dict[int, Held] = {}  # the newest anchors; where steps come
    self._checks = checks.CheckSchedule(layout)
    self._samples = program.samples_per_step  # of the last step
    self._prefetched: tuple[Any, ...] = ()  # sample, count, batch, tokens
    self._measurement = measuring.Measurement(program)
    self._feed = Feed(program)
    self.data_order = self._feed.order
    if overwritten:
      self._overwritten(range(layout.num_fragments))
    self.last_metrics: dict[str, float] = {}
    self._skips = skips.SkipCounter(model.learner)
    whole = config.recovery.params == "peer"
    self.travel = StateBytes(program, state, whole=whole)
    self.bytes = LearnerBytes(program, state, layout, codec)

  def warm_up(self, first_sample: int) -> None:
    """Opens the data and compiles the encoders before the first step."""
    self.prefetch(first_sample)
    self._compile()
    compile_copy(self._state)

  def _compile(self) -> None:
    """Runs every program that updates and commits need, to no effect."""
    leaves = self._leaves()
    for p in range(self._layout.num_fragments):
      jax.block_until_ready(self._encode_fragment(p, leaves, 0, 0))
      self._pieces.put(p, leaves, self._pieces.take(p, leaves))
      if self._config.sync.keep_progress:
        copies = [self._pieces.copy(p, leaves) for _ in range(3)]
        updates.progress_adder(self.shardings(p))(*copies)
      if self.downlink is not None:
        nothing = self._open_step(p, bytes(self.downlink.payload_bytes(p)))
        jax.block_until_ready(copied(self._added(p, self._anchors[p], nothing)))
    self._take(leaves)

  # --- Steps ----------------------------------------------------------------

  def step(self, command: Step) -> StepResult:
    """Dispatches an inner step on the batch at `first_sample`."""
    if command.settings != self._settings:
      self._steer(command.settings)
    self._copy_overdue(command)
    samples = command.samples or self._program.samples_per_step
    stale = self._feed.changed_by(command, samples)
    if stale or self._prefetched[:2] != (command.first_sample, samples):
      self._samples = samples
      self.prefetch(command.first_sample)
    *_, batch, tokens = self._prefetched
    by_tokens = self._clock == "tokens"
    clock = command.run_tokens if by_tokens else command.seen
    self._state, metrics = self._program.step(self._state, batch, clock)
    return StepResult(_detach(metrics, self._state), tokens, samples)

  def _copy_overdue(self, command: Step) -> None:
    for p in command.copies:
      self._copies[p] = self._pieces.copy(p, self._leaves())

  def _steer(self, settings: Settings) -> None:
    """Follows the run's settings where they differ from this life's config."""
    config = _steerable.with_values(self._config, dict(settings))
    # An earlier life in this process may have steered the program.
    if hasattr(self._program, "steer"):
      importing.require_consent(
        _functions.among(dict(settings)),
        self._config,
        how="restart this learner with that value in its config",
      )
      self._program.steer(config)
      self._clock = config.inner.clock
    elif config.inner != self._config.inner:
      logging.getLogger("ddiloco").warning(
        "the run's inner settings differ from this learner's config, but its "
        "program has no method steer(config). Restart it with the new config."
      )
    if self._outer is not None:
      self._outer = make_outer(config.outer)
    self._settings = settings

  def prefetch(self, first_sample: int) -> None:
    """Makes the batch that starts there, for the step to come."""
    if not self._feed.select(first_sample, self._samples):
      self._prefetched = ()
      return
    batch = self._program.batch(first_sample, self._samples)
    tokens = self._program.tokens(batch)
    self._prefetched = first_sample, self._samples, batch, tokens

  def finish(self, result: StepResult) -> float:
    """The loss of a computed step; remembers all its metrics."""
    self.last_metrics = {name: float(v) for name, v in result.metrics.items()}
    self.last_metrics |= self._skips.count(self.last_metrics)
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

  # --- Evaluation -----------------------------------------------------------

  def evaluate(self, action: measuring.Action) -> str | None:
    """Evaluates the anchors in parts; see `Measurement.perform`."""
    return self._measurement.perform(action, self._assemble_anchors)

  def _assemble_anchors(self) -> Any:
    """The anchors as parameters, which later steps and commits leave alone."""
    leaves = copied(self._leaves())  # Frozen parameters keep these values.
    for p, anchors in enumerate(self._anchors):
      self._pieces.put(p, leaves, anchors)
    return jax.block_until_ready(self._treedef.unflatten(leaves))

  # --- Snapshots ------------------------------------------------------------

  @classmethod
  def resumed(
    cls, config: Config, model: Model, captured: Captured, **options: Any
  ) -> "LearnerArrays":
    """The arrays of a life that goes on where a snapshot was taken.

    `options` go to the constructor of a subclass.
    """
    state = captured.state
    arrays = cls(
      config, model, state, overwritten=False, captured=captured, **options
    )
    where = arrays._residual_shardings
    for item in captured.attempts:
      key = item.round, item.attempt
      if item.repeats:
        arrays._encoded[key] = arrays._encoded[item.round, item.attempt - 1]
        continue
      encoded = captured.encoded[key]
      placed = {p: _placed(r, where(p)) for p, r in encoded.residuals.items()}
      arrays._encoded[key] = encoded._replace(residuals=placed)
    return arrays

  @property
  def anchors(self) -> tuple[Leaves, ...]:
    """The anchors of every fragment."""
    return tuple(self._anchors)

  def capture(self) -> Captured:
    """All of the learner's arrays now; later steps change none of them."""
    # The processes of an island must agree on which arrays are on the devices.
    for encoded in self._encoded.values():
      _move_to_host(encoded)
    return Captured(
      self.copy_state(),
      self.anchors,
      tuple(self._residuals),
      dict(self._encoded),
    )

  # --- Commits --------------------------------------------------------------

  def place(self, t: int, p: int, ref: FragmentState, data: bytes) -> None:
    """Brings version t of a fragment, verified already, to the devices."""
    tensors = codecs.unpack(codecs.f32_specs(self.shapes(p)), data)
    self._hold(p, ref, self.receive(t, p, tensors))

  def receive(
    self, t: int, p: int, tensors: Sequence[Any], placement: int | None = None
  ) -> Leaves:
    """Puts the tensors of version t on the devices; returns the new anchors.

    Two copies: the parameters get donated, the anchors stay.
    """
    where = self.shardings(p, placement)
    params, anchors = put(tensors, where), put(tensors, where)
    self._fetched[t, p] = params, anchors
    return anchors

  @property
  def layout(self) -> Layout:
    """The assignment of the parameters to fragments."""
    return self._layout

  def shapes(self, p: int) -> codecs.Shapes:
    """The shapes of the pieces of fragment p."""
    return self._layout.shapes(p)

  @property
  def placement(self) -> int:
    """How often the parameters have changed shardings; a program's never do."""
    return 0

  def shardings(
    self, p: int, placement: int | None = None
  ) -> tuple[jax.sharding.Sharding, ...]:
    """The shardings of the pieces of fragment p, by default the newest."""
    return self._pieces.shardings[p]

  def hold(self, refs: Sequence[FragmentState]) -> None:
    """Says which versions the first anchors are."""
    for p, ref in enumerate(refs):
      self._hold(p, ref, self._anchors[p])
    self._checks = checks.CheckSchedule(self._layout)

  def held(self, p: int) -> Held | None:
    """The version that steps can be added to; None: fetch one in full.

    A version with a wrong checksum is dropped: steps would carry the error
    on for ever. A check copies the fragment to the host, so a large one is
    checked at its first use and then only now and then.
    """
    held = self._held.get(p)
    if held is None:
      return None
    if self._is_cheap_to_check(p):
      values = held.tensors  # computed by now: no wait
    elif self._checks.count_use(p):
      # All at once, because each fetch waits for a train step.
      whole = [(x, blocks.whole(x.shape)) for x in held.tensors]
      values = blocks.fetch_here(whole)
    else:
      return held
    if not checks.matches(values, held.ref):
      checks.warn_of_damage(p)
      del self._held[p]
      return None
    return held

  def _is_cheap_to_check(self, p: int) -> bool:
    """Whether fragment p is small, and in the host's memory anyway."""
    small = self._layout.fragment_bytes(p) <= _ALWAYS_CHECKED_BYTES
    devices = self.shardings(p)[0].device_set
    return small and all(device.platform == "cpu" for device in devices)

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
      anchors = self._added(p, anchors, self._open_step(p, payload))
    self._hold(p, ref, anchors)
    self._fetched[t, p] = copied(anchors), anchors

  def step_specs(self, p: int, placement: int | None = None) -> codecs.Specs:
    """The arrays in which several processes share a step of fragment p."""
    payload = self.downlink.codec.payload_spec(self.shapes(p))
    return step_shares.specs(payload, self.shardings(p, placement)[0])

  def add_shares(self, t: int, p: int, steps: Sequence[Leaves]) -> None:
    """Makes version t from the anchors, and steps as in `step_specs`.

    All processes of an island must call this at the same point.
    """
    anchors = self._anchors[p]
    for shares in steps:
      anchors = self._added(p, anchors, self._gather_step(p, shares))
    self._fetched[t, p] = copied(anchors), anchors

  def _open_step(self, p: int, payload: bytes) -> codecs.Payload:
    """The arrays of an encoded step whose bytes every process has."""
    step, like = self.downlink.unpack(p, payload), self.shardings(p)[0]
    if like.is_fully_addressable:
      return step
    where = [spec.sharding for spec in self.step_specs(p)]
    return self._gather_step(p, put(step_shares.flatten(step, like), where))

  def _gather_step(self, p: int, shares: Leaves) -> codecs.Payload:
    payload = self.downlink.codec.payload_spec(self.shapes(p))
    return step_shares.gatherer(payload, self.shardings(p)[0])(shares)

  def _added(self, p: int, anchors: Leaves, step: codecs.Payload) -> Leaves:
    return step_adder(self.downlink.codec, self.shardings(p))(anchors, step)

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
      since = self._copies[p] if command.kept_steps else None
      self._copies.pop(p, None)
      if alpha := self._config.sync.blend:
        blend = blender(alpha, self.shardings(p))
        params = blend(since or self._pieces.take(p, leaves), params)
      t, answered = self._counted.pop(p, (None, None))
      if t == command.round:
        since = answered
      if since is not None:
        add = updates.progress_adder(self.shardings(p))
        params = add(params, self._pieces.take(p, leaves), since)
      self._pieces.put(p, leaves, params)
      self.drop_versions(p, command.round)
    self._take(leaves)
    self._overwritten(command.fragments)

  def drop_versions(self, p: int, before: int) -> None:
    """Frees the downloads of fragment p from earlier rounds; for any thread."""
    for t, fragment in list(self._fetched):
      if fragment == p and t < before:
        self._fetched.pop((t, p), None)

  def drop_version(self, t: int, p: int) -> None:
    """Frees one download of fragment p, if it is there; for any thread."""
    self._fetched.pop((t, p), None)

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
    again: parameters may have moved on since.
    """
    t, attempt = command.round, command.attempt
    if command.replaces:
      del self._encoded[t, attempt - 1]
    # Only an island's leader writes updates. The other processes keep the
    # newest tau payloads on the devices, and so copy none in a healthy run.
    kept = max(self._config.sync.overlap_steps, 1)
    if len(self._encoded) >= kept:
      _move_to_host(list(self._encoded.values())[-kept])
    held = self._encoded.get((t, attempt - 1))
    if held is not None and held.contributions == command.contributions:
      self._encoded[t, attempt] = held
      return held
    leaves = self._leaves()
    payloads, norms, residuals, errors = {}, [], {}, []
    for item in command.contributions:
      p = item.fragment
      payloads[p], residuals[p], lengths, error = self._encode_fragment(
        p, leaves, t, attempt
      )
      norms.append(lengths)
      errors.append(error)
    self._errors[t] = errors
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
    return None if None in norms or self._skips.is_stalled else tuple(norms)

  def get_errors(self, command: Encode) -> Sequence[jax.Array]:
    """The norms of what a dispatched encoding leaves out of each fragment."""
    return self._errors.get(command.round, ())

  def part(self, encoded: Encoded) -> bytes:
    """The bytes of computed encodings, as an answer has them."""
    _move_to_host(encoded)
    return codecs.to_bytes(encoded.payloads)

  def settle(self, command: Settle) -> None:
    """Adopts the counted attempt's residuals, and forgets the round."""
    self._errors.pop(command.round, None)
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
      step = updates.eager_step(self._outer, self.shardings(p))
      stepped = step(self._anchors[p], params, np.int32(t))
      self._pieces.put(p, leaves, stepped)
    self._take(leaves)

  def _encode_fragment(
    self, p: int, leaves: Sequence[jax.Array], t: int, attempt: int
  ) -> Any:
    params, residual = self._pieces.take(p, leaves), self._residuals[p]
    where, kept = self.shardings(p), self._residual_shardings(p)
    encode = updates.encoder(
      self._codec, where, kept, readable(where[0]), with_error=True
    )
    seed = self._config.seed
    words = codecs.rounding_words(seed, self._learner, t, attempt, p)
    return encode(residual, self._origin(p, leaves), params, words)

  def _residual_shardings(self, p: int) -> tuple[jax.sharding.Sharding, ...]:
    shapes, where = self._layout.shapes(p), self._pieces.shardings[p]
    return residuals_lib.list_shardings(self._codec, shapes, where)

  def _origin(self, p: int, leaves: Sequence[jax.Array]) -> Leaves:
    """What the outer gradient of fragment p is measured from."""
    return self._anchors[p]


def _detach(metrics: dict[str, Any], state: Any) -> dict[str, Any]:
  """Copies the metrics that are arrays of the state, such as a step count.

  The next step may donate the state before the metrics are read.
  """
  donated = {id(x) for x in jax.tree.leaves(state) if isinstance(x, jax.Array)}
  return {k: copied(x) if id(x) in donated else x for k, x in metrics.items()}


def _move_to_host(encoded: Encoded) -> None:
  """Frees the devices of an update's payloads; waits until they are ready."""
  encoded.payloads.update(jax.device_get(encoded.payloads))


def _placed(values: Sequence[Any], where: Sequence[Any]) -> Leaves:
  """The values on devices; no copy is made of those that lie there already."""
  pairs = zip(values, where, strict=False)  # a codec may have no residual
  if all(isinstance(x, jax.Array) and x.sharding == w for x, w in pairs):
    return tuple(values)
  return put(values, where)


@functools.cache
def encoder(
  codec: codecs.Codec, shardings: tuple[Any, ...], has_residual: bool
) -> Callable[..., Any]:
  """Jitted: (residual, anchors, params, words) -> payload, residual, norms.

  The residual stays sharded as its tensors are, so that the second use of a
  residual compiles nothing the first one has not.
  """
  kept = shardings if has_residual else ()
  return updates.encoder(codec, shardings, kept, readable(shardings[0]))


def all_finite(tree: Any) -> jax.Array:
  """Whether all numbers of a tree are finite, as a scalar on its devices."""
  # No integer is infinite, and one of Python's may have too many bits.
  leaves = [x for x in jax.tree.leaves(tree) if not isinstance(x, int)]
  return _all_finite(leaves)


@jax.jit
def _all_finite(leaves: Sequence[Any]) -> jax.Array:
  floats = [x for x in leaves if jnp.issubdtype(x.dtype, jnp.inexact)]
  return jnp.all(jnp.stack([jnp.all(jnp.isfinite(x)) for x in floats]))
