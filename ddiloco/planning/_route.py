"""The time and the requests that it takes to move values to or from a store."""

import dataclasses
import math

from ddiloco.engine import _sizes
from ddiloco.planning.assumptions import Assumptions


@dataclasses.dataclass(frozen=True)
class Route:
  """One direction of a machine's link. Rates are in bytes per second."""

  link_rate: float
  request_rate: float
  trip_s: float  # a round trip to the store

  def rate(self, size: float, *, urgent: bool, values: int = 1) -> float:
    """The total rate of `values` values of this size that move in parallel.

    Answers and encoded steps are `urgent`, and get more requests.
    """
    request_rate = self.request_rate
    if is_large(size) and not urgent:
      # So few requests are in flight that their round trips limit the rate.
      part_s = _sizes.PART_BYTES / request_rate + self.trip_s
      request_rate = _sizes.PART_BYTES / part_s
    most = _sizes.URGENT_REQUESTS if urgent else _sizes.BACKGROUND_REQUESTS
    return min(self.link_rate, min(values * parts(size), most) * request_rate)

  def seconds(self, size: float, *, urgent: bool, values: int = 1) -> float:
    """The time that such values add to the round trip of a small record."""
    moving_s = values * size / self.rate(size, urgent=urgent, values=values)
    # The manifest of a large value takes a round trip of its own.
    return moving_s + (self.trip_s if is_large(size) else 0.0)


def of_island(assumed: Assumptions) -> Route:
  """An island's link to the exchange."""
  return _route(assumed, assumed.wan_gbps, assumed.latency_s)


def of_syncer(assumed: Assumptions) -> Route:
  """The link of each shard of the syncer."""
  return _route(assumed, assumed.syncer_gbps, assumed.syncer_latency_s)


def _route(assumed: Assumptions, gbps: float, latency_s: float) -> Route:
  scale = _sizes.BYTES_PER_GIGABIT
  return Route(gbps * scale, assumed.request_gbps * scale, 2 * latency_s)


def is_large(size: float) -> bool:
  """Whether a value is stored as parts and a manifest."""
  return size > _sizes.THRESHOLD_BYTES


def parts(size: float) -> int:
  """The number of requests that carry a value's bytes."""
  return math.ceil(size / _sizes.PART_BYTES) if is_large(size) else 1
