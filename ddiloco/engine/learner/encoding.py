"""Computes a learner's updates on its devices: the compressed outer gradients.

Everything is dispatched and not waited for. An update is kept until its round
is decided, because its residual counts only if the syncer has merged it. A
merged one is kept until its versions are applied, which take it out of the
parameters. Meanwhile its payload may wait on the host; see `payloads`.

When an update fails, the tensors that caused it are found and named. This runs
only after a failure, so a healthy learner does not pay for it.
"""

from collections.abc import Collection, Hashable, Mapping, Sequence
from typing import cast

import jax
import numpy as np
from jax.sharding import Sharding

from ddiloco.algo import codecs, compiling, partition
from ddiloco.algo.coders import Array
from ddiloco.algo.finite import format_paths
from ddiloco.algo.fragments import Layout
from ddiloco.config import Config, derived
from ddiloco.engine.arrays import size_bytes, streams
from ddiloco.engine.arrays.placing import readable
from ddiloco.engine.arrays.state_bytes import Captured, Encoded
from ddiloco.engine.interfaces import Suspects
from ddiloco.engine.learner import kernels
from ddiloco.engine.learner.fragment_state import (
  Fragment,
  get_origin,
  place,
  prepare_origin,
)
from ddiloco.engine.learner.kernels import Pieces, Shardings
from ddiloco.engine.learner.payloads import PayloadMover, place_part
from ddiloco.engine.learner.trainer import Trainer
from ddiloco.engine.loading import Model, make_words
from ddiloco.engine.plugins import merges
from ddiloco.protocol import backlog
from ddiloco.protocol.blockages import Cause
from ddiloco.protocol.learner_types import Encode, Settle


def find_in_values(layout: Layout, encoded: Encoded) -> Suspects | None:
  """Returns the tensors whose outer gradients have no finite norm, if any."""
  due = [item.fragment for item in encoded.contributions]
  return _select(layout, dict(zip(due, encoded.norms, strict=True)))


def find_in_payloads(
  layout: Layout, codec: codecs.Codec, encoded: Encoded, block_size: int
) -> Suspects | None:
  """Returns the tensors that the syncer decodes to no finite norm, if any.

  It uses only this host, so an island's other processes need not take part.
  """
  with jax.default_device(compiling.host_device()):
    norms = {
      p: partition.measure_norms(codec, layout.shapes(p), payload, block_size)
      for p, payload in jax.device_get(dict(encoded.payloads)).items()
    }
  return _select(layout, norms)


def list_all(layout: Layout, encoded: Encoded) -> Suspects:
  """Returns all tensors of an update."""
  due = tuple(item.fragment for item in encoded.contributions)
  tensors = [piece.tensor for p in due for piece in layout.pieces(p)]
  return Suspects(due, _name(layout, tensors))


def _select(layout: Layout, norms: Mapping[int, np.ndarray]) -> Suspects | None:
  found = [
    (p, layout.pieces(p)[i].tensor)
    for p, lengths in norms.items()
    for i in np.flatnonzero(~np.isfinite(jax.device_get(lengths)))
  ]
  if not found:
    return None
  fragments, tensors = zip(*found, strict=True)
  return Suspects(tuple(sorted(set(fragments))), _name(layout, tensors))


def _name(layout: Layout, tensors: Sequence[int]) -> str:
  return format_paths([layout.tensors[i].path for i in sorted(set(tensors))])


class UpdateEncoder:
  """Encodes updates, and holds those whose rounds are open."""

  def __init__(
    self,
    config: Config,
    model: Model,
    params: Trainer,
    fragments: Sequence[Fragment],
  ) -> None:
    self._config, self._learner = config, model.learner
    self._keeps = derived.is_kept(config)
    self._sends_sizes = size_bytes.are_sent(config)
    self._layout, self._codec = model.layout, model.codec
    self._params, self._fragments = params, fragments
    self._packing = params.packing
    self._eager_outer = merges.load_outer(config) if config.sync.eager else None
    self._pending: dict[tuple[int, int], Encoded] = {}  # by round and attempt
    # By round, each with the residuals from before it was merged.
    self._merged: dict[int, Encoded] = {}
    self._mover = PayloadMover()
    self._errors: dict[int, list[jax.Array]] = {}  # of a round's newest update
    # The shardings that the compiler has chosen for the arrays of a payload.
    self._payload_shardings: dict[Hashable, list[Sharding]] = {}

  def encode(self, command: Encode) -> Encoded:
    """Dispatches the encoding of a round's outer gradients.

    An attempt with the contributions of the previous one repeats its bytes,
    although the parameters may have changed since.
    """
    t, attempt = command.round, command.attempt
    if command.replaces:
      del self._pending[t, attempt - 1]
    self._make_room()
    encoded = self._pending.get((t, attempt - 1))
    if encoded is None or encoded.contributions != command.contributions:
      encoded = self._encode_anew(command)
    self._pending[t, attempt] = encoded
    return encoded

  def _make_room(self) -> None:
    """Leaves the newest tau payloads on the devices, with the next one.

    So none is moved if the versions arrive within tau steps.
    """
    held = [*self._merged.values(), *self._pending.values()]
    kept = max(self._config.sync.overlap_steps, 1) - 1
    self._mover.make_room([x.payloads for x in held], kept)

  def _encode_anew(self, command: Encode) -> Encoded:
    t, leaves = command.round, self._params.read()
    encoded, errors = Encoded(command.contributions, {}, [], {}), []
    due = [item.fragment for item in command.contributions]
    for p in due:
      norms, error = self._start_encoding(p, leaves, command, encoded)
      encoded.norms.append(norms)
      errors.append(error)
    self._errors[t] = errors
    encoded = encoded._replace(sizes=self._measure_sizes(due))
    if self._eager_outer is not None:
      self._step_eagerly(t, due)
    return encoded

  def _start_encoding(
    self, p: int, leaves: Sequence[jax.Array], command: Encode, encoded: Encoded
  ) -> tuple[Array, jax.Array]:
    """Adds fragment p to an update; returns its norms and its error."""
    fragment, which = self._fragments[p], (command.round, command.attempt)
    if self._keeps:
      prepare_origin(fragment, p, self._params, leaves)
    trained = self._params.take_narrow(p, leaves)
    encoded.payloads[p], encoded.residuals[p], norms, error = (
      self._encode_pieces(p, fragment, trained, leaves, *which)
    )
    return norms, error

  def _await(self, encoded: Encoded) -> Encoded:
    """Returns an update once it has all its payloads and residuals."""
    return encoded

  def _measure_sizes(self, due: Sequence[int]) -> tuple[Array, ...]:
    """Returns the gradient sizes of all these fragments, or of none."""
    if not self._sends_sizes:
      return ()
    found = list(map(self._params.measure_sizes, due))
    if all(x is None for x in found):
      return ()
    return tuple(
      size_bytes.make_unknown(self._layout.shapes(p)) if x is None else x
      for p, x in zip(due, found, strict=True)
    )

  def _encode_pieces(
    self,
    p: int,
    fragment: Fragment,
    trained: Pieces,
    leaves: Sequence[jax.Array],
    t: int,
    attempt: int,
  ) -> tuple[codecs.Payload, Pieces, jax.Array, jax.Array]:
    """Returns the payload, the next residual, the norms and the error."""
    params = self._params
    where, kept = params.get_shardings(p), self._get_residual_shardings(p)
    fragment.residual = params.move(fragment.residual, kept)
    origin = get_origin(fragment, p, params, leaves)
    encode = kernels.encoder(
      self._codec, where, kept, readable(where[0]), with_error=True
    )
    words = make_words(self._config, self._codec, self._learner, t, attempt, p)
    payload, *rest = encode(fragment.residual, origin, trained, words)
    for key, part in zip(self._list_signatures(p), payload, strict=True):
      self._payload_shardings[key] = [x.sharding for x in part]
    return payload, *rest

  def _step_eagerly(self, t: int, due: Collection[int]) -> None:
    """Takes an outer step with the own outer gradients."""
    pieces = self._params.pieces
    with self._params.edit(due) as leaves:
      for p in due:
        step = kernels.eager_step(self._eager_outer, pieces.shardings[p])
        anchors, trained = self._fragments[p].anchors, pieces.take(p, leaves)
        pieces.put(p, leaves, step(anchors, trained, np.int32(t)))

  def _get_residual_shardings(self, p: int) -> Shardings:
    shapes, where = self._packing.shapes(p), self._params.get_shardings(p)
    return streams.list_shardings(self._codec, shapes, where)

  def get_errors(self, t: int) -> Sequence[jax.Array]:
    """Returns the norms of what round t's newest update leaves out."""
    return self._errors.get(t, ())

  def find_suspects(self, encoded: Encoded, cause: Cause) -> Suspects | None:
    """Returns the tensors that explain an update's failure, if any do."""
    if cause is Cause.VALUES and not self._packing.has_chunks:
      return find_in_values(self._layout, encoded)
    found = None
    if cause in (Cause.VALUES, Cause.ENCODING):  # A chunk's norm names nothing.
      inputs = self._codec, self._unpack(encoded), self._config.codec.block_size
      found = find_in_payloads(self._layout, *inputs)
    if found or cause is Cause.VALUES:
      return found
    return list_all(self._layout, encoded)

  def serialize(self, encoded: Encoded) -> bytes:
    """Returns the bytes of an update's payloads and gradient sizes."""
    payloads = self._unpack(encoded).payloads
    payloads, sizes = jax.device_get((payloads, encoded.sizes))
    return size_bytes.pack_update(self._codec, payloads.values(), sizes)

  def _unpack(self, encoded: Encoded) -> Encoded:
    """Returns an update with a part for each piece in its payloads."""
    payloads = {
      p: self._packing.unpack_payload(p, self._codec, payload)
      for p, payload in dict(self._await(encoded).payloads).items()
    }
    return encoded._replace(payloads=payloads)

  def settle(self, command: Settle) -> None:
    """Adopts the residuals of the merged attempt, and forgets the others."""
    t = command.round
    if (merged := self._pending.get((t, command.attempt))) is not None:
      before: dict[int, codecs.Residual] = {}
      for p, residual in self._await(merged).residuals.items():
        self._forget_merged(p)  # With sync.anchor=any there may be another.
        before[p] = self._fragments[p].residual
        self._fragments[p].residual = cast(Pieces, residual)
      self._merged[t] = merged._replace(residuals=before, sizes=())
    self._pending = {k: x for k, x in self._pending.items() if k[0] != t}
    self._errors.pop(t, None)

  def find_merged(self, p: int) -> codecs.Payload | None:
    """Returns what `take_merged` would return now; for any thread."""
    merged = list(self._merged.values())
    return next((x.payloads[p] for x in merged if p in x.payloads), None)

  def take_merged(self, p: int, keeps: bool) -> codecs.Payload | None:
    """Returns the update of fragment p that was merged since its anchor.

    If the parameters are about to `keep` what it left out, the error feedback
    goes back to its value from before, so that this is not sent twice.
    """
    merged = self._forget_merged(p)
    if merged is None or not keeps:
      return None
    if streams.has_feedback(self._codec):
      fragment, count = self._fragments[p], len(self._packing.shapes(p))
      feedback = cast(Pieces, merged.residuals[p][:count])
      fragment.residual = (*feedback, *fragment.residual[count:])
    return merged.payloads[p]

  def place(self, p: int, payload: codecs.Payload) -> codecs.Payload:
    """Places a payload as a new one of fragment p, so one program takes all."""
    shardings = map(self._payload_shardings.get, self._list_signatures(p))
    return tuple(map(place_part, payload, shardings, strict=True))

  def _list_signatures(self, p: int) -> Sequence[Hashable]:
    shapes, where = self._packing.shapes(p), self._params.get_shardings(p)
    return compiling.list_signatures(shapes, where)

  def _forget_merged(self, p: int) -> Encoded | None:
    """Removes fragment p from its merged update; returns that as it was."""
    for t, merged in self._merged.items():
      if p in merged.payloads:
        self._merged[t] = _leave_out(merged, p)
        if not self._merged[t].payloads:
          del self._merged[t]
        return merged
    return None

  def steer(self, config: Config) -> None:
    """Follows the outer settings of a steered config."""
    if self._eager_outer is not None:
      self._eager_outer = merges.load_outer(config)

  def warm_up(self, p: int, leaves: Sequence[jax.Array]) -> None:
    """Runs the programs that encode fragment p, to no effect."""
    own = self._fragments[p], self._params.take_narrow(p, leaves)
    jax.block_until_ready(self._encode_pieces(p, *own, leaves, 0, 0))

  def capture(self) -> dict[tuple[int, int], Encoded]:
    """Returns the pending and the merged updates, for a snapshot."""
    merged = {(t, backlog.MERGED): x for t, x in self._merged.items()}
    # The processes of an island must agree on which arrays are on the devices.
    return {
      key: x._replace(
        payloads=_read_payloads(self._await(x)), sizes=_read_sizes(x)
      )
      for key, x in (self._pending | merged).items()
    }

  def restore(self, captured: Captured) -> None:
    """Takes over the updates of a snapshot."""
    for item in captured.attempts:
      key = item.round, item.attempt
      if item.repeats:
        self._pending[key] = self._pending[item.round, item.attempt - 1]
        continue
      self._pending[key] = captured.encoded[key]._replace(
        residuals={
          p: place(residual, self._get_residual_shardings(p))
          for p, residual in captured.encoded[key].residuals.items()
        }
      )
      if item.attempt == backlog.MERGED:
        self._merged[item.round] = self._pending.pop(key)


def _leave_out(encoded: Encoded, p: int) -> Encoded:
  """Returns an update without fragment p. A snapshot may hold the original."""
  kept = [i for i, x in enumerate(encoded.contributions) if x.fragment != p]
  return Encoded(
    tuple(encoded.contributions[i] for i in kept),
    {q: x for q, x in dict(encoded.payloads).items() if q != p},
    [encoded.norms[i] for i in kept],
    {q: x for q, x in encoded.residuals.items() if q != p},
  )


def _read_sizes(encoded: Encoded) -> tuple[Array, ...]:
  """Returns them as arrays, which a PyTorch loop's are not until then."""
  return tuple(
    x if isinstance(x, jax.Array) else np.asarray(x) for x in encoded.sizes
  )


def _read_payloads(encoded: Encoded) -> dict[int, codecs.Payload]:
  """Returns this host's first replica of the payloads; waits for them."""
  values: dict[int, codecs.Payload] = jax.device_get(encoded.payloads)
  return values
