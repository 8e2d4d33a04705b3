r"""Estimates a run's speed, traffic and cost, and suggests settings.

  ddiloco plan --config=tpu:dense_2b \
    --islands='2*v5p:4x4x4,2*v6e:8x8' --wan_gbps=2 --mtbi_years=1 \
    [--output=plan.json] [--page=plan.html]

With pip install 'ddiloco[tpu]' or 'ddiloco[cuda]', it compiles what it suggests
for each kind of TPU slice or of GPUs (--islands='2*h100:8,rtx4090:1'), which
takes minutes. It adds microbatches or lowers a batch that does not fit, and
exits with 2 if nothing does. Otherwise, and with --nocompile, step times come
from formulas, and only the memory of resident arrays is checked.

The speed is an assumption, unless you give --mfu. --selftest=FILE replaces that
and other assumptions by what ddiloco selftest has measured.
"""

import contextlib
import dataclasses
import shlex

from absl import flags

from ddiloco.cluster.gcloud import commands, gke, placement
from ddiloco.config import Config, ConfigError, sources
from ddiloco.config import flags as flags_lib
from ddiloco.planning import chips, emulation
from ddiloco.planning.assumptions import Assumptions, Prices
from ddiloco.report import folders

from . import _measured, command, common
from ._islands import set_learner_keys, with_recipe_for

ISLANDS = flags.DEFINE_string(
  "islands", None, "The learners' hardware, such as 2*v5p:4x4x4,h100:8."
)
COMPILE = flags.DEFINE_boolean(
  "compile",
  None,
  "Compile the step for every kind of island. By default it is compiled where "
  "libtpu or JAX's CUDA plugin is installed, if the program supports it. With "
  "this flag, the CPU's compiler stands in for a missing libtpu.",
)
ASSUMPTIONS = command.options(Assumptions)
PRICES = command.options(Prices)
TOKENS = flags.DEFINE_integer(
  "tokens", None, "Token budget, instead of stop.tokens."
)
OUTPUT = command.Output(
  "output",
  "File for the plan, as JSON.",
  beginning=rb'\{\s*"parameters": \d+,\s*"islands": \[',
)
PAGE = command.Output(
  "page", "File for the plan with plots, as HTML.", beginning=folders.PAGE
)


def main() -> None:
  """Plans for the config of --config, or of the run in --workdir."""
  command.need("islands")
  slices = chips.parse_islands(ISLANDS.value)
  config, hardware = _read_config(slices)
  measured = _measured.apply(config)
  if _are_gpus(slices) and not flags.FLAGS["syncer_gbps"].present:
    flags.FLAGS["syncer_gbps"].value = 0.0  # as ddiloco local places it
  if TOKENS.value is not None:
    config = config.with_keys("stop", tokens=TOKENS.value)
  from ddiloco.engine import loading
  from ddiloco.planning import (
    aot,  # imports JAX
    pages,  # imports JAX
    planner,  # imports JAX
    terminal,
  )

  config = with_recipe_for(len(slices), config)
  compiling = COMPILE.value
  if compiling is None:
    has_compiler = any(map(aot.has_compiler, slices))
    compiling = has_compiler and loading.takes(config, "devices")
  if COMPILE.value:
    aot.emulate(max(slice_.devices for slice_ in slices))
  plan = planner.make_plan(
    config,
    slices,
    ASSUMPTIONS(),
    compiling=compiling,
    prices=PRICES(),
    emulating=bool(COMPILE.value),
  )
  if measured:
    plan.assumptions.append(f"measured by the self-test: {', '.join(measured)}")
  text = terminal.text(plan)
  if not plan.refusal:
    text += f"\n\nmemory with the commands below: {plan.checked}"
    assumed = _list_assumption_flags(plan.syncer_cores)
    text += f"\n\n{_commands(hardware | plan.overrides, slices, assumed)}"
  print(text)
  OUTPUT.write(dataclasses.asdict(plan))
  PAGE.write(pages.plan(plan, text))
  if plan.refusal:
    raise ConfigError(
      f"this run cannot work, even with the suggested settings: {plan.refusal}"
    )


def _read_config(slices: list[chips.Slice]) -> tuple[Config, dict[str, object]]:
  """The config, and the slices' keys if it needs them.

  Its meshes may need the slices' devices, and a total batch is divided among
  them. Otherwise the plan suggests these keys, with batches that suit them.
  """
  with contextlib.suppress(ConfigError):
    config = emulation.undo(common.any_config())
    source = sources.decode(config.sources).get("learners.batch_size")
    if source is not sources.Source.LEARNERS:
      return config, {}
  keys = placement.learner_keys(slices)
  set_learner_keys(keys)
  dotted = {f"learners.{name}": value for name, value in keys.items()}
  return common.any_config(), dotted


def _are_gpus(slices: list[chips.Slice]) -> bool:
  return not any(slice_.generation.is_tpu for slice_ in slices)


def _list_assumption_flags(syncer_cores: float) -> list[str]:
  """The flags that give another command the assumptions of this plan."""
  assumed = dataclasses.replace(ASSUMPTIONS(), syncer_cores=syncer_cores)
  return [
    f"--{name}={value}"
    for name, value in dataclasses.asdict(assumed).items()
    if flags.FLAGS[name].present or value != flags.FLAGS[name].default
  ]


def _commands(
  overrides: dict[str, object], slices: list[chips.Slice], assumed: list[str]
) -> str:
  """The commands that rehearse and start the run with the suggestions."""
  if TOKENS.value is not None:
    overrides = overrides | {"stop.tokens": TOKENS.value}
  # The suggestions for the run of a workdir need a new run.
  given = command.config_flags() or ["--config=CONFIG"]
  config = shlex.join(flags_lib.replace_overrides(given, overrides))
  run = f"{config} --exchange=gs://BUCKET/RUN"
  islands = f"--islands={shlex.quote(ISLANDS.value)}"
  lines = [
    "to rehearse the run on this machine",
    f"  ddiloco rehearse {config} {islands} {' '.join(assumed)}",
  ]
  if _are_gpus(slices):
    lines.append(
      "to start it on your own machines, run one line on each; "
      "URL is a bucket or a folder that all share"
    )
    lines += [
      f"  ddiloco local {config} --exchange=URL --workdir=DIR --learners={i}"
      for i in range(len(slices))
    ]
  if all(map(_is_tpu_vm, slices)):
    lines += [
      "to start it on Cloud TPU VMs",
      f"  ddiloco tpu_vm {run} {islands} --zones=ZONE",
    ]
  if all(slice_.generation.name in gke.MACHINES for slice_ in slices):
    lines += [
      "to start it on Google Kubernetes Engine",
      f"  ddiloco gke {run} {islands} --image=IMAGE",
    ]
  if not _are_gpus(slices):
    process = " --process=auto" * any(slice_.hosts > 1 for slice_ in slices)
    lines += [
      "or by hand: the first for each syncer shard, the other on each host",
      f"  ddiloco syncer {run} --workdir=DIR --standby",
      f"  ddiloco learner {run} --workdir=DIR --learner=I{process}",
    ]
  return "\n".join(lines)


def _is_tpu_vm(slice_: chips.Slice) -> bool:
  """Whether `ddiloco tpu_vm` can request this island."""
  try:
    commands.accelerator_type(slice_)
  except ConfigError:
    return False
  return True


if __name__ == "__main__":
  command.run(main)
