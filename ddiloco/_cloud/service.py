"""Runs a learner, a syncer or the evaluator on a host, and restarts it."""

import os
import signal
import subprocess
import sys
import threading
import time

from ddiloco._cloud import staging
from ddiloco._cloud.deployment import EVALUATOR, Ending, Record
from ddiloco._cloud.gcloud import Gcloud
from ddiloco._cloud.host import Host, tolerant
from ddiloco._cloud.shared_progress import SharedProgress
from ddiloco.config import learner_value
from ddiloco.live._restarts.policy import FINAL_CODES, Policy
from ddiloco.live.children import PARENT_VARIABLE
from ddiloco.live.log import logger
from ddiloco.report.workdir import EVALUATIONS
from ddiloco.types import Exit

_ORPHAN_POLLS = 80  # without a sign of the keeper: 20 minutes by default
_ORPHAN_LEAST_S = 60.0
_LOOK_S = 0.2


class Service:
  """Looks after one role's process until the machine is shut down."""

  def __init__(self, host: Host):
    self._host, self._deployment = host, host.deployment
    self._stopping = threading.Event()
    self._ending: Ending | None = None
    self._progress = SharedProgress(host)
    self._reported = False
    self._beat_s = 0.0  # by the keeper's clock
    self._heard_s = self._tended_s = time.monotonic()

  def run(self) -> None:
    """Returns after SIGTERM, once the role's process has stopped."""
    signal.signal(signal.SIGTERM, lambda *_: self._stopping.set())
    if self._host.service == EVALUATOR:
      self._host.restore_result(EVALUATIONS)
    self._ending = self._supervise()
    self._tend()
    while not self._stopping.is_set():
      self._pause(_LOOK_S)

  def _supervise(self) -> Ending | None:
    """Restarts the process with back-off; None if the machine shuts down."""
    live, restarts = self._host.config.live, 0
    policy = Policy(live.restart_limit, live.restart_backoff_s)
    while not self._stopping.is_set():
      code = self._run_once()
      if self._stopping.is_set():
        break
      if code == Exit.OK:
        return Ending(code, "it has finished")
      restart = policy.decide(restarts, progressed=self._progress.collect())
      if code in FINAL_CODES or restart is None:
        failures = restarts + 1 if restart is None else restart.number
        lines = self._host.log_tail().decode(errors="replace").splitlines()
        last = lines[-1][:1000] if lines else ""
        times = f" ({failures} failures in a row)" * (failures > 1)
        return Ending(code, f"it exited with code {code}{times}: {last}")
      restarts, delay_s = restart
      logger.warning("exit code %d; restarting in %g s", code, delay_s)
      self._pause(delay_s)
    return None

  def _command(self) -> list[str]:
    host = self._host
    kind, _, number = host.service.partition("-")
    start = [sys.executable, "-P", "-m", "ddiloco"]
    if kind == EVALUATOR:  # Merging comes first.
      return ["nice", *start, "evaluate", "--follow", *host.flags()]
    if kind == "syncer":
      return [*start, kind, "--standby", f"--shard={number}", *host.flags()]
    hosts = learner_value(host.config.learners.processes, int(number))
    process = ["--process=auto"] * (hosts > 1)
    return [*start, kind, f"--learner={number}", *process, *host.flags()]

  def _run_once(self) -> int:
    # With tpu named, JAX fails where it would fall back to the CPU.
    environment = {"JAX_PLATFORMS": "tpu,cpu", **os.environ}
    environment[PARENT_VARIABLE] = str(os.getpid())
    environment |= self._progress.marker.environment
    with subprocess.Popen(self._command(), env=environment) as process:
      while process.poll() is None and not self._stopping.is_set():
        self._pause(_LOOK_S)
      process.terminate()
    return process.returncode

  def _pause(self, seconds: float) -> None:
    end_s = time.monotonic() + seconds
    while time.monotonic() < end_s and not self._stopping.is_set():
      time.sleep(min(_LOOK_S, seconds))
      if time.monotonic() - self._tended_s > self._deployment.poll_s:
        self._tend()

  def _tend(self) -> None:
    """Uploads progress, the log and the ending, and looks for the keeper."""
    host = self._host
    self._progress.publish()
    host.upload_log()
    if host.service == EVALUATOR:
      host.upload_result(EVALUATIONS)
    if self._ending is not None and not self._reported:
      launch = self._deployment.launch
      key = staging.ending_key(launch, host.service, host.attempt)
      with tolerant():
        host.staging.write(key, self._ending)
        self._reported = True
    self._delete_if_orphaned()
    self._tended_s = time.monotonic()

  def _delete_if_orphaned(self) -> None:
    """Deletes this machine if no keeper is left that would do so."""
    deployment = self._deployment
    machine = {x.role: x for x in deployment.machines}.get(self._host.service)
    if machine in (None, deployment.head):
      return
    with tolerant():
      key = staging.record_key(deployment.launch)
      record = self._host.staging.read(key, Record)
      if record is not None and record.unix_s != self._beat_s:
        self._beat_s, self._heard_s = record.unix_s, time.monotonic()
    limit_s = max(_ORPHAN_POLLS * deployment.poll_s, _ORPHAN_LEAST_S)
    if machine is not None and time.monotonic() - self._heard_s > limit_s:
      logger.error(
        "the service that manages the slices (the keeper) has stopped "
        "reporting, so this machine deletes itself"
      )
      self._host.upload_log()
      with tolerant():
        Gcloud(deployment.project).delete(machine)
