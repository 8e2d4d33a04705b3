"""Builds committed versions on a learner's devices, checks and applies them.

A version arrives in full, or as encoded outer steps that are added to an
earlier one. It then waits in its `Fragment` until a step boundary.

An error in the version that a learner holds would last for ever, because later
steps are added to it. So versions are compared with the syncer's checksums. A
check copies the fragment to one host, which is too much work for every version
of a large fragment. It begins in a thread as soon as the version is there, and
its result is needed only an interval later, when a step is to be added.
"""

import logging
import operator
from collections.abc import MutableSequence, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import jax
import numpy as np

from ddiloco.algo import codecs, coders
from ddiloco.algo.coders import Array
from ddiloco.algo.downlink import step_adder
from ddiloco.algo.fragments import Layout
from ddiloco.config import Config, derived
from ddiloco.engine.arrays import blocks, jax_settings, slicing
from ddiloco.engine.arrays.placing import Parts, put
from ddiloco.engine.arrays.state_bytes import copied
from ddiloco.engine.interfaces import Held
from ddiloco.engine.learner import kernels
from ddiloco.engine.learner.correcting import Corrector
from ddiloco.engine.learner.encoding import UpdateEncoder
from ddiloco.engine.learner.fragment_state import Fragment, Version, get_origin
from ddiloco.engine.learner.kernels import Pieces, Reuse
from ddiloco.engine.learner.trainer import Parameters
from ddiloco.engine.loading import Model, make_downlink
from ddiloco.protocol import wire
from ddiloco.protocol.learner_types import ApplyFragments
from ddiloco.protocol.messages import FragmentState

_CHECK_EVERY = 8  # versions, at least
_CHECKED_BYTES_MAX = 1 << 25  # for each version, on average


class CheckSchedule:
  """Checks a fragment at its first use. After that, fragments take turns."""

  def __init__(self, layout: Layout) -> None:
    self._layout = layout
    self._unchecked: dict[int, int] = {}  # uses until a fragment's next check

  def count_use(self, p: int) -> bool:
    """Counts a use of fragment p; returns whether to check it now."""
    if self._unchecked.get(p):
      self._unchecked[p] -= 1
      return False
    size = self._layout.fragment_bytes(p)
    every = max(_CHECK_EVERY, size // _CHECKED_BYTES_MAX)
    self._unchecked[p] = every - 1 if p in self._unchecked else p % every
    return True


def matches_version(pieces: Sequence[np.ndarray], ref: FragmentState) -> bool:
  """Whether these are the bits of the version that a commit names."""
  return wire.matches(codecs.to_bytes(pieces), ref.params_checksum)


def warn_of_damage(p: int) -> None:
  """Logs that fragment p has failed its check."""
  logging.getLogger("ddiloco").warning(
    "fragment %d has other bits than the syncer's, and is downloaded in "
    "full. If this repeats, run ddiloco selftest on this island.",
    p,
  )


_ALWAYS_CHECKED_BYTES = 1 << 20  # of a held fragment


class VersionApplier:
  """Turns downloaded bytes into anchors and parameters."""

  def __init__(
    self,
    config: Config,
    model: Model,
    params: Parameters,
    fragments: Sequence[Fragment],
    encoder: UpdateEncoder,
    corrector: Corrector | None = None,
  ) -> None:
    layout, self._up = model.layout, model.codec
    self._sync, self._layout = config.sync, layout
    self._keeps, self._encoder = derived.is_kept(config), encoder
    self._params, self._fragments = params, fragments
    self._packing = params.packing
    self._corrector = corrector
    self._checks = CheckSchedule(layout)
    self._checker = ThreadPoolExecutor(1, "checksums")
    self._threads = jax_settings.Threads()
    # Each fragment has at most one check whose result is yet to be read.
    self._verdicts: dict[int, Future[bool]] = {}
    self.downlink = make_downlink(config, layout)

  # --- At a step boundary ---------------------------------------------------

  def apply(self, command: ApplyFragments) -> None:
    """Makes the downloaded version the anchors, and updates the parameters."""
    with self._params.edit(command.fragments) as leaves:
      for p in command.fragments:
        fragment = self._fragments[p]
        version = fragment.downloads.pop(command.round)
        version = version._replace(anchors=self._move(p, version.anchors))
        update = self._encoder.take_merged(p, command.keeps)
        if self._corrector:
          self._corrector.prepare(p)
        if command.keeps:
          origin = self._keep_work(p, command, version, update, leaves)
        else:
          params, origin = self._overwrite(p, version, leaves), None
          self._params.pieces.put(p, leaves, params)
          if self._corrector:
            self._corrector.restart(p)
        fragment.anchors, fragment.origin = version.anchors, origin
        fragment.owns_origin = origin is not None
        fragment.drop_downloads(before=command.round)

  def _keep_work(
    self,
    p: int,
    command: ApplyFragments,
    version: Version,
    update: codecs.Payload | None,
    leaves: MutableSequence[jax.Array],
  ) -> Pieces | None:
    """Gives the leaves a version and the unmerged work; returns the origin."""
    exact = self._rebase(p, self._fragments[p], version, update, leaves)
    new = version.anchors
    if self._corrector:
      return self._corrector.take_version(p, command, new, exact, leaves)
    rounded = self._params.narrow(p, exact, leaves)
    self._params.pieces.put(p, leaves, rounded)
    return self._find_origin(p, new, exact, rounded)

  def _rebase(
    self,
    p: int,
    fragment: Fragment,
    version: Version,
    update: codecs.Payload | None,
    leaves: Sequence[jax.Array],
  ) -> Pieces:
    """Returns a version plus the unmerged work; may consume the origin."""
    params, where = self._params, self._params.get_shardings(p)
    new, origin = version.anchors, get_origin(fragment, p, params, leaves)
    reuse = self._choose_reuse(p)
    if reuse is Reuse.ORIGIN and not fragment.owns_origin:
      origin = _copy(origin)
    # A user's transfer guard would take these transfers for implicit ones.
    with jax.transfer_guard_host_to_device("allow"):
      exact: Pieces = kernels.rebaser(self._up, reuse, where)(
        new,
        origin,
        params.take_narrow(p, leaves),
        *self._place_update(p, update),
      )
    return exact

  def _place_update(
    self, p: int, update: codecs.Payload | None
  ) -> tuple[codecs.Payload, np.bool_]:
    """Returns a payload and whether it is merged; one program serves both."""
    is_merged = np.bool_(update is not None)
    if update is None:
      specs = self._up.payload_spec(self._packing.shapes(p))
      update = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), specs)
    return self._encoder.place(p, update), is_merged

  def _find_origin(
    self, p: int, version: Pieces, exact: Pieces, rounded: Pieces
  ) -> Pieces | None:
    """Dispatches the next origin, for which the next step need not wait."""
    if self._choose_reuse(p) is not Reuse.ORIGIN:
      return None
    if any(map(operator.is_, exact, rounded, strict=True)):
      exact = _copy(exact)  # An f32 leaf is that array.
    find = kernels.origin_finder(self._params.get_shardings(p))
    origin: Pieces = find(version, exact, rounded)
    return origin

  def _choose_reuse(self, p: int) -> Reuse:
    return kernels.choose_reuse(self._params.list_dtypes(p))

  def _overwrite(
    self, p: int, version: Version, leaves: Sequence[jax.Array]
  ) -> Pieces:
    """Returns a version's parameters, or their blend with the own ones."""
    pieces = self._params.pieces
    params = self._move(p, version.params or _copy(version.anchors))
    if self._sync.blend:
      blend = kernels.blender(self._sync.blend, pieces.shardings[p])
      params = blend(pieces.take(p, leaves), params)
    return params

  def assemble_anchors(self) -> list[jax.Array]:
    """Returns the anchors as leaves that no step or commit will change."""
    leaves = copied(list(self._params.read()))  # Frozen ones keep their values.
    for p, fragment in enumerate(self._fragments):
      self._params.pieces.put(p, leaves, fragment.anchors)
    return jax.block_until_ready(leaves)

  def move_anchors(self) -> None:
    """Follows parameters whose shardings have changed."""
    for p, fragment in enumerate(self._fragments):
      old, fragment.anchors = fragment.anchors, self._move(p, fragment.anchors)
      if (held := fragment.held) and held.tensors is old:
        fragment.held = held._replace(tensors=fragment.anchors)

  def _move(self, p: int, pieces: Pieces) -> Pieces:
    return self._params.move(pieces, self._params.get_shardings(p))

  def warm_up(self, p: int, leaves: MutableSequence[jax.Array]) -> None:
    """Runs the programs that commits of fragment p need, to no effect."""
    pieces = self._params.pieces
    pieces.put(p, leaves, pieces.take(p, leaves))
    if self._keeps:
      self._warm_up_keeping(p, leaves)
    if self._corrector:
      self._corrector.warm_up(p, leaves)
    if self.downlink is not None:
      zero = self._unpack_step(p, bytes(self.downlink.payload_bytes(p)))
      anchors = self._add_step(p, self._fragments[p].anchors, zero)
      jax.block_until_ready(self._make_version(p, anchors))

  def _warm_up_keeping(
    self, p: int, leaves: MutableSequence[jax.Array]
  ) -> None:
    anchors = self._fragments[p].anchors
    spare, version = Fragment(anchors, ()), Version(None, anchors)
    exact = self._rebase(p, spare, version, None, leaves)
    rounded = jax.block_until_ready(self._params.narrow(p, exact, leaves))
    jax.block_until_ready(self._find_origin(p, anchors, exact, rounded))

  # --- Versions in full -----------------------------------------------------

  def place(self, t: int, p: int, ref: FragmentState, data: bytes) -> None:
    """Takes round t's version of a fragment as verified f32 bytes."""
    tensors = codecs.unpack(codecs.f32_specs(self._layout.shapes(p)), data)
    self._hold(p, ref, self.receive(t, p, tensors), is_full=True)

  def receive(
    self,
    t: int,
    p: int,
    tensors: Sequence[Array | Parts],
    placement: int | None = None,
  ) -> Pieces:
    """Puts round t's version on the devices; returns the new anchors."""
    where = self._params.get_shardings(p, placement)
    arrays = self._packing.pack(p, tensors)
    params = None if self._keeps else put(arrays, where)
    version = self._prepare(p, Version(params, put(arrays, where)))
    self._fragments[p].downloads[t] = version
    return version.anchors

  # --- Versions from outer steps --------------------------------------------

  def add_steps(
    self, t: int, p: int, ref: FragmentState, held: Held, steps: Sequence[bytes]
  ) -> None:
    """Computes round t's version from a held one; `ValueError` if it cannot."""
    anchors = held.tensors
    for step in steps:
      anchors = self._add_step(p, anchors, self._unpack_step(p, step))
    self._hold(p, ref, anchors, is_full=False)
    self._fragments[p].downloads[t] = self._make_version(p, anchors)

  def add_shares(self, t: int, p: int, steps: Sequence[Pieces]) -> None:
    """Computes round t's version from the anchors and shares of steps."""
    anchors = self._fragments[p].anchors
    where = tuple(spec.sharding for spec in self.get_share_specs(p))
    for shares in steps:
      step = self._gather(p, self._params.move(shares, where))
      anchors = self._add_step(p, anchors, step)
    self._fragments[p].downloads[t] = self._make_version(p, anchors)

  def _make_version(self, p: int, anchors: Pieces) -> Version:
    params = None if self._keeps else _copy(anchors)
    return self._prepare(p, Version(params, anchors))

  def _prepare(self, p: int, version: Version) -> Version:
    """Does in the download thread what can be done before the boundary."""
    return version

  def get_share_specs(
    self, p: int, placement: int | None = None
  ) -> coders.Specs:
    """Returns the arrays in which several processes share an outer step."""
    payload = self._codec.payload_spec(self._layout.shapes(p))
    like = self._params.get_shardings(p, placement)[0]
    return slicing.share_specs(payload, like)

  @property
  def _codec(self) -> codecs.Codec:
    assert self.downlink is not None
    return self.downlink.codec

  def _unpack_step(self, p: int, data: bytes) -> codecs.Payload:
    """Returns the arrays of an outer step whose bytes every process has."""
    assert self.downlink is not None
    payload = self.downlink.unpack(p, data)
    like = self._params.get_shardings(p)[0]
    if like.is_fully_addressable:
      return self._packing.pack_payload(p, self._codec, payload)
    where = [spec.sharding for spec in self.get_share_specs(p)]
    return self._gather(p, put(slicing.flatten_shares(payload, like), where))

  def _gather(self, p: int, shares: Pieces) -> codecs.Payload:
    payload = self._codec.payload_spec(self._layout.shapes(p))
    like = self._params.get_shardings(p)[0]
    return slicing.share_gatherer(payload, like)(shares)

  def _add_step(self, p: int, anchors: Pieces, step: codecs.Payload) -> Pieces:
    where = self._params.get_shardings(p)  # Another thread may change them.
    anchors = self._params.move(anchors, where)
    return step_adder(self._codec, where)(anchors, step)

  # --- The versions that steps are added to ---------------------------------

  def hold_anchors(
    self, refs: Sequence[FragmentState], *, of_snapshot: bool
  ) -> None:
    """Records which versions the first anchors are.

    A snapshot has an older one of each fragment that was being downloaded.
    """
    self._checks = CheckSchedule(self._layout)
    for p, ref in enumerate(refs if self.downlink else ()):
      anchors = self._fragments[p].anchors
      if not of_snapshot or self._is_intact(p, Held(ref, anchors)):
        self._hold(p, ref, anchors, is_full=True)

  def _hold(
    self, p: int, ref: FragmentState, anchors: Pieces, *, is_full: bool
  ) -> None:
    """Holds a version. One that is not full has any damage of the last one."""
    held = self._fragments[p].held
    if self.downlink is None or (held and ref.version < held.ref.version):
      return
    if is_full and (obsolete := self._verdicts.pop(p, None)):
      obsolete.cancel()
    held = Held(ref, anchors)
    is_free = p not in self._verdicts and not self._is_cheap_to_check(p)
    if is_free and self._checks.count_use(p):
      check = self._threads.wrap(self._is_intact)
      self._verdicts[p] = self._checker.submit(check, p, held)
    self._fragments[p].held = held

  def check_held(self, p: int) -> Held | None:
    """Returns the held version, unless a check has found it damaged."""
    if (held := self._fragments[p].held) is None:
      return None
    if self._is_cheap_to_check(p):
      is_intact = self._matches(p, held.tensors, held.ref)
    else:
      verdict = self._verdicts.pop(p, None)
      is_intact = verdict is None or verdict.result()
    if is_intact:
      return held
    warn_of_damage(p)
    self._fragments[p].held = None
    return None

  def close(self) -> None:
    """Drops the checks that have not begun."""
    self._checker.shutdown(wait=False, cancel_futures=True)

  def _is_intact(self, p: int, held: Held) -> bool:
    is_on_host = self._params.is_in_place  # Such arrays need no copy.
    values = held.tensors if is_on_host else _fetch(held.tensors)
    return self._matches(p, values, held.ref)

  def _matches(
    self, p: int, arrays: Sequence[Array], ref: FragmentState
  ) -> bool:
    pieces = self._packing.unpack(p, list(map(np.asarray, arrays)))
    return matches_version(pieces, ref)

  def _is_cheap_to_check(self, p: int) -> bool:
    """Whether fragment p is small, computed, and in the host's memory."""
    is_small = self._layout.fragment_bytes(p) <= _ALWAYS_CHECKED_BYTES
    # JAX ships no type for a device.
    devices: set[Any] = self._params.get_shardings(p)[0].device_set
    is_on_host = all(device.platform == "cpu" for device in devices)
    return is_small and is_on_host and not self._params.runs_ahead


def _fetch(pieces: Pieces) -> Sequence[np.ndarray]:
  """Reads all at once, because each fetch waits for a train step."""
  return blocks.fetch_here([(x, blocks.whole_box(x.shape)) for x in pieces])


def _copy(pieces: Pieces) -> Pieces:
  copies: Pieces = kernels.copier(tuple(x.sharding for x in pieces))(pieces)
  return copies
