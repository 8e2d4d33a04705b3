"""Chooses the syncers' machine type from the plan of a run."""

from collections.abc import Sequence
from typing import NamedTuple

from ddiloco.config import Config, ConfigError
from ddiloco.planning._forecast import merging
from ddiloco.planning.assumptions import Assumptions
from ddiloco.planning.chips import Slice
from ddiloco.report.formats import GIB, size

_SYSTEM_BYTES = 6 * GIB  # for the system, Python and transfers in flight
_MEMORY_MARGIN = 1.25
# A merge may take this share of the time between two rounds. If the plan's
# merge takes longer, because of its serial part, it may be this much slower.
_MERGE_SHARE, _MERGE_SLOWDOWN = 0.25, 1.25
_QUICK_MERGE_S = 0.01  # Less than a request to a bucket, so always enough.
_LINK_MARGIN = 1.5
# The evaluator holds a training state, and the newest parameters twice.
_EVALUATOR_BYTES = 20  # per parameter
_EVALUATOR_CORES = 2
_CORE_FLOPS = 9e10  # the peak of an N2 core in f32


class Needs(NamedTuple):
  """What a machine must offer."""

  cores: float
  memory_bytes: float
  gbps: float

  def __str__(self) -> str:
    return (
      f"{self.cores:.1f} cores, {size(self.memory_bytes)} of memory and "
      f"{self.gbps:.2g} Gbit/s"
    )


class Sizes(NamedTuple):
  """The needs of one syncer shard, of the evaluator, and of both together."""

  syncer: Needs
  evaluator: Needs
  both: Needs
  evaluation_s: float = 0.0  # a lower bound, on the machine for both


def of_plan(config: Config, slices: Sequence[Slice]) -> Sizes:
  """The needs by the planner's formulas; `ConfigError` if it cannot plan."""
  from ddiloco.planning import plan  # imports JAX
  from ddiloco.planning._forecast import formulas

  model = plan.model_of(config)
  # The islands' links do not enter into the syncer's load.
  setting = plan.balance(config, slices, model, Assumptions(wan_gbps=2), {})
  setting = setting.as_configured()
  load = formulas.Run(setting).syncer_load()
  between_s = setting.exchange.between_s
  core_s = load.cores * load.shards * between_s
  cores = _count_merging_cores(core_s, between_s, load.shards) + 1
  memory = _MEMORY_MARGIN * load.memory_bytes + _SYSTEM_BYTES
  gbps = _LINK_MARGIN * max(load.in_gbps, load.out_gbps)
  syncer = Needs(cores, memory, gbps)
  if config.eval.where == "islands":  # The evaluator only collects results.
    return Sizes(syncer, evaluator=Needs(1, _SYSTEM_BYTES, 0), both=syncer)
  evaluating = _EVALUATOR_BYTES * model.parameters
  both = Needs(cores + _EVALUATOR_CORES, memory + evaluating, gbps)
  # A forward pass takes a third of a step's operations.
  flops = config.eval.sequences * model.flops_per_sample / 3
  offered = [x.cores for x in _offers().values() if _suffices(x, both)]
  return Sizes(
    syncer=syncer,
    evaluator=Needs(_EVALUATOR_CORES, evaluating + _SYSTEM_BYTES, 0),
    both=both,
    evaluation_s=flops / (_CORE_FLOPS * min(offered, default=both.cores)),
  )


def _count_merging_cores(core_s: float, between_s: float, shards: int) -> float:
  """The cores of each shard, for merges that take one core `core_s` each."""
  serial = Assumptions.syncer_serial_share
  planned_s = core_s / merging.speedup(Assumptions.syncer_cores, serial)
  # Shards take turns, so each has the time of `shards` rounds for a merge.
  slower_s = min(_MERGE_SLOWDOWN * planned_s, shards * between_s)
  allowed_s = max(_MERGE_SHARE * between_s, _QUICK_MERGE_S, planned_s, slower_s)
  return merging.count_cores(core_s / allowed_s, serial)


def _offers() -> dict[str, Needs]:
  """Compute Engine's N2 machine types, the smallest first."""
  offers = {}
  for cores in (8, 16, 32, 48, 64, 80, 96):
    for family, gib_per_core in (("standard", 4), ("highmem", 8)):
      memory = cores * gib_per_core * GIB
      offers[f"n2-{family}-{cores}"] = Needs(cores, memory, min(2 * cores, 32))
  return offers | {"n2-highmem-128": Needs(128, 864 * GIB, 32)}


def _suffices(offer: Needs, needs: Needs) -> bool:
  return (
    offer.cores >= needs.cores
    and offer.memory_bytes >= needs.memory_bytes
    and offer.gbps >= min(needs.gbps, 32)
  )


def machine_type(needs: Needs, flag: str) -> str:
  """The smallest machine type that has enough; `flag` would override it.

  A link that is too slow only slows the rounds, so it is no reason to refuse.
  """
  for name, offer in _offers().items():
    if _suffices(offer, needs):
      return name
  raise ConfigError(
    f"no N2 machine has the {needs} that the planner estimates. Raise "
    f"syncer.shards, or name a machine type with --{flag}."
  )
