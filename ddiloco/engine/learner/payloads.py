"""Moves the payloads of old updates to the host, so that devices have room.

A thread copies them, because the step boundary would otherwise wait for the
devices. It waits only where the payloads that are yet to move would exceed
`_SLACK_BYTES`, which keeps a bound on the devices' memory.

If the replicas of a parameter differ, so do those of its payload, although JAX
takes them for equal. Only the first is uploaded. But each device must take its
own out of its parameters, or it would keep the difference for ever, and its
host might send that again in every round. So a payload that waits on the host
keeps what each device had.

Moving a payload either way needs no other process. So the processes of an
island need not agree on where it is.
"""

from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor

import jax
import numpy as np
from jax.sharding import Sharding

from ddiloco.algo import codecs, compiling
from ddiloco.algo.codecs import Payload
from ddiloco.algo.coders import Part
from ddiloco.engine.arrays import jax_settings
from ddiloco.engine.arrays.placing import put

Payloads = dict[int, Payload]  # of an update, by fragment
_SLACK_BYTES = 1 << 25


class _HostArray:
  """This process's shards of an array. Equal replicas share their memory."""

  def __init__(self, array: jax.Array) -> None:
    self.sharding, self._first = array.sharding, np.asarray(array)
    self._shards: dict[jax.Device, np.ndarray] = {}
    for shard in array.addressable_shards:
      first, own = self._first[*shard.index, ...], np.asarray(shard.data)
      self._shards[shard.device] = first if np.array_equal(first, own) else own

  def __array__(self, dtype: None = None, copy: None = None) -> np.ndarray:
    return self._first

  def restore(self) -> jax.Array:
    """Returns the array, with every shard on the device that it came from."""
    shards = jax.device_put(list(self._shards.values()), list(self._shards))
    return jax.make_array_from_single_device_arrays(
      self._first.shape, self.sharding, shards
    )


def move_to_host(payload: Payload) -> Payload:
  """Returns a payload that needs no device memory; waits until it is ready."""
  leaves = jax.tree.leaves(payload)
  if not any(isinstance(x, jax.Array) for x in leaves):
    return payload
  for x in leaves:
    if isinstance(x, jax.Array):
      for shard in x.addressable_shards:  # JAX would copy only one replica.
        shard.data.copy_to_host_async()
  moved: Payload = jax.tree.map(_move_to_host, payload)
  return moved


def _move_to_host(x: object) -> object:
  if isinstance(x, jax.Array) and len(x.sharding.addressable_devices) > 1:
    return _HostArray(x)
  return np.asarray(x)


def place_part(part: Part, shardings: list[Sharding] | None) -> Part:
  """Returns a part of a payload with these shardings; None: any will do."""
  leaves, structure = jax.tree.flatten(part)
  for i, x in enumerate(leaves):
    own = getattr(x, "sharding", None)
    if shardings is not None and own != shardings[i]:
      (leaves[i],) = put([np.asarray(x)], [shardings[i]])
    elif isinstance(x, _HostArray):
      leaves[i] = x.restore()
  placed: Part = jax.tree.unflatten(structure, leaves)
  return placed


class PayloadMover:
  """Replaces payloads by their copies on the host, in the caller's thread."""

  def __init__(self) -> None:
    self._thread = ThreadPoolExecutor(1, "payloads")
    self._move = jax_settings.Threads().wrap(move_to_host)
    # By the ID of each payload, which stays unique while it is held here.
    self._copies: dict[int, tuple[Payload, Future[Payload]]] = {}

  def make_room(self, updates: Sequence[Payloads], kept: int) -> None:
    """Moves all but the newest `kept` of these updates, the oldest first."""
    count = max(len(updates) - kept, 0)
    old, slack = _list_on_devices(updates[:count]), _SLACK_BYTES
    copies, self._copies = self._copies, {}
    if not old:
      return
    for update, p in old:
      payload = update[p]
      _, copy = copies.get(id(payload), (None, None))
      if copy is not None and copy.done():
        update[p] = copy.result()
      elif (size := codecs.num_bytes(payload)) <= slack:
        slack -= size
        self._start(payload, copy)
      else:
        update[p] = copy.result() if copy else move_to_host(payload)
    # Versions are late, so the next call will need these. They may be too large
    # to stay any longer.
    for update, p in _list_on_devices(updates[count : count + 1]):
      if codecs.num_bytes(update[p]) > slack:
        self._start(update[p], copies.get(id(update[p]), (None, None))[1])

  def _start(self, payload: Payload, copy: Future[Payload] | None) -> None:
    # The thread waits for no program, which a lost process may never let end.
    if copy is None and all(x.is_ready() for x in jax.tree.leaves(payload)):
      copy = self._thread.submit(self._move, payload)
    if copy is not None:
      self._copies[id(payload)] = payload, copy


def _list_on_devices(updates: Sequence[Payloads]) -> list[tuple[Payloads, int]]:
  """Returns each payload's update and fragment, if a move would free memory."""
  # Attempts that repeat their bytes are one update.
  distinct = {id(x): x for x in updates}.values()
  return [
    (update, p)
    for update in distinct
    for p, payload in update.items()
    if any(map(_is_on_device, jax.tree.leaves(payload)[:1]))
  ]


def _is_on_device(x: object) -> bool:
  return isinstance(x, jax.Array) and not compiling.is_one_cpu(x.sharding)
