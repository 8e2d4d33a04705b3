"""Facts of machines and links that no config has; each field is a flag.

Fields are declared like the keys of a config (`ddiloco.config.schema.key`).
"""

import dataclasses
import math
import re

from ddiloco.config import ConfigError
from ddiloco.config.keys import evaluate
from ddiloco.config.schema import key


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
    0.05, "from an island to the exchange, one way", "0 <= x < inf"
  )
  syncer_latency_s: float = key(
    0.002, "from the syncer to the exchange, one way", "0 <= x < inf"
  )
  mfu: float = key(
    0.4, "share of published peak that model operations reach", "0 < x <= 1"
  )
  syncer_cores: float = key(
    64.0,
    "cores of the syncer, each as fast as in experiments.perf.scale",
    "1e-9 < x < inf",
  )
  mtbi_years: float = key(
    1.0,
    "between two failures of a chip, which takes its island with it",
    "1e-9 < x < inf",
  )
  restart_s: float = key(
    120.0, "from an island's return to its next step", "0 <= x < inf"
  )
