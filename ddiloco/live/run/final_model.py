"""Stores joined loops' last weights and their mean, and reads that mean.

`ddiloco.protocol.final` decides on its terms. A `Final` record names them, and
holds for as long as its commit is the run's newest. Like that commit, it has a
copy.

The mean has the same bits whoever computes it. So the learners that leave
divide that work, and store each fragment's mean for the others. The last
weights can then be deleted.

A learner that leaves with one peer downloads as much as that peer's weights
take in `packing`. Its anchors would save little: given them, a float32 value
that another learner has trained still has about 21 unknown bits.
"""

import contextlib
import re
from collections.abc import Callable, Mapping, Sequence

import numpy as np
from msgspec.structs import replace

from ddiloco.config import Config
from ddiloco.engine.records import read_record
from ddiloco.live.run import packing
from ddiloco.live.run.copies import read_either_copy
from ddiloco.protocol import keys, messages
from ddiloco.protocol.final import Final, Offer
from ddiloco.protocol.messages import Commit
from ddiloco.protocol.wire import Unauthentic
from ddiloco.store.interface import DamagedRun, Exchange, ExchangeError

Objects = dict[str, bytes]  # packed fragments, by their keys
LEAVING_INTERVALS = 4  # An offer that is older when it is stored is stale.
_VALUE = np.dtype("<f4")
_BLOCK = 1 << 20  # values that are converted to float64 at once
_RECORD = re.compile(rf"({keys.FINALS}\d+\.\d+)(\.copy)?")
_REMEDY = (
  f"To use the last merge instead, delete {keys.FINALS}* from the exchange."
)


class Replaced(ExchangeError):
  """A final model was deleted while it was read, because the run went on."""


def store_weights(
  exchange: Exchange,
  config: Config,
  offer: Offer,
  read: Callable[[int], bytes],
  own: Objects,
) -> Offer:
  """Stores each fragment, and keeps it in `own` so that it is not downloaded.

  The result has no fragments if one of them is not finite.
  """
  leaving = LEAVING_INTERVALS * config.sync.interval_steps
  delete_older(exchange, offer.base, unfinished=offer.base - leaving)
  for p in range(config.sync.num_fragments):
    if not is_finite(data := read(p)):
      return replace(offer, fragments=())
    key = keys.last_fragment(*offer.start, p)
    own[key] = packing.pack(data)
    exchange.put(key, own[key], durable=True)
  return offer


def write_offer(exchange: Exchange, offer: Offer) -> None:
  """Writes an offer's record."""
  key, is_stored = keys.last_weights(*offer.start), offer.end is not None
  exchange.put(key, messages.encode(offer), durable=is_stored)


def read_offers(exchange: Exchange, names: Sequence[str]) -> list[Offer]:
  """Returns the intact offers among these keys."""
  offers = []
  for key in names:
    if re.fullmatch(r"\d+\.\d+", key.removeprefix(keys.LAST_WEIGHTS)):
      offer = read_record(Offer, exchange.get(key))
      if offer is not None and keys.last_weights(*offer.start) == key:
        offers.append(offer)
  return offers


def find(
  exchange: Exchange, commit: Commit, *, repairs: bool = False
) -> Final | None:
  """Returns the final model of a commit, if it has one.

  With `repairs`, it also writes a record's missing copy.

  Raises:
    DamagedRun: the record and its copy are damaged.
  """
  if not (names := _list_records(exchange, keys.finals(commit.round))):
    return None
  key = max(names)

  def decode(data: bytes) -> Final:
    final = messages.decode(Final, data)
    if (final.run_id, final.key) != (commit.run_id, key):
      raise ValueError("it belongs to another run or round")
    lengths = [len(x) * any(x) for x in final.shares]
    if lengths and lengths != [len(final.terms)] * len(commit.fragments):
      raise ValueError("its weights do not fit the run's fragments")
    if not any(weight for _, weight in final.terms):
      raise ValueError("it has no weights")
    return final

  what, both = "the run's final model", (key, _name_copy(key))
  return read_either_copy(
    exchange, both, decode, what, remedy=_REMEDY, repairs=repairs
  )


def _name_copy(key: str) -> str:
  return f"{key}.copy"


def _list_records(exchange: Exchange, prefix: str) -> set[str]:
  """Returns the keys of the `Final`s of which at least one copy exists."""
  return {x[1] for x in map(_RECORD.fullmatch, exchange.list(prefix)) if x}


def read(
  exchange: Exchange, commit: Commit, final: Final, learner: int, own: Objects
) -> list[bytes]:
  """Returns the final model's fragments, and stores the means that it computes.

  The learners begin at different fragments, so each computes only its share.
  """
  count, data = len(commit.fragments), {}
  place = sum(m < learner for (m, _), _ in final.terms)
  for i in range(count):
    p = (i + place * count // len(final.terms)) % count
    size = commit.fragments[p].params_bytes
    data[p] = read_fragment(
      exchange, final, p, size, own=own, stores=not final.has_peers
    )
  return [data.pop(p) for p in range(count)]


def read_fragment(
  exchange: Exchange,
  final: Final,
  p: int,
  size: int,
  *,
  own: Objects | None = None,
  stores: bool = False,
) -> bytes:
  """Returns the f32 bytes of a fragment of the final model.

  Args:
    exchange: the run's exchange.
    final: the model.
    p: the fragment.
    size: its number of bytes.
    own: the caller's last weights. This fragment is taken out of them, and is
      not downloaded.
    stores: whether to store the mean if nobody has.

  Raises:
    DamagedRun: neither the mean nor all of its terms can be read.
    Replaced: the model is not the run's any more.
  """
  key, own, terms = f"{final.key}.{p}", own or {}, final.list_terms(p)
  weights = {keys.last_fragment(*start, p): x for start, x in terms.items()}
  held = {name: own.pop(name) for name in weights if name in own}
  prefers_terms = len(weights) - len(held) <= 1  # A mean is never smaller.

  def read_object(name: str) -> bytes:
    return _unpack(name, held.get(name) or _get(exchange, name), size)

  try:
    if len(final.terms) == 1:
      return read_object(*weights)
    if not prefers_terms:
      with contextlib.suppress(ValueError):
        return read_object(key)
    try:
      data = _average(weights, read_object, size)
    except ValueError:  # A peer may have just stored the mean, and cleaned up.
      return read_object(key)
  except ValueError as error:
    if not _list_records(exchange, final.key):
      raise Replaced(f"{final.key} has been replaced") from error
    raise DamagedRun(
      f"the run's final model, {final.key}, is damaged: {error}. {_REMEDY}"
    ) from error
  if stores and not (prefers_terms and key in exchange.list(key)):
    exchange.put(key, packing.pack(data), durable=True)
  return data


def _average(
  weights: Mapping[str, float], read_object: Callable[[str], bytes], size: int
) -> bytes:
  """Averages in float64, so that rounding cannot cross a bound of the terms."""
  total = sum(weights.values())
  mean = np.zeros(size // _VALUE.itemsize, np.float64)
  for name, weight in weights.items():
    values = np.frombuffer(read_object(name), _VALUE)
    for i in range(0, mean.size, _BLOCK):
      block = slice(i, i + _BLOCK)
      mean[block] += np.float64(weight / total) * values[block]
  return mean.astype(_VALUE).tobytes()


def is_finite(data: bytes) -> bool:
  """Whether all f32 values in these bytes are finite."""
  return bool(np.isfinite(np.frombuffer(data, _VALUE)).all())


def _get(exchange: Exchange, key: str) -> bytes:
  """Downloads an object; `ValueError` if it is missing or not authentic."""
  if (item := exchange.get(key)) is None:
    raise ValueError(f"{key} is missing")
  if isinstance(item.value, Unauthentic):
    raise ValueError(f"{key}: {item.value.why}")
  return item.value


def _unpack(key: str, packed: bytes, size: int) -> bytes:
  """Returns the f32 bytes of an object; `ValueError` if it is damaged."""
  try:
    data = packing.unpack(packed, size)
  except ValueError as error:
    raise ValueError(f"{key}: {error}") from error
  if not is_finite(data):
    raise ValueError(f"{key} holds numbers that are not finite")
  return data


def clean_up(exchange: Exchange, final: Final) -> None:
  """Deletes what a final model replaces, once `read` has stored all of it."""
  if final.has_peers:  # Their final model may need these weights too.
    return
  _delete_earlier(exchange, final.key)
  needed = [final.terms[0][0]] if len(final.terms) == 1 else []
  for start in final.considered:
    if start not in needed:
      _delete(exchange, keys.last_weights(*start))


def delete_older(exchange: Exchange, t: int, unfinished: int = 0) -> None:
  """Deletes what has ended before commit t, and what killed loops have left.

  Those are the offers that are not stored, with a base before `unfinished`.
  """
  _delete_earlier(exchange, keys.finals(t))
  for x in read_offers(exchange, exchange.list(keys.LAST_WEIGHTS)):
    if x.base < unfinished if x.end is None else x.end < t:
      _delete(exchange, keys.last_weights(*x.start))


def _delete_earlier(exchange: Exchange, key: str) -> None:
  """Deletes the final models whose keys come before this one."""
  for name in sorted(_list_records(exchange, keys.FINALS)):
    if name < key:
      exchange.delete(_name_copy(name))
      _delete(exchange, name)


def _delete(exchange: Exchange, key: str) -> None:
  """Deletes a record before its fragments, so that it never names lost ones."""
  exchange.delete(key)
  exchange.delete_prefix(f"{key}.")
