"""Charges simulated operations for their bytes and their listing pages.

Real arrays are charged by their length. A run without arrays stores tiny
stand-ins, which are charged by the kind and the fragment that their key names.
"""

import collections
import math
import re
from collections.abc import Callable, Sequence

from ddiloco.config import Config, learner_value, seconds_to_ns
from ddiloco.engine._run import sizes as sizes_lib
from ddiloco.engine._run.sizes import BYTES_PER_GIGABIT, Sizes
from ddiloco.protocol import keys, messages, wire
from ddiloco.protocol.schedule import make_schedule
from ddiloco.sim._links.pipe import Flow, Pipe
from ddiloco.sim.clock import Heap
from ddiloco.types import SECOND_NS

UP, DOWN = "up", "down"
PAGE_KEYS = 1_000

_SNAPSHOT_FRAGMENT = re.compile(
  r"(?:snapshot/[0-9]+\.|origin/)([0-9]+)\.(params|outer)"
)


def is_charged(config: Config) -> bool:
  """Whether the config limits any rate, so that sizes matter."""
  sim = config.sim
  rates = sim.syncer_gbps, sim.request_gbps, sim.checkpoint_gbps
  return any((*sim.link_gbps, *rates, sim.page_s))


def _rate(gbps: float) -> float:
  return gbps * BYTES_PER_GIGABIT or math.inf


def _kind(key: str) -> str:
  """The kind of array under a key; "record" for anything else."""
  if key.startswith(keys.ANSWERS):
    return "answer"
  if key.startswith(keys.STATES):
    parts = keys.state_parts(key)
    known = parts is not None and parts[2] in ("params", "outer", "step")
    return parts[2] if parts and known else "record"
  if key.startswith(keys.TRANSFERS) and ".part-" in key:
    return "transfer"
  if key.startswith((keys.SNAPSHOTS, keys.ORIGIN)):
    if ".part-" in key or _SNAPSHOT_FRAGMENT.fullmatch(key):
      return "snapshot"
  return "record"


class Network:
  """The links of all actors of a world."""

  def __init__(self, heap: Heap, config: Config, sizes: Sizes | None = None):
    """Takes the `sizes` that stand-ins have; None: the values are real."""
    self._heap, self._sim, self.sizes = heap, config.sim, sizes
    self._schedule = make_schedule(config.sync)
    self._request_rate = _rate(config.sim.request_gbps)
    self._part_bytes = config.live.part_bytes
    self._pipes: dict[tuple[str, str], Pipe] = {}
    self._near: dict[str, Pipe] = {}  # to each learner's checkpoints
    # The bytes of completed transfers, by actor, direction and kind.
    self.moved: collections.Counter[tuple[str, str, str]] = (
      collections.Counter()
    )

  def rate(self, actor: str) -> float:
    """The bytes per second of an actor's link, in each direction."""
    role, _, number = actor.partition("-")
    if role == "learner":
      return _rate(learner_value(self._sim.link_gbps, int(number)))
    return _rate(self._sim.syncer_gbps)

  def size(self, key: str, value: bytes) -> int:
    """The bytes that an object is charged for."""
    sizes, kind = self.sizes, _kind(key)
    # The parts of a peer's state claim their true length (`stand_ins`).
    if sizes is None or kind in ("record", "transfer"):
      return len(value)
    if kind == "answer":
      return len(value) + sum(
        sizes.answer[p] for p in self._list_due(key, value)
      )
    if parts := keys.state_parts(key):
      return int(getattr(sizes, kind)[parts[1]])
    if match := _SNAPSHOT_FRAGMENT.fullmatch(key):
      return int(getattr(sizes, match[2])[int(match[1])])
    return sizes.snapshot

  def _list_due(self, key: str, update: bytes) -> Sequence[int]:
    try:
      header, _ = messages.decode_answer(update)
    except wire.WireError:
      return self._schedule.fragments(keys.answer_round(key) or 0)
    return [item.fragment for item in header.contributions]

  def carry(
    self,
    actor: str,
    direction: str,
    key: str,
    value: bytes,
    *,
    trip_ns: int,
    done: Callable[[], None],
    stalled: Callable[[], None] | None,
  ) -> None:
    """Moves an object over an actor's link, and then calls `done`.

    `trip_ns` is a round trip to the store. The one that every operation takes
    is not charged here. `stalled` is called instead of `done` if nothing moves
    for the deadline.
    """
    size, kind = self.size(key, value), _kind(key)

    def arrived() -> None:
      self.moved[actor, direction, kind] += size
      done()

    if kind == "record":  # Records never queue behind arrays.
      rate = min(self.rate(actor), self._request_rate)
      self._heap.after(round(size / rate * SECOND_NS), arrived)
      return
    urgent = kind in ("answer", "step")
    flow = Flow(size, urgent, 1, self._request_rate, arrived, stalled)
    if size > sizes_lib.THRESHOLD_PARTS * self._part_bytes:
      # The manifest takes a round trip besides that of the parts.
      flow.done = lambda: self._heap.after(trip_ns, arrived)
      flow.requests_max = math.ceil(size / self._part_bytes)
      if not urgent and trip_ns:
        # So few requests are in flight that their round trips limit the rate.
        part_s = self._part_bytes / self._request_rate + trip_ns / SECOND_NS
        flow.request_rate = self._part_bytes / part_s
    self._pipe(actor, direction).add(flow)

  def carry_checkpoint(
    self, actor: str, direction: str, size: int, done: Callable[[], None]
  ) -> None:
    """Writes or reads a learner's checkpoint, and then calls `done`."""

    def arrived() -> None:
      self.moved[actor, direction, "checkpoint"] += size
      done()

    if not self._sim.checkpoint_gbps:
      pipe = self._pipe(actor, direction)
    elif actor in self._near:
      pipe = self._near[actor]
    else:
      rate = _rate(self._sim.checkpoint_gbps)
      pipe = self._near[actor] = Pipe(self._heap, rate)
    # Checkpoints bypass the exchange and its priorities. They compete with
    # updates on equal terms, so they get half of the urgent requests.
    requests = sizes_lib.URGENT_REQUESTS // 2
    pipe.add(Flow(size, True, requests, math.inf, arrived))

  def listing_ns(self, count: int, trip_ns: int) -> int:
    """The time that a listing of `count` keys adds to its first round trip."""
    pages = max(math.ceil(count / PAGE_KEYS), 1)
    return (pages - 1) * trip_ns + pages * seconds_to_ns(self._sim.page_s)

  def longest_start_s(self, sizes: Sizes) -> float:
    """A generous bound on the time of all transfers before a first commit."""
    sim = self._sim
    gbps = *sim.link_gbps, sim.syncer_gbps, sim.request_gbps
    slowest = min(map(_rate, (*gbps, sim.checkpoint_gbps)))
    size = 2 * (sizes.model + sizes.transfer) + sum(sizes.outer)
    size += sizes.checkpoint
    trips = size / self._part_bytes / sizes_lib.YIELDING_REQUESTS
    return size / slowest + trips * 2 * (sim.delay_s + max(sim.distance_s))

  def drop(self, actor: str) -> None:
    """Ends the transfers of an actor that has died; they take no effect."""
    for direction in (UP, DOWN):
      self._pipe(actor, direction).clear()
    if actor in self._near:
      self._near[actor].clear()

  def cut(self, is_cut: Callable[[str], bool], deadline_ns: int) -> None:
    """Stops the links of the actors that are cut off; resumes all others."""
    for (actor, _), pipe in self._pipes.items():
      if is_cut(actor):
        pipe.cut(deadline_ns)
      else:
        pipe.mend()

  def _pipe(self, actor: str, direction: str) -> Pipe:
    if (actor, direction) not in self._pipes:
      near = not actor.startswith("learner")
      pipe = Pipe(
        self._heap, self.rate(actor), near=near, yields=direction == UP
      )
      self._pipes[actor, direction] = pipe
    return self._pipes[actor, direction]
