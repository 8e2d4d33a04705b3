"""What `ddiloco tpu_vm` does from the user's machine: start, follow, delete."""

import contextlib
import hashlib
import pathlib
import time

from ddiloco._cloud import head, placement, staging, startup
from ddiloco._cloud.deployment import (
  Deployment,
  Ending,
  Machine,
  Outcome,
  Record,
)
from ddiloco._cloud.gcloud import Gcloud, GcloudError
from ddiloco.config import ConfigError
from ddiloco.engine.ports import ExchangeError
from ddiloco.report._terminal import printable
from ddiloco.report.formats import columns

_SILENCE_S = 3600.0  # of the keeper; longer than its longest task, the report
_DELETE_S = 1800.0


def say(text: str) -> None:
  """Prints a line at once, even into a pipe. It may come from the bucket."""
  print(printable(text), flush=True)


def event_line(unix_s: float, text: str) -> str:
  """An event with its local time."""
  return f"{time.strftime('%m-%d %H:%M:%S', time.localtime(unix_s))}  {text}"


class Launch:
  """One launch of a run, which may or may not have machines."""

  def __init__(self, deployment: Deployment):
    self.deployment = deployment
    self._gcloud = Gcloud(deployment.project)
    self._staging = staging.Staging(deployment.exchange)

  @classmethod
  def newest(cls, exchange: str) -> "Launch | None":
    """The last launch of the run in this exchange."""
    found = staging.Staging(exchange).read(staging.DEPLOYMENT, Deployment)
    return None if found is None else cls(found)

  def record(self) -> Record | None:
    """The keeper's record; None before the keeper has started."""
    key = staging.record_key(self.deployment.launch)
    return self._staging.read(key, Record)

  def is_alive(self) -> bool:
    """Whether its head is running or starting, and has work left."""
    state, _ = self._gcloud.state(self.deployment.head)
    record = self.record()
    working = state in ("PROVISIONING", "STAGING", "RUNNING", "REPAIRING")
    return working and not (record and record.cleaned_up)

  # --- Starting ---------------------------------------------------------------

  def check(self, checkpoints: str) -> None:
    """Tries the project, zones and buckets, and warns about distant buckets."""
    deployment = self.deployment
    stores = {deployment.head: deployment.exchange}
    for machine in deployment.slices:
      stores[machine] = checkpoints.replace("{learner}", str(machine.number))
    try:
      for machine in deployment.machines:
        self._gcloud.state(machine)
        if stores.get(machine, "").startswith("gs://"):
          self._check_bucket(machine, stores[machine].split("/")[2])
    except GcloudError as error:
      raise ConfigError(f"nothing was created, because {error}") from error

  def _check_bucket(self, machine: Machine, bucket: str) -> None:
    region = placement.region_of(machine.zone)
    try:
      location = self._gcloud.bucket_location(bucket)
    except GcloudError as error:
      raise ConfigError(
        f"the bucket gs://{bucket} cannot be used: {error} If it does not "
        f"exist, run: gcloud storage buckets create gs://{bucket} "
        f"--location={region} --soft-delete-duration=0"
      ) from error
    if location != region:
      what = "checkpoints" if machine.is_slice else "exchange"
      say(
        f"warning: {machine.role} is in {region}, but the bucket of its {what} "
        f"is in {location}. Transfers are slower, and may be billed."
      )

  def start(self, code: bytes, key_file: str | None) -> None:
    """Uploads the code and the key, and creates the syncers' VMs."""
    deployment, gcloud = self.deployment, self._gcloud
    # First, so that `delete` finds whatever is created after it.
    self._staging.write(staging.DEPLOYMENT, deployment)
    self._staging.put(staging.CODE, code)
    digest = hashlib.sha256(code).hexdigest()
    try:
      if key_file is not None:
        account = deployment.service_account or gcloud.default_service_account()
        readers = [f"serviceAccount:{account}"]
        gcloud.store_secret(deployment.secret, key_file, readers)
      for machine in reversed(deployment.syncers):
        say(f"creating {machine.name}")
        script = startup.script(deployment, machine, 1, digest)
        gcloud.create(deployment, machine, script)
    except GcloudError:
      with contextlib.suppress(GcloudError):  # The first error is the cause.
        self.delete()
      raise

  # --- Watching ---------------------------------------------------------------

  def follow(self) -> tuple[Outcome, str]:
    """Prints the keeper's events until the launch ends; returns how it did.

    An outage of this machine's connection does not count as the run's.
    """
    poll_s, printed, beat_s, silent_s = self.deployment.poll_s, 0, 0.0, 0.0
    while silent_s < _SILENCE_S:
      try:
        alive, record = self.is_alive(), self.record()
      except (GcloudError, ExchangeError) as error:
        say(f"warning: {error}")
        time.sleep(poll_s)
        continue
      if record is not None:
        for number, unix_s, text in record.events:
          if number > printed:
            say(event_line(unix_s, text))
            printed = number
        if record.unix_s != beat_s:
          beat_s, silent_s = record.unix_s, 0.0
      if not alive:
        return self._outcome(record)
      time.sleep(poll_s)
      silent_s += poll_s
    return Outcome.FAILED, (
      "the service that manages the slices (the keeper) has not reported for "
      "an hour"
    )

  def _outcome(self, record: Record | None) -> tuple[Outcome, str]:
    """How a launch has ended whose head is gone."""
    if record is not None and record.outcome is not Outcome.RUNNING:
      return record.outcome, record.reason
    role = self.deployment.head.role
    key = staging.ending_key(self.deployment.launch, role, 1)
    if (ending := self._staging.read(key, Ending)) and ending.code:
      return Outcome.FAILED, f"{role}: {ending.reason}"
    reason = f"the VM of {role} was stopped or deleted"
    if record is None:
      reason += (
        " before it wrote anything. Check that its service account may use "
        "the bucket"
      )
    return Outcome.FAILED, reason

  def status(self) -> tuple[str, bool]:
    """A description, and whether the launch is running or has completed."""
    machines = self.deployment.machines
    states = [self._gcloud.state(machine)[0] for machine in machines]
    rows = [
      (x.role, x.name, x.zone, x.hardware, state or "absent")
      for x, state in zip(machines, states, strict=True)
    ]
    titles = ("role", "name", "zone", "hardware", "state")
    lines = columns(titles, rows, words=range(len(titles)))
    alive, record = self.is_alive(), self.record()
    if record is not None:
      lines += ["", *(event_line(*event[1:]) for event in record.events[-10:])]
    if alive:
      begun = record is not None and record.round >= 0
      state = f"at round {record.round:,}" if record and begun else "starting"
      lines += ["", f"The run is {state}."]
      healthy = record is None or record.outcome is not Outcome.FAILED
      return "\n".join(lines), healthy
    outcome, reason = self._outcome(record)
    lines += ["", f"The launch has {outcome}: {reason}."]
    if any(states):
      lines.append("Some machines are left: run `ddiloco tpu_vm delete`.")
    return "\n".join(lines), outcome is Outcome.COMPLETED

  def logs(self, service: str, lines: int) -> str:
    """The last lines of the logs of one service, or ("") of all."""
    prefix = staging.logs_key(self.deployment.launch)
    names = self._staging.names(prefix)
    chosen = [x for x in names if not service or x.startswith(f"{service}.")]
    if not chosen:
      known = ", ".join(sorted({name.partition(".")[0] for name in names}))
      raise ConfigError(
        f"--role={service} has no log. There are logs of {known}."
        if known
        else "there are no logs yet: the first machine is still starting."
      )
    pieces = []
    for name in chosen:
      text = (self._staging.get(prefix + name) or b"").decode(errors="replace")
      pieces += [f"==> {name} <==", *text.splitlines()[-lines:], ""]
    return "\n".join(pieces)

  def download_results(self, folder: pathlib.Path) -> None:
    """Copies the report, the evaluations and the config into a folder."""
    folder.mkdir(parents=True, exist_ok=True)
    for name in head.RESULTS:
      if (value := self._staging.get(f"{staging.RESULTS}/{name}")) is not None:
        (folder / name).write_bytes(value)

  # --- Deleting ---------------------------------------------------------------

  def delete(self) -> None:
    """Deletes all machines, the key and the code, and waits for that.

    The head goes first, because its keeper would request slices again.
    """
    deployment = self.deployment
    try:
      self._delete_all([deployment.head])
    finally:
      self._delete_all(list(deployment.machines[1:]))
    if deployment.secret:
      self._gcloud.delete_secret(deployment.secret)
    self._staging.delete(staging.CODE)

  def _delete_all(self, machines: list[Machine]) -> None:
    """Repeats deletions, which Google refuses while a slice is provisioned."""
    end_s, announced = time.monotonic() + _DELETE_S, set()
    unreadable = dict.fromkeys(machines, 0)
    while True:
      problem = ""
      for machine in list(machines):
        state = ""
        try:
          state, _ = self._gcloud.state(machine)
          if not state:
            machines.remove(machine)
          elif state != "DELETING":
            if machine not in announced:
              say(f"deleting {machine.name}")
            announced.add(machine)
            self._gcloud.delete(machine)
        except GcloudError as error:
          problem = f" ({error})"
          unreadable[machine] = 0 if state else unreadable[machine] + 1
      if not machines:
        return
      if time.monotonic() > end_s or min(unreadable[x] for x in machines) > 2:
        names = ", ".join(machine.name for machine in machines)
        raise GcloudError(
          f"{names} could not be deleted, and may still be billed{problem}. "
          "Run `ddiloco tpu_vm delete` again."
        )
      time.sleep(self.deployment.poll_s)
