"""The time and the requests that it takes to move values to or from a store."""

import dataclasses
import math

from ddiloco.config import Config
from ddiloco.engine._run import sizes
from ddiloco.planning.assumptions import Assumptions


@dataclasses.dataclass(frozen=True)
class Route:
  """One direction of a machine's link. Rates are in bytes per second."""

  link_rate: float
  request_rate: float
  trip_s: float  # a round trip to the store
  part_bytes: int
  background_requests: int  # in flight for values that are not urgent

  def rate(self, size: float, *, urgent: bool, values: int = 1) -> float:
    """The total rate of `values` values of this size that move in parallel.

    Updates and encoded steps are `urgent`, and get more requests.
    """
    request_rate = self.request_rate
    if self.is_split(size) and not urgent:
      # So few requests are in flight that their round trips limit the rate.
      part_s = self.part_bytes / request_rate + self.trip_s
      request_rate = self.part_bytes / part_s
    most = sizes.URGENT_REQUESTS if urgent else self.background_requests
    return min(
      self.link_rate, min(values * self.parts(size), most) * request_rate
    )

  def seconds(self, size: float, *, urgent: bool, values: int = 1) -> float:
    """The time that such values add to the round trip of a small record."""
    moving_s = values * size / self.rate(size, urgent=urgent, values=values)
    # The manifest of a large value takes a round trip of its own.
    return moving_s + (self.trip_s if self.is_split(size) else 0.0)

  def is_split(self, size: float) -> bool:
    """Whether a value is stored as parts and a manifest."""
    return size > sizes.THRESHOLD_PARTS * self.part_bytes

  def parts(self, size: float) -> int:
    """The number of requests that carry a value's bytes."""
    return math.ceil(size / self.part_bytes) if self.is_split(size) else 1


def of_island(config: Config, assumed: Assumptions) -> Route:
  """An island's link to the exchange."""
  return Route(
    link_rate=assumed.wan_gbps * sizes.BYTES_PER_GIGABIT,
    request_rate=assumed.request_gbps * sizes.BYTES_PER_GIGABIT,
    trip_s=2 * assumed.latency_s,
    part_bytes=config.live.part_bytes,
    background_requests=sizes.BACKGROUND_REQUESTS,
  )


def of_syncer(config: Config, assumed: Assumptions) -> Route:
  """The link of each shard of the syncer."""
  return dataclasses.replace(
    of_island(config, assumed),
    link_rate=assumed.syncer_gbps * sizes.BYTES_PER_GIGABIT,
    trip_s=2 * assumed.syncer_latency_s,
    background_requests=sizes.NEAR_FACTOR * sizes.BACKGROUND_REQUESTS,
  )
