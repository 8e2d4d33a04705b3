"""One direction of a simulated link, shared among its transfers.

As in the live exchange, urgent transfers get requests first, and transfers of
one priority get them in order of arrival. All requests in flight share the link
equally. Bytes move continuously, so a transfer costs a few events whatever its
size.
"""

import dataclasses
import math
from collections.abc import Callable

from ddiloco.engine._run import sizes
from ddiloco.sim.clock import Heap
from ddiloco.types import SECOND_NS


@dataclasses.dataclass(slots=True, eq=False)
class Flow:
  """A value that is being transferred."""

  left: float  # bytes
  urgent: bool
  requests_max: int  # how many it can use at once
  request_rate: float  # bytes per second of one request, at most
  done: Callable[[], None]
  stalled: Callable[[], None] | None = None  # None: it waits for ever
  rate: float = 0.0  # bytes per second at present


class Pipe:
  """Moves flows in virtual time."""

  def __init__(
    self, heap: Heap, rate: float, *, near: bool = False, yields: bool = True
  ):
    """Takes the rate in bytes per second, which may be infinite.

    A link `near` the store has more background requests in flight. One that
    `yields` has fewer while an urgent flow is under way.
    """
    self._heap, self.rate, self._yields = heap, rate, yields
    self._factor = sizes.NEAR_FACTOR if near else 1
    self.flows: list[Flow] = []
    self._since_ns = 0  # when the flows were last brought up to date
    self._version = 0  # of the rates; timers of earlier versions are ignored
    self._cut = False
    self._cuts = 0

  def add(self, flow: Flow) -> None:
    """Queues a flow."""
    self._advance()
    self.flows.append(flow)
    self._share()

  def clear(self) -> None:
    """Drops all flows without telling their callers."""
    self.flows = []
    self._share()

  def cut(self, deadline_ns: int) -> None:
    """Stops all progress. Flows stall if that lasts for the deadline."""
    if not self._cut:
      self._advance()
      self._cut = True
      self._cuts += 1
      self._share()
      self._heap.after(deadline_ns, self._give_up, self._cuts)

  def mend(self) -> None:
    """Ends a cut. The flows resume where they stopped."""
    if self._cut:
      self._advance()
      self._cut = False
      self._share()

  def _give_up(self, cut: int) -> None:
    if self._cut and cut == self._cuts:
      stalled = [flow.stalled for flow in self.flows if flow.stalled]
      self.flows = [flow for flow in self.flows if not flow.stalled]
      for tell in stalled:
        tell()

  def _advance(self) -> None:
    elapsed_s = (self._heap.now_ns - self._since_ns) / SECOND_NS
    self._since_ns = self._heap.now_ns
    if elapsed_s:
      for flow in self.flows:
        flow.left -= flow.rate * elapsed_s

  def _share(self) -> None:
    """Sets each flow's rate, and a timer for the first one that will end."""
    self._version += 1
    for flow in self.flows:
      flow.rate = 0.0
    if self._cut or not self.flows:
      return
    granted = self._requests()
    left, requests = self.rate, sum(count for _, count in granted)
    # What slow requests cannot use goes to the others.
    for flow, count in sorted(granted, key=lambda x: x[0].request_rate):
      flow.rate = count * min(flow.request_rate, left / requests)
      requests -= count
      if left != math.inf:
        left -= flow.rate
    first = min((flow for flow, _ in granted), key=lambda x: x.left / x.rate)
    wait_ns = max(math.ceil(first.left / first.rate * SECOND_NS), 0)
    self._heap.after(wait_ns, self._finish, self._version, first)

  def _requests(self) -> list[tuple[Flow, int]]:
    """The flows that have requests in flight, each with their number."""
    busy = self._yields and any(flow.urgent for flow in self.flows)
    others = sizes.YIELDING_REQUESTS if busy else sizes.BACKGROUND_REQUESTS
    free = {True: sizes.URGENT_REQUESTS, False: self._factor * others}
    granted = []
    for flow in self.flows:
      if count := min(flow.requests_max, free[flow.urgent]):
        free[flow.urgent] -= count
        granted.append((flow, count))
    return granted

  def _finish(self, version: int, flow: Flow) -> None:
    if version == self._version:
      self._advance()
      self.flows.remove(flow)
      self._share()
      flow.done()
