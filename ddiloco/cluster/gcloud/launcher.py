"""What `ddiloco tpu_vm` does from the user's machine: start, follow, delete.

A resume is checked on the user's machine, without writing to the run. The
request for the config's changes is left to the syncer, which makes it after it
has accepted the config and the data. The launcher could not withdraw a request
of its own: it may have exited long before a machine refuses the resume.
"""

import contextlib
import hashlib
import pathlib
import re
import secrets
import time
from collections.abc import Mapping, Sequence

from ddiloco.cluster.gcloud import deployment as deployment_lib
from ddiloco.cluster.gcloud import (
  design,
  host,
  keeper,
  placement,
  preflight,
  slices,
)
from ddiloco.cluster.gcloud.commands import Gcloud, GcloudError, default_project
from ddiloco.cluster.gcloud.deployment import (
  EVALUATOR,
  Amendment,
  Deployment,
  Ending,
  KeeperRecord,
  LaunchState,
  Machine,
  find_idle_limit,
)
from ddiloco.cluster.gcloud.slices import States
from ddiloco.config import Config, ConfigError
from ddiloco.engine import steering
from ddiloco.engine.ports import Call, drive
from ddiloco.live.run import stored_run
from ddiloco.report import folders
from ddiloco.report.formats import columns
from ddiloco.report.wording import printable
from ddiloco.store import settings as settings_lib
from ddiloco.store.interface import ExchangeError
from ddiloco.store.sealing import SealedExchange

_SILENCE_S = 3600.0  # of the keeper; longer than the start-up of its VM
_CONSOLE_POLLS = 4  # between looks at the console of a VM that is starting
_SLOW_START_POLLS = 40  # 10 minutes by default
_CONSOLE_LINES = 12
_PROGRESS_POLLS = 4  # between progress lines; a minute by default
_DELETE_S = 1800.0
LOST_CODE = (
  "the bucket has lost the launch's code, so no new slice can start. Existing "
  "machines go on. To upload it again, run `ddiloco tpu_vm delete`, and then "
  "the start command, which resumes the run."
)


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

  def __init__(self, deployment: Deployment, own: States | None = None):
    """`own` has machines that were found for the run, of whatever launch."""
    self.deployment, self._found = deployment, list(own or {})
    # Only these launches' machines are deleted. Others may come at any time.
    self._launches = {deployment.launch} | {
      slices.identify_launch(deployment.exchange, *entry)
      for entry in (own or {}).items()
    }
    self._gcloud = Gcloud(deployment.project)
    self._staging = deployment_lib.Staging(deployment.exchange)

  @classmethod
  def newest(cls, exchange: str) -> Launch | None:
    """The last launch of the run in this exchange, according to its bucket."""
    found = deployment_lib.Staging(exchange).read(
      deployment_lib.DEPLOYMENT, Deployment
    )
    if found is None:
      return None
    if not slices.is_of_run(exchange, found):
      raise CopiedRunError(
        f"--exchange={exchange}: `ddiloco tpu_vm` has started no run there. "
        f"{deployment_lib.url_of(exchange)} names another run's machines, "
        "so it must be a copy. They were left alone; their run is "
        f"{found.exchange}."
      )
    return cls(found)

  @classmethod
  def find(
    cls, exchange: str, project: str | None, seen: States | None = None
  ) -> Launch | None:
    """The launch that has machines, or else the last one that was recorded.

    A record that is lost, or names another launch, is replaced.

    Args:
      exchange: the run's URL.
      project: where to look if the bucket names none; None: gcloud's default.
      seen: machines of that project whose state the caller has just read.
    """
    stored, problem = None, None
    try:
      if recorded := cls.newest(exchange):
        stored = recorded.deployment
    except (CopiedRunError, ExchangeError) as error:
      problem = error
    where = stored.project if stored else project or default_project()
    states = dict(seen or {}) if where == project else {}
    try:
      states |= Gcloud(where).list_machines(design.name_of(exchange))
    except GcloudError as error:
      if not (stored or states):
        raise
      say(f"warning: only the zones that the run names were searched: {error}")
    if own := slices.select_own(exchange, states):
      deployment = slices.recover_deployment(exchange, where, own, stored)
      if deployment != stored:  # It is needed when the machines are gone.
        with contextlib.suppress(ExchangeError):
          deployment_lib.Staging(exchange).write(
            deployment_lib.DEPLOYMENT, deployment
          )
      return cls(deployment, own)
    if problem is not None:
      raise problem
    return cls(stored) if stored else None

  @property
  def machines(self) -> list[Machine]:
    """The deployment's machines, the head first, and any others of the run."""
    by_place: dict[tuple[str, str], Machine] = {}
    for machine in (*self.deployment.machines, *self._found):
      by_place.setdefault((machine.name, machine.zone), machine)
    return list(by_place.values())

  def _read_state(self, machine: Machine) -> str:
    """A machine's state; "" if it is absent, or somebody else's."""
    state = self._gcloud.state(machine)
    launch = slices.identify_launch(self.deployment.exchange, machine, state)
    return state.name if launch in self._launches else ""

  def has_code(self) -> bool:
    """Whether the bucket still has the code that a new machine downloads."""
    return bool(self._staging.names(self._code_key))

  @property
  def _code_key(self) -> str:
    launch, release = self.deployment.launch, self.deployment.release
    return deployment_lib.code_key(launch) if release else deployment_lib.CODE

  def record(self) -> KeeperRecord | None:
    """The keeper's record; None before the keeper has started."""
    key = deployment_lib.record_key(self.deployment.launch)
    return self._staging.read(key, KeeperRecord)

  def is_alive(self) -> bool:
    """Whether its head is running or starting, and has work left."""
    state = self._read_state(self.deployment.head)
    record = self.record()
    working = state in ("PROVISIONING", "STAGING", "RUNNING", "REPAIRING")
    return working and not (record and record.cleaned_up)

  # --- Starting ---------------------------------------------------------------

  def check(self, checkpoints: str) -> States:
    """Tries the project, zones and buckets; returns the machines' states."""
    states = {}
    deployment, buckets = self.deployment, self._name_buckets(checkpoints)
    preflight.report(preflight.check_apis(deployment), deployment.project, say)
    try:
      for machine in deployment.machines:
        states[machine] = self._gcloud.state(machine)
        if machine in buckets:
          self._check_bucket(machine, buckets[machine])
    except GcloudError as error:
      text = f"nothing was created, because {error}"
      if error.code.is_outage:
        raise GcloudError(f"{text} Try again later.") from error
      raise ConfigError(text) from error
    own = slices.select_own(deployment.exchange, states)
    for machine, state in states.items():
      if state.name and machine not in own:
        raise ConfigError(
          f"nothing was created, because {machine.name} exists in "
          f"{machine.zone}, and this run has not created it. Delete it "
          "yourself, or choose another --exchange."
        )
    return states

  def check_age_limit(self, *, is_allowed: bool) -> None:
    """Refuses a bucket that would delete the code while slices may need it."""
    exchange = self.deployment.exchange
    name = placement.bucket_of(exchange)
    settings = self._gcloud.describe_bucket(name)
    code = f"{self._staging.url}/{self._code_key}".removeprefix(f"gs://{name}/")
    if (days := settings_lib.find_age_limit(settings, code)) is not None:
      text = (
        f"a lifecycle rule of gs://{name} deletes the uploaded code after "
        f"{days} days. From then on, no slice could be replaced."
      )
      if not is_allowed:
        raise ConfigError(
          f"nothing was created, because {text} Limit the rule to other "
          "prefixes, or use another bucket. If the run will end sooner, add "
          "--allow_age_limit."
        )
      say(f"warning: {text}")
    folder = f"{exchange}/".removeprefix(f"gs://{name}/")
    for warning in settings_lib.warn_of_age_limit(settings, folder):
      say(f"warning: {warning}.")

  def check_project(
    self, config: Config, machines: Sequence[Machine], least_slices: int
  ) -> None:
    """Checks the roles, quotas and network that these new machines need."""
    deployment = self.deployment
    buckets = sorted(set(self._name_buckets(config.live.checkpoints).values()))
    found = [
      *preflight.check_roles(deployment, buckets),
      *preflight.check_quotas(deployment, machines, least_slices),
      *preflight.check_network(deployment, machines),
    ]
    preflight.report(found, deployment.project, say)

  def _name_buckets(self, checkpoints: str) -> dict[Machine, str]:
    """The bucket that each machine should be near."""
    stores = {self.deployment.head: self.deployment.exchange}
    for machine in self.deployment.slices:
      stores[machine] = checkpoints.replace("{learner}", str(machine.number))
    return {machine: url.split("/")[2] for machine, url in stores.items()}

  def _check_bucket(self, machine: Machine, bucket: str) -> None:
    region = placement.region_of(machine.zone)
    try:
      location = self._gcloud.describe_bucket(bucket).location.lower()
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

  def start(self, code: bytes, keys: Mapping[str, bytes]) -> None:
    """Uploads the code and each secret's key, and creates the syncers' VMs."""
    deployment, gcloud = self.deployment, self._gcloud
    # First, so that `delete` finds whatever is created after it.
    self._staging.write(deployment_lib.DEPLOYMENT, deployment)
    self._staging.put(self._code_key, code)
    digest = hashlib.sha256(code).hexdigest()
    try:
      for secret in deployment.secrets:
        account = deployment.service_account or gcloud.default_service_account()
        readers = [f"serviceAccount:{account}"]
        region = placement.region_of(deployment.head.zone)
        gcloud.store_secret(secret, keys[secret], readers, region)
      for machine in reversed(deployment.syncers):
        say(f"creating {machine.name}")
        script = host.startup_script(deployment, machine, 1, digest)
        gcloud.create(deployment, machine, script)
    except GcloudError:
      # The first error is the cause.
      with contextlib.suppress(GcloudError, ExchangeError):
        self.delete()
        # If another command was faster, the record must name its launch again.
        self.find(deployment.exchange, deployment.project)
      raise

  def amend(self, config: Config) -> None:
    """Makes the running keeper reopen its islands, and adopt the changes."""
    deployment = self.deployment
    # First, so that `delete` finds the added slices.
    self._staging.write(deployment_lib.DEPLOYMENT, deployment)
    values = design.list_learner_values(config, len(deployment.slices))
    amendment = Amendment(
      secrets.token_hex(8),
      deployment.slices,
      values,
      deployment.idle_s,
      deployment.config_digest,
    )
    self._gcloud.amend(deployment.head, amendment)

  # --- Watching ---------------------------------------------------------------

  def follow(self) -> tuple[LaunchState, str]:
    """Prints events and progress until the launch ends; returns how it did.

    An outage of this machine's connection does not count as the run's.
    """
    poll_s, printed, beat_s, silent_polls = self.deployment.poll_s, 0, 0.0, 0
    progress, progress_due_s = "", 0.0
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
        is_running = record.outcome is LaunchState.RUNNING
        is_due = is_running and record.unix_s >= progress_due_s
        if is_due and record.progress_line != progress:
          progress = record.progress_line
          progress_due_s = record.unix_s + _PROGRESS_POLLS * poll_s
          say(event_line(record.unix_s, progress))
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
    lines = re.findall(rf"{host.CONSOLE_MARK}(.*\S)", console)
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
    key = deployment_lib.ending_key(self.deployment.launch, role, 1)
    if (ending := self._staging.read(key, Ending)) and ending.code:
      return LaunchState.FAILED, f"{role}: {ending.reason}"
    reason = f"the VM of {role} was stopped or deleted"
    if record is None:
      reason += (
        " before it wrote anything, or the bucket has lost its record. Check "
        "that its service account may use the bucket"
      )
    return LaunchState.FAILED, reason

  def status(self) -> tuple[str, bool]:
    """A description, and whether the launch is running or has completed."""
    machines = self.machines
    states = [self._read_state(machine) for machine in machines]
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
      lines.append("")
      if not self.has_code():
        lines.append(f"warning: {LOST_CODE}")
      if self.deployment.config_digest:
        limit_s = find_idle_limit(self.deployment, record)
        lines.append(design.describe_idle_limit(limit_s))
      if record is not None and record.progress_line:
        lines.append(event_line(record.unix_s, record.progress_line))
      lines.append(f"The run is {state}.")
      healthy = record is None or record.outcome is not LaunchState.FAILED
      return "\n".join(lines), healthy
    outcome, reason = self._outcome(record)
    lines += ["", f"The launch has {outcome}: {reason}."]
    if any(states):
      lines.append("Some machines are left: run `ddiloco tpu_vm delete`.")
    return "\n".join(lines), outcome is LaunchState.COMPLETED

  def logs(self, service: str, lines: int) -> str:
    """The last lines of the logs of one service, or ("") of all."""
    prefix = deployment_lib.logs_key(self.deployment.launch)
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
    folders.refuse_foreign(folder, keeper.RESULTS)
    folder.mkdir(parents=True, exist_ok=True)
    for name in self._staging.names(f"{deployment_lib.RESULTS}/"):
      top, *rest = name.split("/")
      is_inside = top in host.FOLDERS and rest and not {"", ".."} & set(rest)
      if name not in keeper.RESULTS and not is_inside:
        continue
      if (
        value := self._staging.get(f"{deployment_lib.RESULTS}/{name}")
      ) is not None:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(value)

  # --- Deleting ---------------------------------------------------------------

  def delete(self) -> None:
    """Deletes all machines, the keys and the code, and waits for that.

    The head goes first, because its keeper would request slices again.
    """
    deployment, left = self.deployment, {}
    exchange, prefix = deployment.exchange, design.name_of(deployment.exchange)
    try:
      self._delete_all([deployment.head])
    finally:
      with contextlib.suppress(GcloudError):  # The known ones must go anyway.
        left = self._gcloud.list_machines(prefix)
      self._found += left  # The keeper may have added some meanwhile.
      self._delete_all(self.machines[1:])
    others = set()
    for machine, state in left.items():
      launch = slices.identify_launch(exchange, machine, state)
      if launch not in self._launches:
        say(f"{machine.name} is left alone: this launch has not created it")
        others.add(launch)
    if not any(others):  # All launches share the secrets.
      for secret in deployment.secrets:
        self._gcloud.delete_secret(secret)
    try:
      self._staging.delete(self._code_key)
    except ExchangeError as error:
      say(f"warning: the machines are deleted, but not their code: {error}")

  def _delete_all(self, machines: list[Machine]) -> None:
    """Repeats deletions, which Google refuses while a slice is provisioned."""
    end_s, announced = time.monotonic() + _DELETE_S, set()
    unreadable = dict.fromkeys(machines, 0)
    while True:
      problem = ""
      for machine in list(machines):
        state = ""
        try:
          state = self._read_state(machine)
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


def check_changes(exchange: SealedExchange, config: Config) -> list[str]:
  """Returns sentences about the config's values that steering overrides.

  Raises `ConfigError` if the syncer could not request the config's changes.
  """
  newest = stored_run.read_newest(exchange, config)
  first, _ = stored_run.read_start(exchange)
  if newest is None or first.genesis is None:
    return []

  def without_writing(call: Call) -> object:
    return True if call.method == "put_if_absent" else call.on(exchange)

  job = steering.resume(config, first.genesis, newest, nonce="")
  return steering.overridden(config, drive(job, without_writing))
