"""Applies a user's `sync.correction` to a learner's parameters.

A learner's unmerged work is its parameters minus their `Fragment.origin`.
Whatever the user's function adds to the parameters is added to the origin too.
So the work stays the same, and no update contains a correction. The correction
is the origin minus the anchors, and the next version replaces it.

A version that overwrites the learner's steps also drops the correction, and
starts the function's state again. A restarted learner has no correction either,
but its own checkpoint has the function's state.

Results that are not finite are discarded on the devices. The error is raised
when the fragment is next corrected, so that no step waits for the check.
"""

import functools
from collections.abc import MutableSequence, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Sharding

from ddiloco.algo import compiling
from ddiloco.algo.coders import Array, Specs
from ddiloco.algo.finite import format_paths
from ddiloco.algo.fragments import Layout
from ddiloco.config import OWN_LOOP, Config
from ddiloco.engine.arrays import streams
from ddiloco.engine.arrays.placing import readable
from ddiloco.engine.learner.fragment_state import Fragment, get_origin, place
from ddiloco.engine.learner.kernels import Pieces, Shardings
from ddiloco.engine.learner.trainer import Parameters
from ddiloco.engine.plugins import corrections
from ddiloco.engine.plugins.corrections import OwnCorrection
from ddiloco.extensions import SendContext, VersionContext
from ddiloco.protocol.learner_types import ApplyFragments, Encode

State = tuple[jax.Array, ...]  # the leaves of one piece's state
States = Sequence[Sequence[State]]  # by fragment and piece


class _Arrival(NamedTuple):
  """What a version brings for one piece."""

  version: jax.Array
  uncorrected: jax.Array
  share: np.float32


@functools.cache
def _corrector(own: OwnCorrection, where: Sharding) -> jax.stages.Wrapped:
  """Jitted: a piece -> its f32 parameters, its state, whether they are valid.

  The parameters may have any float type. Without an `_Arrival`, the learner has
  just sent an update.
  """

  def correct(
    narrow: jax.Array,
    anchor: jax.Array,
    origin: jax.Array,
    state: State,
    steps: jax.Array,
    arrival: _Arrival | None,
  ) -> tuple[jax.Array, State, jax.Array]:
    params = narrow.astype(jnp.float32)
    context: SendContext | VersionContext
    if arrival is None:
      default = params
      context = SendContext(anchor=anchor, update=origin - params, steps=steps)
    else:
      default, share = arrival.uncorrected, jnp.asarray(arrival.share)
      # The merged update is the work that the version has taken out.
      merged = (default - arrival.version) - (params - origin)
      context = VersionContext(
        anchor=anchor,
        version=arrival.version,
        uncorrected=default,
        update=jnp.where(share > 0, merged, 0),
        share=share,
        steps_late=steps,
      )
    new, after = own.call(params, state, context)
    is_finite = _are_finite(new.astype(narrow.dtype), *after)
    pairs = zip(after, state, strict=True)
    state = tuple(jnp.where(is_finite, x, before) for x, before in pairs)
    # Training that has diverged is not the function's fault.
    is_valid = is_finite | ~_are_finite(params, default)
    return jnp.where(is_finite, new, default), state, is_valid

  out = where, _list_shardings(_place_state(own, where)), readable(where)
  return jax.jit(correct, out_shardings=out)


def _are_finite(*arrays: Array) -> jax.Array:
  return jnp.stack([jnp.isfinite(x).all() for x in arrays]).all()


@compiling.divide_by_shape
def _shifter(shardings: Shardings) -> jax.stages.Wrapped:
  """Jitted: (values, before, after) -> values + (after - before), in f32."""

  def shift(values: Pieces, before: Pieces, after: Pieces) -> Pieces:
    triples = zip(values, before, after, strict=True)
    return tuple(
      jnp.float32(x) + (jnp.float32(z) - jnp.float32(y)) for x, y, z in triples
    )

  return jax.jit(shift, out_shardings=shardings)


def _place_state(own: OwnCorrection, where: Sharding | None) -> Specs:
  return streams.place_state(own.state_specs, own.shape, where)


def _list_shardings(specs: Specs) -> Shardings:
  return tuple(x.sharding for x in specs)


def list_state_specs(
  config: Config, layout: Layout, p: int, shardings: Shardings | None = None
) -> tuple[Specs, ...]:
  """Returns the arrays of the state of each piece of fragment p."""
  own = map(corrections.load(config).adapt, corrections.list_tensors(layout, p))
  places = shardings or [None] * len(layout.pieces(p))
  return tuple(map(_place_state, own, places, strict=True))


class Corrector:
  """Calls the user's function, and holds its state."""

  def __init__(
    self,
    config: Config,
    layout: Layout,
    params: Parameters,
    fragments: Sequence[Fragment],
    states: States = (),
  ) -> None:
    """Takes the `states` of a snapshot or a checkpoint, if there are any."""
    self._config, self._layout = config, layout
    self._params, self._fragments = params, fragments
    self._function = corrections.load(config)
    indices = range(layout.num_fragments)
    self._tensors = [corrections.list_tensors(layout, p) for p in indices]
    self._own = [list(map(self._function.adapt, x)) for x in self._tensors]
    self._acts_on_send = self._own[0][0].acts_on_send
    self.states = [
      self._place(p, states[p]) if states else self._make_first(p)
      for p in indices
    ]
    self._verdicts: dict[int, Sequence[jax.Array]] = {}  # yet to be read
    # For a loop, the anchors and origins as its last step has left them, of the
    # fragments that have changed since. None: it has not taken a step.
    self._stepped: dict[int, tuple[Pieces, Pieces | None]] | None = None
    self._removed: dict[int, Pieces] = {}  # the parameters before `remove`

  def _make_first(self, p: int) -> tuple[State, ...]:
    return self._place(p, list(map(self._function.init, self._tensors[p])))

  def _place(
    self, p: int, states: Sequence[Sequence[Array]]
  ) -> tuple[State, ...]:
    specs = map(
      _place_state, self._own[p], self._params.get_shardings(p), strict=True
    )
    return tuple(map(place, states, map(_list_shardings, specs), strict=True))

  # --- Corrections ----------------------------------------------------------

  def prepare(self, p: int) -> None:
    """Comes before any change of fragment p; raises `ConfigError`."""
    if verdicts := jax.device_get(self._verdicts.pop(p, ())):
      pairs = zip(self._tensors[p], verdicts, strict=True)
      if paths := sorted({x.path for x, is_valid in pairs if not is_valid}):
        error = corrections.make_non_finite_error
        raise error(self._config, format_paths(paths))
    fragment = self._fragments[p]
    fragment.owns_origin = False  # It is read after the unmerged work is.
    if self._stepped is not None:
      self._stepped.setdefault(p, (fragment.anchors, fragment.origin))

  def take_version(
    self,
    p: int,
    command: ApplyFragments,
    version: Pieces,
    uncorrected: Pieces,
    leaves: MutableSequence[jax.Array],
  ) -> Pieces:
    """Puts the corrected parameters into the leaves; returns their origin."""
    share = np.float32(command.share)
    pairs = zip(version, uncorrected, strict=True)
    arrivals = [_Arrival(*pair, share) for pair in pairs]
    new, self.states[p], self._verdicts[p] = self._call(
      p, leaves, command.kept_steps, arrivals
    )
    origin = self._shift(p, version, uncorrected, new)
    self._params.pieces.put(p, leaves, new)
    return origin

  def note_sent(self, command: Encode) -> None:
    """Corrects the fragments of a round's first attempt, once it is encoded."""
    due = {x.fragment: x.steps for x in command.contributions}
    if command.attempt > 1 or not self._acts_on_send:
      return
    for p in due:
      self.prepare(p)
    params = self._params
    with params.edit(due) as leaves:
      for p, steps in due.items():
        fragment = self._fragments[p]
        new, self.states[p], self._verdicts[p] = self._call(p, leaves, steps)
        origin = get_origin(fragment, p, params, leaves)
        before = params.take_narrow(p, leaves)
        fragment.origin = self._shift(p, origin, before, new)
        params.pieces.put(p, leaves, new)

  def restart(self, p: int) -> None:
    """Starts the state of a fragment that a version has overwritten again."""
    self.states[p] = self._make_first(p)

  def warm_up(self, p: int, leaves: Sequence[jax.Array]) -> None:
    """Runs the programs that correct fragment p, to no effect."""
    anchors = self._fragments[p].anchors
    arrivals = [_Arrival(x, x, np.float32(0)) for x in anchors]
    new, *_ = self._call(p, leaves, 0, arrivals)
    jax.block_until_ready(self._shift(p, anchors, anchors, new))
    if self._acts_on_send:
      new, *_ = self._call(p, leaves, 0)
      before = self._params.take_narrow(p, leaves)
      jax.block_until_ready(self._shift(p, anchors, before, new))

  def _call(
    self,
    p: int,
    leaves: Sequence[jax.Array],
    steps: int,
    arrivals: Sequence[_Arrival] = (),
  ) -> tuple[Pieces, tuple[State, ...], Sequence[jax.Array]]:
    """Returns the parameters in the leaves' types, the states and verdicts."""
    params, fragment = self._params, self._fragments[p]
    trained = params.take_narrow(p, leaves)
    origin, results = get_origin(fragment, p, params, leaves), []
    for i, where in enumerate(params.get_shardings(p)):
      own = self._own[p][i]
      kept = _list_shardings(_place_state(own, where))
      state = params.move(self.states[p][i], kept)
      inputs = trained[i], fragment.anchors[i], origin[i], state
      arrival = arrivals[i] if arrivals else None
      # A user's transfer guard would take these transfers for implicit ones.
      with jax.transfer_guard_host_to_device("allow"):
        correct = _corrector(own, where)
        results.append(correct(*inputs, np.float32(steps), arrival))
    new, states, verdicts = zip(*results, strict=True)
    return params.narrow(p, new, leaves), states, verdicts

  def _shift(
    self, p: int, values: Pieces, before: Pieces, after: Pieces
  ) -> Pieces:
    with jax.transfer_guard_host_to_device("allow"):
      shift = _shifter(self._params.get_shardings(p))
      shifted: Pieces = shift(values, before, after)
    return shifted

  # --- A loop's last weights ------------------------------------------------

  def note_step(self) -> None:
    """Takes the parameters as they are now for those of a loop's last step."""
    if self._config.program == OWN_LOOP:
      self._stepped = {}

  def remove(self, *, for_good: bool) -> None:
    """Takes the corrections out of the weights that the last step has left.

    The final model is made of those, and a later start sends it as training.
    Unless they are taken out `for_good`, `put_back` undoes this.
    """
    params, stepped, self._stepped = self._params, self._stepped or {}, None
    for p, fragment in enumerate(self._fragments):
      anchors, origin = stepped.pop(p, (fragment.anchors, fragment.origin))
      if origin is None:
        continue
      where = params.get_shardings(p)
      origin, anchors = params.move(origin, where), params.move(anchors, where)
      with params.edit([p]) as leaves:
        own = params.take_narrow(p, leaves)
        exact = self._shift(p, own, origin, anchors)
        params.pieces.put(p, leaves, params.narrow(p, exact, leaves))
      if not for_good:
        self._removed[p] = own

  def put_back(self) -> None:
    """Gives the parameters the values that they had before `remove`."""
    for p in sorted(self._removed):
      with self._params.edit([p]) as leaves:
        self._params.pieces.put(p, leaves, self._removed.pop(p))
