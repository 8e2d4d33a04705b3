"""A learner's arrays: state, anchors, residuals and fetched fragments.

Everything is dispatched and not waited for. Steps donate their state, so
whatever reads parameters is dispatched before the next step is.
"""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.algo import codecs, coders
from ddiloco.algo.fragments import Layout
from ddiloco.algo.packing import Packing
from ddiloco.config import Config, steerable
from ddiloco.engine.arrays.placing import Leaves, readable
from ddiloco.engine.arrays.state_bytes import (
  Captured,
  Encoded,
  StateBytes,
  join_corrections,
)
from ddiloco.engine.interfaces import Held, Suspects
from ddiloco.engine.learner import (
  background,
  evaluation,
  kernels,
  saving,
  step_checks,
  warming,
)
from ddiloco.engine.learner.applying import VersionApplier
from ddiloco.engine.learner.correcting import Corrector, States
from ddiloco.engine.learner.encoding import UpdateEncoder
from ddiloco.engine.learner.fragment_state import create_fragments, get_origin
from ddiloco.engine.learner.step_checks import MergedStep
from ddiloco.engine.learner.trainer import (
  ProgramTrainer,
  Trainer,
  repeats_steps,
)
from ddiloco.engine.loading import Model
from ddiloco.engine.ports import StepResult
from ddiloco.protocol.blockages import Cause
from ddiloco.protocol.learner_types import ApplyFragments, Encode, Settle, Step
from ddiloco.protocol.messages import FragmentState, Settings


class LearnerArrays:
  """The JAX side of the learner's plane.

  A `Trainer` has the training state. An `UpdateEncoder` reads its parameters,
  a `VersionApplier` writes them, and the two share a `Fragment` record for each
  fragment.
  """

  def __init__(
    self,
    config: Config,
    model: Model,
    state: Any,
    *,
    overwritten: bool = True,
    captured: Captured | None = None,
    corrections: States = (),
    make_trainer: Callable[[Config, Model, Any], Trainer] = ProgramTrainer,
    packing: Packing | None = None,
  ):
    """Takes over `state`; its parameters are the first anchors.

    If `overwritten`, they come from a commit that its moments do not know of.
    With `captured`, its anchors and residuals are taken over instead.
    `corrections` is the state of `sync.correction` in a checkpoint.
    `make_trainer` gets the first three arguments, and may consume the state.
    `packing` must be that of the trainer, if it has chunks.
    """
    model = model._replace(codec=kernels.choose_codec(config, model.codec))
    program, layout = model.program, model.layout
    self._config, self._layout = config, layout
    self._is_resumed = captured is not None
    self.interval_steps = config.sync.interval_steps
    whole = config.recovery.params == "peer"
    self.travel = StateBytes(program, state, whole=whole)
    self.bytes = saving.make_snapshot_layout(
      config, model._replace(state=state)
    )
    leaves, self._treedef = jax.tree.flatten(program.params(state))
    packing = packing or Packing(layout)
    self._fragments = create_fragments(model, packing, leaves, captured)
    del leaves  # A trainer that converts them frees them one by one.
    self._trainer = trainer = make_trainer(config, model, state)
    self.corrector: Corrector | None = None
    if config.sync.correction:
      if captured:
        corrections = captured.anchors[2 * layout.num_fragments :]
      self.corrector = Corrector(
        config, layout, trainer, self._fragments, corrections
      )
    shared = config, model, trainer, self._fragments
    self._worker = background.Worker()
    # A correction needs the parameters themselves when a version is applied.
    if trainer.is_in_place and not self.corrector:
      self._encoder = background.BackgroundEncoder(*shared, self._worker)
      self._versions = background.AdditiveApplier(
        *shared, self._encoder, self._worker
      )
    else:
      self._encoder = UpdateEncoder(*shared)
      self._versions = VersionApplier(*shared, self._encoder, self.corrector)
    self._merged_step: MergedStep | None = None
    if repeats_steps(trainer):
      self._merged_step = MergedStep(trainer, self._fragments)
    self.repeats_steps = repeats_steps(trainer)
    self.downlink, self.data_order = self._versions.downlink, trainer.data_order
    self._settings: Settings | None = None  # of the last step
    self._measurement = evaluation.Measurement(program)
    self._skips = step_checks.SkipCounter(model.learner)
    self.last_metrics: dict[str, float] = {}
    if overwritten:
      trainer.note_overwritten(range(layout.num_fragments))

  def warm_up(self, first_sample: int) -> None:
    """Opens the data and compiles the encoders before the first step."""
    self.prefetch(first_sample)
    self._compile()
    self._trainer.compile_copy()
    self._trainer.compile_sizes()

  def _compile(self) -> None:
    """Runs the programs of updates, commits and probes, to no effect."""
    with self._trainer.edit(()) as leaves:
      for p in warming.choose_fragments(self._layout, self._trainer):
        self._encoder.warm_up(p, leaves)
        self._versions.warm_up(p, leaves)
        if self._merged_step and self._config.sync.outlier_factor:
          self._merged_step.warm_up(p)

  def _refresh(self) -> None:
    """Follows a step that changed shardings."""
    if self._trainer.refresh():
      self._versions.move_anchors()
      self._compile()

  def close(self) -> None:
    """Frees all arrays at once. No other method may be called afterwards."""
    self._worker.close()
    self._versions.close()
    vars(self).clear()

  # --- Steps ----------------------------------------------------------------

  def step(self, command: Step) -> StepResult:
    """Dispatches an inner step on the batch at `first_sample`."""
    if command.settings != self._settings:
      self._steer(command.settings)
    self._refresh()
    if self._merged_step and command.from_merged:
      return self._merged_step.begin(command)
    return self._trainer.step(command)

  def _steer(self, settings: Settings) -> None:
    """Follows the run's settings where they differ from this life's config."""
    config = steerable.with_values(self._config, dict(settings))
    self._trainer.steer(config, settings)
    self._encoder.steer(config)
    self._settings = settings

  def prefetch(self, first_sample: int) -> None:
    """Makes the batch that starts there, for the step to come."""
    self._trainer.prefetch(first_sample)

  def finish(self, result: StepResult) -> float:
    """The loss of a computed step; remembers all its metrics."""
    self._trainer.finish_step()
    if self.corrector:
      self.corrector.note_step()
    self.last_metrics = {name: float(v) for name, v in result.metrics.items()}
    self.last_metrics |= self._skips.count(self.last_metrics)
    loss = self.last_metrics.get("loss", 0.0)
    # A tape is JSON: a loss that is not finite is recorded as a huge one.
    return loss if math.isfinite(loss) else float(np.finfo(np.float32).max)

  def copy_state(self, last: bool = False) -> Any:
    """A state that survives the next step, which donates it.

    No step follows the `last` one, so that needs no memory for a copy.
    """
    self._refresh()
    return self._trainer.copy_state(last)

  def add_corrections(self, state: Any) -> Any:
    """Joins the state of `sync.correction` to a copy, for a checkpoint.

    No program donates those arrays, so they are not copied.
    """
    states = self.corrector.states if self.corrector else ()
    return join_corrections(state, tuple(states))

  def is_finite(self, state: Any) -> bool:
    """Whether all numbers of a copied state are; waits for it."""
    return bool(all_finite(state))

  # --- Evaluation -----------------------------------------------------------

  def evaluate(self, action: evaluation.Action) -> str | None:
    """Evaluates the anchors in parts; see `Measurement.perform`."""
    return self._measurement.perform(
      action, lambda: self._treedef.unflatten(self._versions.assemble_anchors())
    )

  # --- Snapshots ------------------------------------------------------------

  @classmethod
  def resumed(
    cls, config: Config, model: Model, captured: Captured, **options: Any
  ) -> "LearnerArrays":
    """The arrays of a life that goes on where a snapshot was taken.

    `options` go to the constructor.
    """
    state = captured.state
    arrays = cls(
      config, model, state, overwritten=False, captured=captured, **options
    )
    arrays._encoder.restore(captured)
    return arrays

  @property
  def anchors(self) -> tuple[Leaves, ...]:
    """The anchors of every fragment."""
    return tuple(fragment.anchors for fragment in self._fragments)

  def capture(self) -> Captured:
    """All of the learner's arrays now; later steps change none of them."""
    pending, state = self._encoder.capture(), self.copy_state()
    residuals = tuple(fragment.residual for fragment in self._fragments)
    anchors: list[object] = list(self.anchors)
    if saving.has_origins(self._config):
      leaves = self._trainer.read()
      for p, fragment in enumerate(self._fragments):
        anchors.append(get_origin(fragment, p, self._trainer, leaves))
        fragment.owns_origin = False
    if self.corrector:
      anchors += self.corrector.states
    return Captured(state, tuple(anchors), residuals, pending)

  # --- Commits --------------------------------------------------------------

  def place(self, t: int, p: int, ref: FragmentState, data: bytes) -> None:
    """Brings version t of a fragment, verified already, to the devices."""
    self._versions.place(t, p, ref, data)

  def receive(
    self, t: int, p: int, tensors: Sequence[Any], placement: int | None = None
  ) -> Leaves:
    """Puts the tensors of version t on the devices; returns the new anchors."""
    return self._versions.receive(t, p, tensors, placement)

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
    return self._trainer.placement

  def shardings(
    self, p: int, placement: int | None = None
  ) -> tuple[jax.sharding.Sharding, ...]:
    """The shardings of the pieces of fragment p, by default the newest."""
    return self._trainer.get_shardings(p, placement)

  def hold(self, refs: Sequence[FragmentState]) -> None:
    """Says which versions the first anchors are."""
    self._versions.hold_anchors(refs, of_snapshot=self._is_resumed)

  def held(self, p: int) -> Held | None:
    """The version that steps can be added to; None: fetch one in full."""
    return self._versions.check_held(p)

  def add(
    self,
    t: int,
    p: int,
    ref: FragmentState,
    held: Held,
    payloads: Sequence[bytes],
  ) -> None:
    """Makes version t of a fragment from what is held; `ValueError` if bad."""
    self._versions.add_steps(t, p, ref, held, payloads)

  def step_specs(self, p: int, placement: int | None = None) -> coders.Specs:
    """The arrays in which several processes share a step of fragment p."""
    return self._versions.get_share_specs(p, placement)

  def add_shares(self, t: int, p: int, steps: Sequence[Leaves]) -> None:
    """Makes version t from the anchors, and steps as in `step_specs`.

    All processes of an island must call this at the same point.
    """
    self._refresh()
    self._versions.add_shares(t, p, steps)

  def apply(self, command: ApplyFragments) -> None:
    """Makes a fetched version the anchors, and updates the parameters."""
    self._refresh()
    self._versions.apply(command)
    self._trainer.note_overwritten(command.fragments)

  def drop_versions(self, p: int, before: int) -> None:
    """Frees the downloads of fragment p from earlier rounds; for any thread."""
    self._fragments[p].drop_downloads(before)

  def drop_version(self, t: int, p: int) -> None:
    """Frees one download of fragment p, if it is there; for any thread."""
    self._fragments[p].downloads.pop(t, None)

  # --- Answers --------------------------------------------------------------

  def encode(self, command: Encode) -> Encoded:
    """Dispatches the encoding of a round's outer gradients."""
    self._refresh()
    encoded = self._encoder.encode(command)
    if self.corrector:
      self.corrector.note_sent(command)
    return encoded

  def norms(self, encoded: Encoded) -> tuple[int, ...] | None:
    """Each fragment's outer-gradient norm in 1e-9; None if any isn't finite."""
    norms = list(map(codecs.fragment_norm, encoded.norms))
    return None if None in norms or self._skips.is_stalled else tuple(norms)

  def find_suspects(self, encoded: Encoded, cause: Cause) -> Suspects | None:
    """The tensors that explain an update's failure; None if there are none."""
    return self._encoder.find_suspects(encoded, cause)

  def get_errors(self, command: Encode) -> Sequence[jax.Array]:
    """The norms of what a dispatched encoding leaves out of each fragment."""
    return self._encoder.get_errors(command.round)

  def part(self, encoded: Encoded) -> bytes:
    """The bytes of computed encodings, as an answer has them."""
    return self._encoder.serialize(encoded)

  def settle(self, command: Settle) -> None:
    """Adopts the counted attempt's residuals, and forgets the round."""
    self._encoder.settle(command)


@functools.cache
def encoder(
  codec: codecs.Codec, shardings: tuple[Any, ...], has_residual: bool
) -> Callable[..., Any]:
  """Jitted: (residual, anchors, params, words) -> payload, residual, norms.

  The residual stays sharded as its tensors are, so that the second use of a
  residual compiles nothing the first one has not.
  """
  kept = shardings if has_residual else ()
  return kernels.encoder(codec, shardings, kept, readable(shardings[0]))


def all_finite(tree: Any) -> jax.Array:
  """Whether all numbers of a tree are finite, as a scalar on its devices."""
  # No integer is infinite, and one of Python's may have too many bits.
  leaves = [x for x in jax.tree.leaves(tree) if not isinstance(x, int)]
  return _all_finite(leaves)


@jax.jit
def _all_finite(leaves: Sequence[Any]) -> jax.Array:
  floats = [x for x in leaves if jnp.issubdtype(x.dtype, jnp.inexact)]
  return jnp.all(jnp.stack([jnp.all(jnp.isfinite(x)) for x in floats]))
