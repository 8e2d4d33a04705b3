r"""Trains on Cloud TPU VMs: creates the machines, and deletes them at the end.

  ddiloco tpu_vm --config=tpu:first_run --islands='2*v6e:2x2' \
    --zones=us-east5-b --exchange=gs://bucket/run [--spot] [--dry_run]
  ddiloco tpu_vm status --exchange=gs://bucket/run
  ddiloco tpu_vm logs --exchange=gs://bucket/run [--role=learner-0]
  ddiloco tpu_vm delete --exchange=gs://bucket/run

It says what the run will train, and refuses a new one that cannot reach its
data, would read it over 100 times, or would end its schedule in the first
tenth. Then it lists the machines, creates them with gcloud, and prints the
run's events.

The run continues if this command exits. Run the same command again to follow
the run and retry its abandoned islands, or to resume it on new machines. Append
islands to add them. With --workdir, the report is downloaded at the end.
`delete` removes the machines and keeps the run's data.

This has never run on Google Cloud: see docs/how-to/tpu-vms.md.
"""

import contextlib
import dataclasses
import math
import os
import pathlib
import re
import secrets
import shlex
import sys
import time

import msgspec
from absl import flags

import ddiloco
from ddiloco import config as config_lib
from ddiloco.cluster.gcloud import bundle, commands, design, launcher, placement
from ddiloco.cluster.gcloud import deployment as deployment_lib
from ddiloco.cluster.gcloud.deployment import Deployment, LaunchState, Machine
from ddiloco.cluster.gcloud.launcher import (
  LOST_CODE,
  CopiedRunError,
  Launch,
  say,
)
from ddiloco.config import Config, ConfigError, steerable, values
from ddiloco.config import text as text_lib
from ddiloco.config.types import Exit
from ddiloco.live.run import stored_run
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.planning import chips
from ddiloco.report import folders
from ddiloco.report.wording import printable
from ddiloco.report.workdir import JOURNAL

from . import _preview, command, common
from ._islands import set_learner_keys

_ISLANDS = flags.DEFINE_string(
  "islands", "", "The learners' TPU slices, such as 2*v5p:4x4x4,v6e-64."
)
_ZONES = flags.DEFINE_string(
  "zones",
  "",
  "One zone for all slices, or one for each, separated by commas. Add :spot, "
  "as in us-east5-b:spot, for a spot slice, :flex for Flex-start, :reserved or "
  ":reserved=NAME for a reservation, or :reservation=NAME for one in calendar "
  "mode.",
)
_SPOT = flags.DEFINE_boolean(
  "spot", False, "Request spot slices in all zones that have no suffix."
)
_PROJECT = flags.DEFINE_string(
  "project", None, "The Google Cloud project; default: gcloud's."
)
_SERVICE_ACCOUNT = flags.DEFINE_string(
  "service_account",
  "",
  "Email address of the machines' service account; default: Compute Engine's.",
)
_SYNCER_MACHINE = flags.DEFINE_string(
  "syncer_machine",
  None,
  "The syncer's machine type; default: the smallest N2 type that meets the "
  "planner's estimate.",
)
_SYNCER_ZONE = flags.DEFINE_string(
  "syncer_zone", None, "The syncer's zone; default: the first slice's."
)
_DISK_GB = flags.DEFINE_integer(
  "disk_gb", 200, "Size of the syncer's disk in GB.", lower_bound=20
)
_RUNTIME_VERSION = flags.DEFINE_string(
  "runtime_version",
  "",
  "The TPU software version; default: the one for each slice's generation.",
)
_TPU_FLAGS = flags.DEFINE_string(
  "tpu_flags",
  "",
  "More flags for gcloud when it requests a slice, such as "
  "--autocheckpoint-enabled for a checkpoint before maintenance.",
)
_VM_FLAGS = flags.DEFINE_string(
  "vm_flags", "", "More flags for gcloud when it creates a syncer's VM."
)
_INTERNAL_IPS = flags.DEFINE_boolean(
  "internal_ips",
  False,
  "Give the machines no external addresses. Their regions need Cloud NAT.",
)
_ALLOW_AGE_LIMIT = flags.DEFINE_boolean(
  "allow_age_limit",
  False,
  "Start although a lifecycle rule of the bucket deletes the uploaded code.",
)
_SELFTEST = flags.DEFINE_boolean(
  "selftest",
  False,
  "Run ddiloco selftest on each new slice, and replace a slice that fails it.",
)
_ENV = flags.DEFINE_multi_string(
  "env",
  [],
  "An environment variable of the learners, as NAME=VALUE, or of those on one "
  "generation of chips, as v6e:NAME=VALUE. A value that may be a token "
  "travels through Secret Manager.",
)
_INCLUDE = flags.DEFINE_list(
  "include",
  [],
  "More files and folders of the current directory to copy to the machines.",
)
_REQUIREMENTS = flags.DEFINE_string(
  "requirements", None, "A requirements file with more packages to install."
)
_STALL_MINUTES = flags.DEFINE_float(
  "stall_minutes",
  60.0,
  "Minutes without a step after which a slice is replaced, and of training "
  "without a commit after which the run fails.",
  lower_bound=1,
)
_IDLE_HOURS = flags.DEFINE_float(
  "idle_hours",
  24.0,
  "Hours without a commit, for any reason, after which the run fails and its "
  "machines are deleted; 0: no limit. It can be changed while the run goes on.",
  lower_bound=0,
)
_POLL_S = flags.DEFINE_float(
  "poll_s", 15.0, "Seconds between checks of the machines.", lower_bound=0.05
)
_WAIT = flags.DEFINE_boolean("wait", True, "Follow the run until it ends.")
_DRY_RUN = flags.DEFINE_boolean(
  "dry_run", False, "Only check and print the run, its machines and commands."
)
_ROLE = flags.DEFINE_string(
  "role",
  "",
  "For logs: learner-N, syncer-N, evaluator, or keeper (the service that "
  "manages the slices); default: all.",
)
_LINES = flags.DEFINE_integer(
  "lines", 20, "For logs: lines from the end of each log.", lower_bound=1
)
_SUBCOMMANDS = ("start", "status", "logs", "delete")
# What sets each field of a `Deployment`, unless that is the flag of its name.
_SOURCES = {
  "config_digest": "the config or --islands",
  "syncers": "--syncer_machine or --syncer_zone",
  "slices": "--islands, --zones or --spot",
  "python": "the Python version",
  "secret": "--run_key_file",
  "secret_env": "--env",
  "stall_s": "--stall_minutes",
  "idle_s": "--idle_hours",
}
_OF_THE_FIRST_COMMAND = (
  "launch",
  "packages_before",
  "first_islands",
  "release",
  # These come from the shell, and another shell may follow the run.
  "wandb_secret",
  "shared_env",
)


def _main(subcommand: str) -> int:
  command.need("exchange")
  exchange = common.EXCHANGE.value.rstrip("/")
  placement.bucket_of(exchange)
  if subcommand == "start":
    return _start(exchange)
  launch = Launch.newest(exchange) if subcommand == "logs" else None
  if launch is None:
    commands.require()
    launch = Launch.find(exchange, _PROJECT.value)
  if launch is None:
    raise ConfigError(
      f"--exchange={exchange}: `ddiloco tpu_vm` has started no run there. "
      "The bucket has no record of one, and the project has none of its "
      "machines. If they may be in another project, name that with --project."
    )
  if subcommand == "logs":
    say(launch.logs(_ROLE.value, _LINES.value))
  elif subcommand == "status" or _DRY_RUN.value:
    text, healthy = launch.status()
    say(text)
    return Exit.OK if healthy else Exit.FAILED
  else:
    launch.delete()
    _say_what_is_left(exchange)
  return Exit.OK


def _start(exchange: str) -> int:
  command.need("config", "islands", "zones")
  common.run_key()  # A bad key is refused before anything else happens.
  _check_workdir()
  if not _DRY_RUN.value:
    commands.require()
  islands = chips.parse_islands(_ISLANDS.value)
  slices = design.slices(exchange, islands, _ZONES.value, spot=_SPOT.value)
  config = _config(exchange, islands, [machine.zone for machine in slices])
  files = bundle.user_files(config, _INCLUDE.value, common.RUN_KEY_FILE.value)
  packages = _more_requirements()
  variables = placement.parse_env(_ENV.value)
  env = placement.collect_environment(
    config, variables, exchange.rpartition("/")[2]
  )
  zone = design.check_zone("syncer_zone", _SYNCER_ZONE.value or slices[0].zone)
  # Only the machines need W&B's client.
  planned = config.with_keys("live", metrics="")
  memory = design.check_islands(planned, islands)
  syncers, sized = design.syncers(
    exchange, planned, islands, zone, _SYNCER_MACHINE.value
  )
  deployment = _describe(exchange, config, syncers, slices, env)
  preview = _preview.make(config, islands, is_dry=_DRY_RUN.value)
  say("\n".join([*preview.lines, ""]))
  say(f"{design.text(deployment, config, files, sized)}\n{memory}\n")
  for warning in design.list_warnings(deployment):
    say(f"warning: {warning}")
  if _DRY_RUN.value:
    _preview.refuse_mistakes(preview, is_dry=True)
    for reason in _list_refusals(config, env, packages):
      say(f"warning: a real start would be refused, because {reason}")
    common.print_recipe(config)
    say(design.commands(deployment))
    return Exit.OK
  _claim_workdir(exchange)
  launch = Launch(deployment)
  seen = launch.check(config.live.checkpoints)
  try:
    earlier = Launch.find(exchange, deployment.project, seen)
  except CopiedRunError:  # The copy gets machines of its own.
    earlier = None
  if earlier is not None and earlier.is_alive():
    return _follow(_attach(earlier, deployment, islands))
  if earlier is not None:
    earlier.delete()
  config, over = _as_resumed(exchange, config)
  if over:
    say(over)
    _download(launch)
    return Exit.OK
  if reasons := _list_refusals(config, env, packages):
    raise ConfigError(f"nothing was created, because {' Also, '.join(reasons)}")
  _preview.refuse_mistakes(preview, is_dry=False)
  if (config.inner, config.stop) != (planned.inner, planned.stop):
    lines = _preview.make(config, islands, is_dry=False).lines
    say("\n".join(["The run continues with its stored settings:", *lines]))
  launch.check_age_limit(is_allowed=_ALLOW_AGE_LIMIT.value)
  launch.check_project(config, deployment.machines, config.quorum)
  code = bundle.pack(deployment, config, files, packages)
  launch.start(code, _list_keys(deployment, env))
  return _follow(launch)


def _list_keys(
  deployment: Deployment, env: placement.Environment
) -> dict[str, bytes]:
  """What goes into Secret Manager, by its names there."""
  keys = env.encode_secrets(design.name_of(deployment.exchange))
  keys[deployment.wandb_secret] = env.wandb_key.encode()
  if (key_file := common.RUN_KEY_FILE.value) is not None:
    keys[deployment.secret] = pathlib.Path(key_file).read_bytes()
  return keys


def _list_refusals(
  config: Config, env: placement.Environment, packages: str
) -> list[str]:
  """What new machines would lack. Following a run needs none of it."""
  reasons = [env.explain_bad_key(), env.explain_lost_metrics()]
  if reason := bundle.explain_missing_library(config, packages):
    if packages:  # That file may bring the library without naming it.
      say(f"warning: {reason}")
    else:
      reasons.append(reason)
  return [reason for reason in reasons if reason]


def _describe(
  exchange: str,
  config: Config,
  syncers: tuple[Machine, ...],
  slices: tuple[Machine, ...],
  env: placement.Environment,
) -> Deployment:
  """The launch that the flags ask for."""
  has_key, now = common.RUN_KEY_FILE.value is not None, time.gmtime()
  if not math.isfinite(idle_s := 3600 * _IDLE_HOURS.value):
    raise ConfigError(
      f"--idle_hours={_IDLE_HOURS.value}: give a number, or 0 for no limit."
    )
  prefix = design.name_of(exchange)
  return Deployment(
    launch=f"{time.strftime('%Y%m%d-%H%M%S', now)}-{secrets.token_hex(2)}",
    project=_PROJECT.value
    or ("PROJECT" if _DRY_RUN.value else commands.default_project()),
    exchange=exchange,
    config_digest=design.digest_config(config, len(slices)),
    syncers=syncers,
    slices=slices,
    python=f"{sys.version_info.major}.{sys.version_info.minor}",
    secret=f"{prefix}-key" if has_key else "",
    service_account=_SERVICE_ACCOUNT.value,
    runtime_version=_RUNTIME_VERSION.value,
    disk_gb=_DISK_GB.value,
    tpu_flags=placement.words("tpu_flags", _TPU_FLAGS.value),
    vm_flags=placement.words("vm_flags", _VM_FLAGS.value),
    poll_s=_POLL_S.value,
    stall_s=60 * _STALL_MINUTES.value,
    internal_ips=_INTERNAL_IPS.value,
    selftest=_SELFTEST.value,
    packages_before=time.strftime("%Y-%m-%dT%H:%M:%SZ", now),
    first_islands=len(slices),
    idle_s=idle_s,
    env=env.learners,
    release=ddiloco.__version__,
    wandb_secret=f"{prefix}-wandb" if env.needs_wandb_key else "",
    shared_env=env.shared,
    secret_env=env.name_secrets(prefix),
  )


def _attach(
  launch: Launch, asked: Deployment, islands: list[chips.Slice]
) -> Launch:
  """Reopens a running launch's islands, adds new ones, and sets its limit."""
  running, zones = launch.deployment, [x.zone for x in asked.slices]
  known, first = len(running.slices), running.first_islands
  _check_amendable(launch, asked.slices[known:])
  if not _IDLE_HOURS.present:
    asked = msgspec.structs.replace(asked, idle_s=running.idle_s)
  else:
    running = msgspec.structs.replace(running, idle_s=asked.idle_s)
    launch = Launch(running)
  if len(islands) < known:
    _check_same(running, asked)
  # Added islands join as learners beyond learners.count.
  config = _config(asked.exchange, islands, zones, first)
  resized = len(islands) > first and not _SYNCER_MACHINE.value
  comparable = msgspec.structs.replace(
    asked,
    config_digest=design.digest_config(config, known),
    slices=asked.slices[:known],
    syncers=running.syncers if resized else asked.syncers,
  )
  added = asked.slices[known:]
  for machine in added:
    config_lib.check_learner(config, machine.number)
  _check_same(running, comparable)
  say("This run already has machines. They keep their code and their secrets.")
  say(design.describe_idle_limit(running.idle_s))
  if added:
    launch = Launch(
      msgspec.structs.replace(
        running,
        config_digest=design.digest_config(config, len(islands)),
        slices=asked.slices,
      )
    )
    launch.check_project(config, added, least_slices=0)
    roles = ", ".join(machine.role for machine in added)
    say(f"adding {roles}; the syncers keep their machine types")
  record = launch.record()
  has_problems = record and any(x.problem for x in record.islands)
  if len(islands) > first or has_problems or _IDLE_HOURS.present:
    launch.amend(config)
  return launch


def _check_amendable(launch: Launch, added: tuple[Machine, ...]) -> None:
  """Refuses to ask of a running launch what it could not do."""
  running = launch.deployment
  remedy = (
    "To resume the run on new machines, first run `ddiloco tpu_vm delete`."
  )
  if not running.config_digest:
    raise ConfigError(
      "this run already has machines, which go on. The bucket has lost their "
      f"settings, so they cannot be compared with this command's. {remedy}"
    )
  if running.release != ddiloco.__version__:
    raise ConfigError(
      "this run already has machines, which go on. They have another release "
      f"of ddiloco. Use `ddiloco tpu_vm status` to watch them. {remedy}"
    )
  if not launch.has_code():
    if added:
      raise ConfigError(LOST_CODE)
    say(f"warning: {LOST_CODE}")


def _config(
  exchange: str, islands: list[chips.Slice], zones: list[str], count: int = 0
) -> Config:
  """The config, with the keys that the hardware decides."""
  keys = placement.learner_keys(islands)
  set_learner_keys(keys | {"count": count or len(islands)})
  config = common.any_config()
  if config.quorum > len(islands):
    raise ConfigError(
      f"a round needs {config.quorum} learners, but --islands names only "
      f"{len(islands)}. Lower sync.quorum_min, or add islands."
    )
  where = placement.checkpoints(config.live.checkpoints, exchange, zones)
  if not where.startswith("gs://"):
    raise ConfigError(
      f"live.checkpoints = {where!r} is not a gs:// URL, and a checkpoint on a "
      "local disk is lost with its slice. Name a folder such as "
      "gs://bucket/checkpoints, or leave the key empty."
    )
  return config.with_keys("live", checkpoints=where)


def _check_workdir() -> None:
  """Refuses a workdir in which the results would replace another run's."""
  if not common.WORKDIR.value:
    return
  path = pathlib.Path(common.WORKDIR.value)
  if path.is_file() or any((path / x).exists() for x in (JOURNAL, "exchange")):
    raise ConfigError(
      f"--workdir={path} is a file, or holds a local run whose results would "
      "be overwritten. Name a new folder."
    )
  folders.refuse_foreign(path)


def _claim_workdir(url: str) -> None:
  """Refuses a workdir that has the results of another launch's run."""
  if common.WORKDIR.value:
    with contextlib.closing(common.open_exchange_at(url)) as exchange:
      workdir_lib.claim(pathlib.Path(common.WORKDIR.value), exchange)


def _more_requirements() -> str:
  if _REQUIREMENTS.value is None:
    return ""
  try:
    content = pathlib.Path(_REQUIREMENTS.value).read_bytes()
    text = text_lib.decode(content, _REQUIREMENTS.value)
  except (OSError, ValueError) as error:
    raise ConfigError(f"--requirements cannot be read: {error}") from error
  if values.has_secret(re.sub(r"[^\s/]*\$\{\w+\}@", "", text)):
    raise ConfigError(
      "--requirements has a URL with a password or token, which would be "
      "stored in the bucket. Write ${TOKEN} in its place, and add "
      "--env=TOKEN=VALUE."
    )
  return text


def _check_same(running: Deployment, asked: Deployment) -> None:
  """Refuses flags that a running launch would silently ignore."""
  for name in asked.__struct_fields__:
    differs = getattr(running, name) != getattr(asked, name)
    if differs and name not in _OF_THE_FIRST_COMMAND:
      source = _SOURCES.get(name, f"--{name}")
      raise ConfigError(
        f"this run's machines were started with other settings: {source} "
        "differs. To change the settings, run `ddiloco tpu_vm delete "
        f"--exchange={asked.exchange}`. Then run this command again to resume."
      )


def _as_resumed(url: str, config: Config) -> tuple[Config, str]:
  """The config that continues the exchange's run, and whether that is over."""
  with contextlib.closing(common.open_exchange_at(url)) as exchange:
    if not stored_run.has_run(exchange):
      common.print_recipe(config)
      return config, ""
    _, began_with = stored_run.read_start(exchange)
    run = common._read_stored_run(exchange)  # noqa: SLF001
    resumed = common._given_config(run)  # noqa: SLF001
    # This command has pinned the weights and placed the checkpoints.
    config = dataclasses.replace(resumed, init=config.init, live=config.live)
    config_lib.check_resumable(began_with, config)
    if not (over := stored_run.if_over(exchange, config)):
      for sentence in launcher.check_changes(exchange, config):
        say(sentence)
    else:
      stored = stored_run.launched_config(exchange)
      # Of the keys that a resume may change, the exchange records only these.
      asked = steerable.with_values(stored, steerable.values_of(config))
      common.refuse_unused_changes(stored, asked)
    return config, over


def _follow(launch: Launch) -> int:
  exchange = launch.deployment.exchange
  flag = shlex.quote(f"--exchange={exchange}")
  say(
    "The run continues without this command, and is billed until it ends. To "
    f"stop it: ddiloco tpu_vm delete {flag}"
  )
  if not _WAIT.value:
    return Exit.OK
  outcome, reason = launch.follow()
  # If another command has started the run again, the machines are its own.
  newest = Launch.find(exchange, launch.deployment.project)
  if (
    newest is not None and newest.deployment.launch != launch.deployment.launch
  ):
    say("The run was launched again by another command.")
    return Exit.SUPERSEDED
  (newest or launch).delete()  # Another command may have added islands.
  _download(launch)
  _say_what_is_left(exchange)
  if outcome is LaunchState.COMPLETED:
    return Exit.OK
  print(
    f"the run cannot go on: {printable(reason)}. "
    f"See `ddiloco tpu_vm logs {flag}`.",
    file=sys.stderr,
  )
  return Exit.FAILED


def _download(launch: Launch) -> None:
  if common.WORKDIR.value:
    launch.download_results(pathlib.Path(common.WORKDIR.value))
    say(f"The results are in {os.path.abspath(common.WORKDIR.value)}.")


def _say_what_is_left(exchange: str) -> None:
  say(
    f"No machine is left. The run ({exchange}), its checkpoints, and its logs "
    f"and results ({deployment_lib.url_of(exchange)}) remain in storage."
  )


def _take_subcommand() -> str:
  """Removes the subcommand from the arguments, and returns it."""
  for i, word in enumerate(sys.argv[1:], 1):
    before = sys.argv[i - 1].lstrip("-")
    is_value = before in flags.FLAGS and not flags.FLAGS[before].boolean
    if word in _SUBCOMMANDS and not is_value:
      return sys.argv.pop(i)
  return "start"


if __name__ == "__main__":
  _SUBCOMMAND = _take_subcommand()
  command.run(lambda: _main(_SUBCOMMAND))
