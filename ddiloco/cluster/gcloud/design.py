"""Turns the flags of `ddiloco tpu_vm` into machines, and describes them.

The syncers' machine type follows from the plan of the run. Islands that cannot
hold their arrays are refused before they are paid for.
"""

import dataclasses
import pathlib
import re
import shlex
from collections.abc import Sequence
from typing import Any, NamedTuple

from ddiloco.cluster.gcloud import commands as commands_lib
from ddiloco.cluster.gcloud import deployment as deployment_lib
from ddiloco.cluster.gcloud import placement, preflight
from ddiloco.cluster.gcloud.deployment import Deployment, Machine
from ddiloco.config import (
  Config,
  ConfigError,
  derived,
  island_mesh,
  learner_value,
)
from ddiloco.planning.assumptions import SYNCER_CORES_MAX, Assumptions
from ddiloco.planning.chips import Slice
from ddiloco.protocol.cores import count_cores, speedup
from ddiloco.report.formats import GIB, columns, gib, size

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
  from ddiloco.planning import forecast, plan

  model = plan.model_of(config)
  # The islands' links do not enter into the syncer's load.
  setting = plan.balance(config, slices, model, Assumptions(wan_gbps=2), {})
  setting = setting.as_configured()
  load = forecast.Run(setting).syncer_load()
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
  planned_s = core_s / speedup(SYNCER_CORES_MAX, serial)
  # Shards take turns, so each has the time of `shards` rounds for a merge.
  slower_s = min(_MERGE_SLOWDOWN * planned_s, shards * between_s)
  allowed_s = max(_MERGE_SHARE * between_s, _QUICK_MERGE_S, planned_s, slower_s)
  return count_cores(core_s / allowed_s, serial)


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


def choose_machine_type(needs: Needs, flag: str) -> str:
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


_UNCHECKED = "The chips' memory was not checked"


def check_islands(config: Config, slices: Sequence[Slice]) -> str:
  """Describes the memory of a config whose learners are on these slices.

  Raises:
    ConfigError: A chip has too little, or a mesh does not divide the model.
  """
  from ddiloco.engine import loading  # imports JAX
  from ddiloco.planning import memory as memory_lib

  try:
    if not loading.takes(config, "abstract"):
      return f"{_UNCHECKED}: the program does not take the argument abstract."
    program = loading.load_program(config, None, "", abstract=True)
    loading.lay_out(config, program.abstract_params())
  except ConfigError as error:  # The user's code may be only on the machines.
    return f"{_UNCHECKED}: {error}"
  lines = []
  kinds = {(x, island_mesh(config, i)): i for i, x in enumerate(slices)}
  for (hardware, _), learner in kinds.items():
    shapes = memory_lib.load_shapes(config, learner)
    assert shapes is not None
    arrays = memory_lib.count_resident(config, shapes, hardware.hosts)
    own = derived.for_learner(config, learner)
    if reason := memory_lib.explain_misfit(own, hardware, arrays):
      raise ConfigError(reason)
    lines.append(
      f"On {hardware}, resident arrays take {gib(arrays.total)} of the "
      f"{gib(hardware.generation.usable_bytes)} on a chip."
    )
  return "\n".join([*lines, "ddiloco compile also counts the temporaries."])


_NAME_LENGTH = 30  # of the part that all of a run's resources share
_LONG_EVALUATION_S = 600.0
_SUFFIX = r"spot|flex|reserved|(reserved|reservation)=[\w/-]+"  # of a zone


def name_of(exchange: str) -> str:
  """The start of the names of all of a run's resources."""
  return placement.run_name(exchange, _NAME_LENGTH)


def list_learner_values(
  config: Config, islands: int
) -> dict[str, tuple[Any, ...]]:
  """The keys of `learners` that differ by learner, with each one's value."""
  return {
    key: tuple(learner_value(values, i) for i in range(islands))
    for key, values in dataclasses.asdict(config.learners).items()
    if isinstance(values, tuple) and values and key != "mesh"
  }


def digest_config(config: Config, islands: int) -> str:
  """A digest of a config that ignores what it says of further islands."""
  values = list_learner_values(config, islands)
  return config.with_keys("learners", **values).digest


def check_zone(flag: str, zone: str) -> str:
  """Returns the zone; `ConfigError` if it has not the form of one."""
  if not re.fullmatch(r"[a-z]+-[a-z]+\d+-[a-z0-9]+", zone):
    raise ConfigError(
      f"--{flag}: {zone!r} is not a zone. Write it as us-east5-b."
    )
  return zone


def slices(
  exchange: str, islands: Sequence[Slice], zones: str, *, spot: bool
) -> tuple[Machine, ...]:
  """A machine for each island. A zone's suffix chooses its capacity."""
  machines = []
  places = placement.for_each_island("zones", zones, len(islands))
  for i, (island, place) in enumerate(zip(islands, places, strict=True)):
    if not island.generation.is_tpu:
      raise ConfigError(
        f"--islands: {island} is not a TPU slice. For GPUs, see `ddiloco gke` "
        "and the scripts for Slurm and SkyPilot."
      )
    commands_lib.accelerator_type(island)  # refuses what cannot be requested
    zone, colon, suffix = place.partition(":")
    if colon and not re.fullmatch(_SUFFIX, suffix):
      raise ConfigError(
        f"--zones: {place!r} has an unknown suffix. A zone may end in :spot, "
        ":flex, :reserved, :reserved=NAME or, for a reservation in calendar "
        "mode, :reservation=NAME."
      )
    kind, _, reservation = suffix.partition("=")
    role = f"learner-{i}"
    machines.append(
      Machine(
        role,
        f"{name_of(exchange)}-{role}",
        check_zone("zones", zone),
        str(island),
        spot=kind == "spot" if kind else spot,
        flex=kind == "flex",
        reservation=reservation,
        reserved=kind == "reserved",
      )
    )
  return tuple(machines)


def syncers(
  exchange: str,
  config: Config,
  islands: Sequence[Slice],
  zone: str,
  machine_type: str | None,
) -> tuple[tuple[Machine, ...], str]:
  """A VM for each syncer shard, and a sentence on how they were sized."""
  if machine_type:
    first = others = machine_type
    why = "--syncer_machine sets the syncer's machine type."
  else:
    try:
      sizes = of_plan(config, islands)
    except ConfigError as error:
      raise ConfigError(
        f"the syncer's machine type cannot be chosen: {error} You can name one "
        "with --syncer_machine=TYPE."
      ) from error
    first = choose_machine_type(sizes.both, "syncer_machine")
    others = choose_machine_type(sizes.syncer, "syncer_machine")
    why = f"The planner estimates {sizes.both} for syncer-0 and the evaluator."
    if sizes.evaluation_s > _LONG_EVALUATION_S:
      why += (
        f" One evaluation there takes at least {sizes.evaluation_s / 60:,.0f} "
        "minutes, and the last one is cut off after --stall_minutes. Set "
        "eval.where = 'islands', or lower eval.sequences."
      )
  machines = tuple(
    Machine(
      f"syncer-{i}",
      f"{name_of(exchange)}-syncer-{i}",
      zone,
      others if i else first,
    )
    for i in range(config.syncer.shards)
  )
  return machines, why


def text(
  deployment: Deployment,
  config: Config,
  files: Sequence[pathlib.Path],
  sized: str,
) -> str:
  """The plan that is printed before anything is created."""
  rows = [
    (
      x.role,
      x.name,
      x.zone,
      x.hardware,
      commands_lib.describe_capacity(deployment, x),
    )
    for x in deployment.machines
  ]
  titles = ("role", "name", "zone", "hardware", "billing")
  shipped = ["this ddiloco", "the resolved config"]
  shipped += sorted({file.parts[0] for file in files})
  key = f"the secret {deployment.secret}" if deployment.secret else "none"
  needs = preflight.count_needs(deployment, deployment.machines)
  amounts = [
    f"{sum(taken.values())} {quota.unit} in {quota.location}"
    for quota, taken in sorted(needs.items())
  ]
  facts = {
    "project": deployment.project,
    "quota needed": ", ".join(amounts),
    "exchange": deployment.exchange,
    "checkpoints": config.live.checkpoints,
    "code and logs": deployment_lib.url_of(deployment.exchange),
    "shipped": ", ".join(shipped),
    "Python": deployment.python,
    "run key": key,
    "W&B key": deployment.wandb_secret
    and f"the secret {deployment.wandb_secret}",
    "environment": shlex.join(map("=".join, deployment.env)) or "the default",
    "kept secret": ", ".join(name for name, _ in deployment.secret_env),
    "for all roles": shlex.join(map("=".join, deployment.shared_env)),
  }
  return "\n".join(
    [
      *columns(titles, rows, words=range(len(titles))),
      "",
      *(f"{name:<14} {value}" for name, value in facts.items() if value),
      "",
      sized,
      "All machines are deleted when the run ends or fails. A slice is deleted "
      f"if it cannot train for {deployment.stall_s / 60:g} minutes.",
      describe_idle_limit(deployment.idle_s),
    ]
  )


def list_warnings(deployment: Deployment) -> list[str]:
  """Sentences about choices of zones and capacity that are probably wrong."""
  warnings = [
    f"--tpu_flags: {name} is left out, because it applies to no island's "
    "capacity. Choose each island's capacity with a suffix in --zones."
    for name in commands_lib.list_unused_flags(deployment)
  ]
  zone = deployment.head.zone
  if standard := placement.find_standard_zone(zone):
    warnings.append(
      f"the syncer's VM has no accelerator, but {zone} is an AI zone, which "
      "Google recommends only for accelerators. If the VM cannot be created "
      f"there, name a standard zone, such as --syncer_zone={standard}."
    )
  return warnings


def describe_idle_limit(limit_s: float) -> str:
  """Says for how long a run that does not train is billed."""
  limit = f"for up to {limit_s / 3600:g} hours" if limit_s else "WITHOUT LIMIT"
  return (
    f"While no round is committed, the syncers' VMs are billed {limit} "
    "(--idle_hours)."
  )


def commands(deployment: Deployment) -> str:
  """The gcloud commands that create the machines."""
  project = commands_lib.Gcloud(deployment.project)
  return "\n\n".join(
    shlex.join(
      project.command(commands_lib.create_command(deployment, x, "SCRIPT"))
    )
    for x in deployment.machines
  )
