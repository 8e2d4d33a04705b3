"""The latency and bandwidth between an actor and the store."""

import asyncio
import heapq
import itertools
import math
from typing import NamedTuple

_EARLY_S = 0.0005  # half the resolution of the event loop's timers


class ScaledLink(NamedTuple):
  """A link, in seconds and bytes per second of this machine's clock."""

  latency_s: float = 0.0  # one way
  rate: float = math.inf  # in each direction, shared by all requests
  request_rate: float = math.inf  # of one request


class Pipe:
  """One direction of a link, whose requests share its rate equally."""

  def __init__(self, link: ScaledLink) -> None:
    self.link = link
    # All requests advance alike, so one counter stands for their progress. A
    # request ends when the counter reaches the value that is noted for it.
    self._progress = 0.0
    self._ends: list[tuple[float, int, asyncio.Future[None]]] = []
    self._order = itertools.count()
    self._rate = self._updated_s = 0.0
    self._timer: asyncio.TimerHandle | None = None

  async def carry(self, size: float) -> None:
    """Returns when so many bytes have left, and the latency has passed."""
    if size and min(self.link.rate, self.link.request_rate) < math.inf:
      self._advance()
      done = asyncio.get_running_loop().create_future()
      entry = self._progress + size, next(self._order), done
      heapq.heappush(self._ends, entry)
      self._update()
      await done
    await asyncio.sleep(self.link.latency_s)

  def _advance(self) -> None:
    now_s = asyncio.get_running_loop().time()
    # Requests that ended before a late timer leave their share to the others.
    while self._ends and self._rate:
      end, _, done = self._ends[0]
      end_s = self._updated_s + (end - self._progress) / self._rate
      if end_s > now_s + _EARLY_S:
        break
      heapq.heappop(self._ends)
      self._progress, self._updated_s = end, end_s
      self._share()
      if not done.cancelled():
        done.set_result(None)
    if self._ends:
      self._progress += (now_s - self._updated_s) * self._rate
    self._updated_s = now_s

  def _share(self) -> None:
    count = max(len(self._ends), 1)
    self._rate = min(self.link.rate / count, self.link.request_rate)

  def _update(self) -> None:
    if self._timer is not None:
      self._timer.cancel()
    self._share()
    if self._ends:
      left_s = (self._ends[0][0] - self._progress) / self._rate
      loop = asyncio.get_running_loop()
      self._timer = loop.call_at(self._updated_s + left_s, self._wake)

  def _wake(self) -> None:
    self._advance()
    self._update()
