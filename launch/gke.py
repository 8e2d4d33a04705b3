r"""Submits a run to Google Kubernetes Engine, with a job for each learner.

  ddiloco gke --config=tpu:dense_2b \
    --islands='2*v5p:4x4x4,2*v6e:8x8' --exchange=gs://bucket/run --image=IMAGE \
    [--cluster=NAME --location=ZONE --project=ID] [--spot] [--dry_run]

It runs `gcluster job submit` for each learner, and once for the syncers. IMAGE
must contain this release, the config and its data. The exchange's bucket is
mounted for the workdir. --dry_run only prints the commands.

This has never run on a cluster, and has known gaps: see
docs/how-to/clusters.md.
"""

import re
import shlex
import shutil
import subprocess

from absl import flags

from ddiloco.config import ConfigError
from ddiloco.planning import chips
from ddiloco.types import Exit

from . import command, common

ISLANDS = flags.DEFINE_string(
  "islands", None, "The learners' hardware, such as 2*v5p:4x4x4,v6e-64."
)
IMAGE = flags.DEFINE_string(
  "image", None, "The container image, with its registry."
)
SYNCERS = flags.DEFINE_string(
  "syncers", "n2-standard-32", "The machine type of syncers."
)
SPOT = flags.DEFINE_boolean("spot", False, "Run the learners on spot machines.")
DRY_RUN = flags.DEFINE_boolean("dry_run", False, "Only print the commands.")
WHERE = (
  flags.DEFINE_string("cluster", None, "The cluster's name."),
  flags.DEFINE_string("location", None, "Its region or zone."),
  flags.DEFINE_string("project", None, "Its project."),
)
# Of machines with all their chips in the slice, by generation.
_MACHINES = {
  "v5e": "ct5lp-hightpu-{}t",
  "v5p": "ct5p-hightpu-{}t",
  "v6e": "ct6e-standard-{}t",
  "a100": "a2-ultragpu-{}g",
  "h100": "a3-highgpu-{}g",
  "h200": "a3-ultragpu-{}g",
}
_NAME_MAX = 28  # characters of a job's name
_AGAIN = (Exit.FAILED, Exit.STOPPED, 137, 143)  # SIGKILL and SIGTERM, too
_RESTARTS = 1000


def main() -> None:
  """Submits the jobs, or prints how."""
  command.need("config", "islands", *([] if DRY_RUN.value else ["image"]))
  jobs = commands(chips.parse_islands(ISLANDS.value))
  if DRY_RUN.value:
    print("\n\n".join(map(_shown, jobs)))
    return
  if shutil.which("gcluster") is None:
    raise ConfigError(
      "gcluster is missing: install Google's Cluster Toolkit "
      "(docs.cloud.google.com/cluster-toolkit), or see --dry_run."
    )
  for job in jobs:
    if subprocess.call(job):
      raise ConfigError(f"this command failed, see above:\n{_shown(job)}")


def commands(slices: list[chips.Slice]) -> list[list[str]]:
  """The command of the syncers' job, and of each island's."""
  url = common.EXCHANGE.value
  bucket = re.fullmatch(r"gs://([^/]+)/(.+?)/?", url)
  if bucket is None:
    raise ConfigError(
      f"--exchange={url}: name a bucket and a folder in it that are Google's, "
      "as gs://bucket/run."
    )
  run = re.sub(r"[^a-z0-9]+", "-", bucket[2].lower()).strip("-")
  config = command.config_flags()
  per_island = {
    "count": len(slices),
    "devices": tuple(slice_.chips for slice_ in slices),
    "processes": tuple(slice_.hosts for slice_ in slices),
  }
  config += [f"--config.learners.{k}={v}" for k, v in per_island.items()]
  common.CONFIG.value.learners.update(per_island)
  common.any_config()  # whose errors are told here
  config += [f"--exchange={url}", f"--workdir=/run/{bucket[2]}-workdir"]

  def job(name: str, machine: list[str], role: str, *more: str) -> list[str]:
    inside = ["python", "-m", "ddiloco", role, *config, *more]
    return [
      *("gcluster", "job", "submit"),
      *(f"--{flag.name}={flag.value}" for flag in WHERE if flag.value),
      f"--name={run[: _NAME_MAX - len(name) - 1]}-{name}",
      f"--image={IMAGE.value or 'IMAGE'}",
      f"--command={shlex.join(inside)}",
      *machine,
      f"--mount=gs://{bucket[1]}:/run:rw",
      f"--restarts={_RESTARTS}",
      f"--restart-on-exit-codes={','.join(str(int(x)) for x in _AGAIN)}",
      "--grace-period=30s",
    ]

  machines = [f"--compute-type={SYNCERS.value}", "--num-nodes=2"]
  jobs = [job("syncers", machines, "syncer", "--standby")]
  for i, slice_ in enumerate(slices):
    more = [f"--learner={i}"] + ["--process=auto"] * (slice_.hosts > 1)
    jobs.append(job(f"learner-{i}", _machine(slice_), "learner", *more))
  return jobs


def _machine(slice_: chips.Slice) -> list[str]:
  name = slice_.generation.name
  if name not in _MACHINES:
    raise ConfigError(f"--islands: Google Cloud has no {name}.")
  kind = _MACHINES[name].format(slice_.chips // slice_.hosts)
  machine = [f"--compute-type={kind}"]
  if slice_.generation.is_tpu:
    machine.append(f"--topology={'x'.join(map(str, slice_.shape))}")
  return machine + ["--gke-nap-provisioning=spot"] * SPOT.value


def _shown(job: list[str]) -> str:
  return " \\\n  ".join([" ".join(job[:3]), *map(shlex.quote, job[3:])])


if __name__ == "__main__":
  command.run(main)
