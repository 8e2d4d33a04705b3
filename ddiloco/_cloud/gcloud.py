"""Every `gcloud` command that the launchers run."""

import json
import pathlib
import shlex
import shutil
import subprocess
import tempfile
from typing import Any

from ddiloco._cloud.deployment import Deployment, Machine
from ddiloco.config import ConfigError
from ddiloco.planning import chips

_TIMEOUT_S = 900.0
_QUEUED = ("compute", "tpus", "queued-resources")
_INSTANCES = ("compute", "instances")
_SCOPES = "--scopes=https://www.googleapis.com/auth/cloud-platform"
# From docs.cloud.google.com/tpu/docs/runtimes.
_RUNTIMES = {
  "v5e": "v2-alpha-tpuv5-lite",
  "v5p": "v2-alpha-tpuv5",
  "v6e": "v2-alpha-tpuv6e",
}


class GcloudError(OSError):
  """A `gcloud` command has failed."""


def require() -> None:
  """Raises `ConfigError` unless `gcloud` is installed."""
  if shutil.which("gcloud") is None:
    raise ConfigError(
      "gcloud is missing: install the Google Cloud CLI "
      "(docs.cloud.google.com/sdk) and run `gcloud init`, or see --dry_run."
    )


def default_project() -> str:
  """The project of gcloud's configuration; `ConfigError` if it has none."""
  if project := _run(["config", "get", "project"]).strip():
    return project
  raise ConfigError("--project is missing, and gcloud has no default project.")


def create_command(
  deployment: Deployment, machine: Machine, script: str
) -> list[str]:
  """The arguments that create a machine, given the file of its script."""
  shared = [
    f"--zone={machine.zone}",
    _SCOPES,
    f"--labels=ddiloco={machine.name}",
    f"--metadata-from-file=startup-script={script}",
  ]
  if deployment.service_account:
    shared.append(f"--service-account={deployment.service_account}")
  if not machine.is_slice:
    return [
      *(*_INSTANCES, "create", machine.name),
      f"--machine-type={machine.hardware}",
      "--image-family=debian-12",
      "--image-project=debian-cloud",
      f"--boot-disk-size={deployment.disk_gb}GB",
      *shared,
      *deployment.vm_flags,
    ]
  slice_ = chips.parse_slice(machine.hardware)
  runtime = deployment.runtime_version or _RUNTIMES[slice_.generation.name]
  return [
    *(*_QUEUED, "create", machine.name),
    f"--node-id={machine.name}",
    f"--accelerator-type={accelerator_type(slice_)}",
    f"--runtime-version={runtime}",
    *["--spot"] * machine.spot,
    *shared,
    *deployment.tpu_flags,
  ]


def accelerator_type(slice_: chips.Slice) -> str:
  """Google's name of a slice; `ConfigError` if that means another shape."""
  name = slice_.generation.name
  size = slice_.chips * (2 if name == "v5p" else 1)  # v5p is counted in cores.
  kind = f"{'v5litepod' if name == 'v5e' else name}-{size}"
  if (usual := chips.parse_slice(kind)) != slice_:
    # gcloud takes --topology only for TPUs up to v4.
    raise ConfigError(
      f"--islands: gcloud cannot request the shape {slice_}. Use {usual}, "
      "which has as many chips."
    )
  return kind


def delete_command(machine: Machine) -> list[str]:
  """The arguments that delete a machine. A slice's deletion is only begun."""
  zone = f"--zone={machine.zone}"
  if machine.is_slice:
    return [*_QUEUED, "delete", machine.name, zone, "--force", "--async"]
  return [*_INSTANCES, "delete", machine.name, zone]


class Gcloud:
  """One project, through `gcloud`. A failed command raises `GcloudError`."""

  def __init__(self, project: str):
    self.project = project

  def command(self, arguments: list[str]) -> list[str]:
    """The whole command with these arguments."""
    return ["gcloud", *arguments, f"--project={self.project}", "--quiet"]

  def _run(self, *arguments: str) -> str:
    return _run(self.command(list(arguments))[1:])

  def _json(self, *arguments: str) -> Any:
    text = self._run(*arguments, "--format=json")
    try:
      return json.loads(text)
    except ValueError as error:
      raise GcloudError(f"gcloud printed no JSON: {text[:200]!r}") from error

  def create(
    self, deployment: Deployment, machine: Machine, script: str
  ) -> None:
    """Creates a VM, or requests a slice, with this start-up script."""
    with tempfile.NamedTemporaryFile("w", suffix=".sh") as file:
      file.write(script)
      file.flush()
      self._run(*create_command(deployment, machine, file.name))

  def delete(self, machine: Machine) -> None:
    """Deletes a VM, or begins to delete a slice and its queued resource."""
    self._run(*delete_command(machine))

  def state(self, machine: Machine) -> tuple[str, str]:
    """A machine's state, and why it failed; both are empty if it is absent.

    A command that fails for any other reason does not count as absence.
    """
    if not machine.is_slice:
      # Unlike a listing of instances, this fails if the zone does not answer.
      try:
        zone = f"--zone={machine.zone}"
        found = self._json(*_INSTANCES, "describe", machine.name, zone)
      except GcloudError as error:
        if f"/instances/{machine.name}' was not found" in str(error):
          return "", ""
        raise
      return found["status"], ""
    for found in self._json(*_QUEUED, "list", f"--zone={machine.zone}"):
      if found["name"].rpartition("/")[2] == machine.name:
        state = found.get("state", {})
        failure = state.get("failedData", {}).get("error", {})
        return state.get("state", "CREATING"), failure.get("message", "")
    return "", ""

  def bucket_location(self, bucket: str) -> str:
    """A bucket's region or multi-region, in lower case."""
    found = self._json("storage", "buckets", "describe", f"gs://{bucket}")
    return str(found.get("location", "")).lower()

  def default_service_account(self) -> str:
    """The account that machines have unless they are given another."""
    found = self._json("compute", "project-info", "describe")
    return str(found["defaultServiceAccount"])

  def has_secret(self, name: str) -> bool:
    """Whether Secret Manager holds this secret."""
    try:
      self._json("secrets", "describe", name)
    except GcloudError as error:
      if "NOT_FOUND" in str(error):
        return False
      raise
    return True

  def store_secret(self, name: str, file: str, readers: list[str]) -> None:
    """Makes a file's bytes the newest version of a secret for these members."""
    verb = ["versions", "add"] if self.has_secret(name) else ["create"]
    data = pathlib.Path(file).absolute()
    self._run("secrets", *verb, name, f"--data-file={data}")
    for reader in readers:
      self._run(
        *("secrets", "add-iam-policy-binding", name, f"--member={reader}"),
        "--role=roles/secretmanager.secretAccessor",
      )

  def delete_secret(self, name: str) -> None:
    """Deletes a secret, if it exists."""
    if self.has_secret(name):
      self._run("secrets", "delete", name)


def _run(arguments: list[str]) -> str:
  shown = shlex.join(["gcloud", *(x for x in arguments if x[:1] != "-")])
  try:
    done = subprocess.run(
      ["gcloud", *arguments],
      stdin=subprocess.DEVNULL,
      capture_output=True,
      text=True,
      errors="replace",
      timeout=_TIMEOUT_S,
      check=False,
    )
  except subprocess.TimeoutExpired as error:
    raise GcloudError(f"`{shown}` took over {_TIMEOUT_S:.0f} s") from error
  if done.returncode:
    raise GcloudError(f"`{shown}` failed: {' '.join(done.stderr.split())}")
  return done.stdout
