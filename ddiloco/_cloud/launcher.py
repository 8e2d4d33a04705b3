"""What `ddiloco tpu_vm` does from the user's machine: start, follow, delete."""

import contextlib
import hashlib
import pathlib
import re
import secrets
import time
from collections.abc import Sequence

from ddiloco._cloud import design, head, host, placement, staging, startup
from ddiloco._cloud.deployment import (
  EVALUATOR,
  Amendment,
  Deployment,
  Ending,
  KeeperRecord,
  LaunchState,
  Machine,
  find_idle_limit,
)
from ddiloco._cloud.gcloud import Gcloud, GcloudError
from ddiloco._cloud.preflight import access, problems, quotas
from ddiloco.config import Config, ConfigError
from ddiloco.engine.ports import ExchangeError
from ddiloco.report._terminal import printable
from ddiloco.report.formats import columns

_SILENCE_S = 3600.0  # of the keeper; longer than the start-up of its VM
_CONSOLE_POLLS = 4  # between looks at the console of a VM that is starting
_SLOW_START_POLLS = 40  # 10 minutes by default
_CONSOLE_LINES = 12
_DELETE_S = 1800.0


def say(text: str) -> None:
  """Prints a line at once, even into a pipe. It may come from the bucket."""
  print(printable(text), flush=True)


def event_line(unix_s: float, text: str) -> str:
  """An event with its local time."""
  return f"{time.strftime('%m-%d %H:%M:%S', time.localtime(unix_s))}  {text}"


def _list_problems(record: KeeperRecord) -> list[str]:
  """What keeps roles from working, however long ago it began."""
  found = {f"learner-{i}": x.problem for i, x in enumerate(record.islands)}
  found[EVALUATOR] = record.evaluator_problem
  lines = [f"{role}: {problem}" for role, problem in found.items() if problem]
  return ["", *lines] if lines else []


class CopiedRunError(ConfigError):
  """The stored launch is that of another run, from which this was copied."""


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
    if found is None:
      return None
    prefix = design.name_of(exchange)
    if (
      found.exchange != exchange
      or found.secret not in ("", f"{prefix}-key")
      or any(x.name != f"{prefix}-{x.role}" for x in found.machines)
    ):
      raise CopiedRunError(
        f"--exchange={exchange}: `ddiloco tpu_vm` has started no run there. "
        f"{staging.url_of(exchange)} names another run's machines, so it must "
        f"be a copy. They were left alone; their run is {found.exchange}."
      )
    return cls(found)

  def record(self) -> KeeperRecord | None:
    """The keeper's record; None before the keeper has started."""
    key = staging.record_key(self.deployment.launch)
    return self._staging.read(key, KeeperRecord)

  def is_alive(self) -> bool:
    """Whether its head is running or starting, and has work left."""
    state = self._gcloud.state(self.deployment.head).name
    record = self.record()
    working = state in ("PROVISIONING", "STAGING", "RUNNING", "REPAIRING")
    return working and not (record and record.cleaned_up)

  # --- Starting ---------------------------------------------------------------

  def check(self, checkpoints: str) -> None:
    """Tries the project, zones and buckets, and warns about distant buckets."""
    deployment, buckets = self.deployment, self._name_buckets(checkpoints)
    problems.report(access.check_apis(deployment), deployment.project, say)
    try:
      for machine in deployment.machines:
        self._gcloud.state(machine)
        if machine in buckets:
          self._check_bucket(machine, buckets[machine])
    except GcloudError as error:
      text = f"nothing was created, because {error}"
      if error.code.is_outage:
        raise GcloudError(f"{text} Try again later.") from error
      raise ConfigError(text) from error

  def check_project(
    self, config: Config, machines: Sequence[Machine], least_slices: int
  ) -> None:
    """Checks the roles, quotas and network that these new machines need."""
    deployment = self.deployment
    buckets = sorted(set(self._name_buckets(config.live.checkpoints).values()))
    found = [
      *access.check_roles(deployment, buckets),
      *quotas.check_quotas(deployment, machines, least_slices),
      *quotas.check_network(deployment, machines),
    ]
    problems.report(found, deployment.project, say)

  def _name_buckets(self, checkpoints: str) -> dict[Machine, str]:
    """The bucket that each machine should be near."""
    stores = {self.deployment.head: self.deployment.exchange}
    for machine in self.deployment.slices:
      stores[machine] = checkpoints.replace("{learner}", str(machine.number))
    return {machine: url.split("/")[2] for machine, url in stores.items()}

  def _check_bucket(self, machine: Machine, bucket: str) -> None:
    region = placement.region_of(machine.zone)
    try:
      location = self._gcloud.bucket_location(bucket)
    except GcloudError as error:
      if error.code.is_outage:
        raise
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

  def amend(self, config: Config) -> None:
    """Makes the running keeper reopen its islands, and adopt the changes."""
    deployment = self.deployment
    # First, so that `delete` finds the added slices.
    self._staging.write(staging.DEPLOYMENT, deployment)
    values = design.list_learner_values(config, len(deployment.slices))
    amendment = Amendment(
      secrets.token_hex(8), deployment.slices, values, deployment.idle_s
    )
    self._gcloud.amend(deployment.head, amendment)

  # --- Watching ---------------------------------------------------------------

  def follow(self) -> tuple[LaunchState, str]:
    """Prints the keeper's events until the launch ends; returns how it did.

    An outage of this machine's connection does not count as the run's.
    """
    poll_s, printed, beat_s, silent_polls = self.deployment.poll_s, 0, 0.0, 0
    while silent_polls * poll_s < _SILENCE_S:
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
          beat_s, silent_polls = record.unix_s, 0
      if not alive:
        return self._outcome(record)
      if record is None and silent_polls % _CONSOLE_POLLS == 0:
        console, failure = self._read_startup()
        if failure or silent_polls == _SLOW_START_POLLS:
          say("\n".join(["The keeper has not started yet.", *console]))
        if failure:
          return LaunchState.FAILED, failure
      time.sleep(poll_s)
      silent_polls += 1
    return LaunchState.FAILED, (
      "the service that manages the slices (the keeper) has not reported for "
      "an hour"
    )

  def _read_startup(self) -> tuple[list[str], str]:
    """The end of the head's start-up script, and why that has failed, if so.

    A VM that may not use the bucket can report only on its serial console.
    """
    vm = self.deployment.head
    try:
      console = self._gcloud.read_console(vm)
    except GcloudError as error:  # It is booting, or the user may not read it.
      return [f"The serial console cannot be read: {error}"], ""
    lines = re.findall(rf"{startup.CONSOLE_MARK}(.*\S)", console)
    failure = ""
    for i, line in enumerate(lines):
      if line.startswith("The start-up script could not "):
        failure = f"{vm.role}: t{line[1:].rstrip('.')}"
        del lines[i + 1 :]
        break
    title = f"The serial console of {vm.name} shows:"
    return [title, *(f"  {x}" for x in lines[-_CONSOLE_LINES:])], failure

  def _outcome(self, record: KeeperRecord | None) -> tuple[LaunchState, str]:
    """How a launch has ended whose head is gone."""
    if record is not None and record.outcome is not LaunchState.RUNNING:
      return record.outcome, record.reason
    role = self.deployment.head.role
    key = staging.ending_key(self.deployment.launch, role, 1)
    if (ending := self._staging.read(key, Ending)) and ending.code:
      return LaunchState.FAILED, f"{role}: {ending.reason}"
    reason = f"the VM of {role} was stopped or deleted"
    if record is None:
      reason += (
        " before it wrote anything. Check that its service account may use "
        "the bucket"
      )
    return LaunchState.FAILED, reason

  def status(self) -> tuple[str, bool]:
    """A description, and whether the launch is running or has completed."""
    machines = self.deployment.machines
    states = [self._gcloud.state(machine).name for machine in machines]
    rows = [
      (x.role, x.name, x.zone, x.hardware, state or "absent")
      for x, state in zip(machines, states, strict=True)
    ]
    titles = ("role", "name", "zone", "hardware", "state")
    lines = columns(titles, rows, words=range(len(titles)))
    alive, record = self.is_alive(), self.record()
    if record is not None:
      lines += ["", *(event_line(*event[1:]) for event in record.events[-10:])]
      lines += _list_problems(record)
    elif alive:
      console, failure = self._read_startup()
      lines += ["", *console]
      if failure:
        remedy = "Run `ddiloco tpu_vm delete`."
        lines += ["", f"The launch has failed: {failure}. {remedy}"]
        return "\n".join(lines), False
    if alive:
      begun = record is not None and record.round >= 0
      state = f"at round {record.round:,}" if record and begun else "starting"
      limit_s = find_idle_limit(self.deployment, record)
      lines += ["", design.describe_idle_limit(limit_s), f"The run is {state}."]
      healthy = record is None or record.outcome is not LaunchState.FAILED
      return "\n".join(lines), healthy
    outcome, reason = self._outcome(record)
    lines += ["", f"The launch has {outcome}: {reason}."]
    if any(states):
      lines.append("Some machines are left: run `ddiloco tpu_vm delete`.")
    return "\n".join(lines), outcome is LaunchState.COMPLETED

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
    """Copies the report, evaluations, config and metrics into a folder."""
    folder.mkdir(parents=True, exist_ok=True)
    for name in self._staging.names(f"{staging.RESULTS}/"):
      top, *rest = name.split("/")
      is_inside = top in host.FOLDERS and rest and not {"", ".."} & set(rest)
      if name not in head.RESULTS and not is_inside:
        continue
      if (value := self._staging.get(f"{staging.RESULTS}/{name}")) is not None:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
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
          state = self._gcloud.state(machine).name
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
