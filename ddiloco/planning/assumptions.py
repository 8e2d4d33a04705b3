"""Facts of machines and links that no config has; each field is a flag.

Fields are declared like the keys of a config (`ddiloco.config.schema.key`).
"""

import dataclasses
import math
import re

from ddiloco.config import ConfigError
from ddiloco.config.keys import evaluate
from ddiloco.config.schema import key
from ddiloco.protocol import cores

# The source of the default prices, and the date on which it was read.
PRICES_SOURCE = (
  "list prices of a regional Standard bucket of Google Cloud Storage, read on "
  "2026-12-26 from undated copies of cloud.google.com/storage/pricing-examples "
  "and cloud.google.com/storage/docs/soft-delete; the price between regions is "
  "a typical one within a continent, and was not confirmed in Google's list"
)

SYNCER_CORES_MAX = cores.CORES_MAX  # that a plan assumes by itself
# Of an island's link, for a syncer on its machine. The syncer moves the updates
# of all learners, and full versions too.
_SYNCER_LINK_SHARE = 0.75


class Checked:
  """A dataclass that refuses the first value that breaks its field's bound."""

  def __post_init__(self):
    for field in dataclasses.fields(self):
      value, bound = getattr(self, field.name), field.metadata["bound"]
      if not evaluate(bound or "True", {"inf": math.inf}, value):
        bound = re.sub(r"\bx\b", field.name, bound)
        about = field.metadata["about"]
        raise ConfigError(
          f"{field.name} = {value}, but {bound} must hold ({about})"
        )


@dataclasses.dataclass(frozen=True)
class Assumptions(Checked):
  """What a plan assumes of links, chips and failures."""

  wan_gbps: float = key(
    dataclasses.MISSING,
    "Gbit/s of each island's link to the exchange",
    "1e-9 < x < inf",
  )
  latency_s: float = key(
    0.05,
    "one-way latency from an island to the exchange, in seconds",
    "0 <= x < inf",
  )
  syncer_latency_s: float = key(
    0.002,
    "one-way latency from the syncer to the exchange, in seconds",
    "0 <= x < inf",
  )
  mfu: float = key(
    0.0,
    "share of published peak FLOP/s in bfloat16 that the model reaches (MFU), "
    "as a run prints it; 0: assume 0.4, halved on GPUs for float32 and again "
    "for plain attention",
    "0 <= x <= 1",
  )
  syncer_cores: float = key(
    0.0,
    "cores of the syncer, each as fast as in experiments.perf.cores; 0: "
    f"{SYNCER_CORES_MAX}, or in a plan as few as keep up",
    "x == 0 or 1e-9 < x < inf",
  )
  mtbi_years: float = key(
    1.0,
    "mean years between failures of one chip; each stops its island",
    "1e-9 < x < inf",
  )
  restart_s: float = key(
    120.0, "seconds from an island's return to its next step", "0 <= x < inf"
  )
  syncer_gbps: float = key(
    32.0,
    "Gbit/s between each syncer shard and the exchange; 0, which a plan for "
    "GPUs alone assumes: the syncer runs on an island and shares its link",
    "x == 0 or 1e-9 < x < inf",
  )
  syncer_memory_gb: float = key(
    0.0, "GB of memory of each syncer shard; 0: not checked", "0 <= x < inf"
  )
  request_gbps: float = key(
    0.7, "Gbit/s of a single request to the exchange", "1e-9 < x < inf"
  )
  checkpoint_gbps: float = key(
    100.0,
    "Gbit/s between an island and its checkpoints; 0: they share its link",
    "x == 0 or 1e-9 < x < inf",
  )
  syncer_serial_share: float = key(
    cores.SERIAL_SHARE,
    "share of a merge's CPU time during which only one core works, which "
    "experiments.perf.cores measures",
    "0 <= x <= 1",
  )
  compile_s: float = key(
    60.0,
    "seconds that an island compiles while it waits for the model",
    "0 <= x < inf",
  )

  @property
  def is_syncer_on_island(self) -> bool:
    """Whether the syncer runs on a learner's machine."""
    return not self.syncer_gbps

  def describe_syncer_link(self, shards: int) -> tuple[float, float]:
    """The one-way latency in seconds, and the Gbit/s, of each syncer shard."""
    if self.is_syncer_on_island:
      return self.latency_s, _SYNCER_LINK_SHARE * self.wan_gbps / shards
    return self.syncer_latency_s, self.syncer_gbps


@dataclasses.dataclass(frozen=True)
class Prices(Checked):
  """Prices in US dollars; see `PRICES_SOURCE` for the defaults."""

  write_usd: float = key(
    0.005, "dollars for 1,000 writes or listings", "0 <= x < inf"
  )
  read_usd: float = key(0.0004, "dollars for 1,000 reads", "0 <= x < inf")
  egress_usd: float = key(
    0.02, "dollars for a GiB between regions, either way", "0 <= x < inf"
  )
  storage_usd: float = key(
    0.02, "dollars for a GiB that is stored for a month", "0 <= x < inf"
  )
  soft_delete_days: float = key(
    7.0, "days for which deleted objects are billed; 0: off", "0 <= x < inf"
  )
  local_islands: int = key(
    0, "islands in the bucket's region, which pay no egress", "x >= 0"
  )
