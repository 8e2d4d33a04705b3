"""Whether a store keeps what a run relies on; tried before a run is created.

A run is safe because of two writers who create one object, one is told that
it lost. A file system without locks, or a server that ignores conditions,
tells both that they won, and says nothing.
"""

import contextlib
import itertools
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from ddiloco.store.interface import Exchange, ExchangeError

_RACES = 4
LATE = (
  "a listing lacked what had just been written",
  "a deleted object was still there",
)


def fault_of(one: Exchange, other: Exchange) -> str:
  """The first promise that a store breaks; empty if it keeps them all.

  Takes two handles of it, as two processes would have. Leaves nothing there.

  Raises:
    ExchangeError: An operation failed, which says nothing about others.
  """
  prefix = f"check-{uuid.uuid4().hex}/"
  try:
    promises = _promises(one, other, prefix)
    return next((fault for kept, fault in promises if not kept), "")
  finally:
    with contextlib.suppress(ExchangeError):
      one.delete_prefix(prefix)


def _promises(
  one: Exchange, other: Exchange, prefix: str
) -> Iterator[tuple[Any, str]]:
  """Tries each promise: yields whether it is kept, and the fault if not."""
  for number in range(_RACES):
    key = f"{prefix}race-{number}"
    won = _race(one, other, key)
    # Once more, when nobody is in the way.
    again = other.put_if_absent(key, b"late")
    yield not again, "an object that was there could be created again"
    item = one.get(key)
    yield (
      len(won) == 1 and item and item.value == won[0],
      f"of two writers that created one object, {len(won)} won",
    )
  key = f"{prefix}swap"
  first = one.compare_and_swap(key, b"first", None)
  yield first, "an object that was not there could not be created"
  second = other.compare_and_swap(key, b"second", first)
  yield second, "a conditional write with the current generation was refused"
  third = one.compare_and_swap(key, b"third", first)
  yield (
    not third,
    ("a conditional write with an outdated generation was accepted"),
  )
  item = one.get(key)
  yield item == (b"second", second), "a replaced object could not be read back"
  key = f"{prefix}list"
  one.put(key, b"")
  listed = other.list(prefix)
  yield key in listed, LATE[0]
  other.delete(key)
  left = one.get(key) or key in one.list(prefix)
  yield not left, LATE[1]


def _race(one: Exchange, other: Exchange, key: str) -> list[bytes]:
  """Has both create one object at once; returns the winners' values."""
  barrier = threading.Barrier(2)

  def create(exchange: Exchange, value: bytes) -> bool:
    barrier.wait()
    return exchange.put_if_absent(key, value, durable=True)

  values = b"one", b"other"
  with ThreadPoolExecutor(2) as threads:
    won = threads.map(create, (one, other), values)
  return [*itertools.compress(values, won)]
