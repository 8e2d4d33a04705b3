"""Keeps a run's slices, and decides when the run has ended.

The keeper runs on the first syncer's VM, so it does not depend on the user's
machine. It requests slices only once the run exists. It waits for capacity up
to the idle limit, and does not let slices be billed for long without training.
Its service saves the results and deletes the VMs at the end.

The keeper requests the slices as queued resources, and checks them every 15 s.
A zone that does not respond delays no other. The list below gives its reactions
to all failures. The stall time is `--stall_minutes`, and an abandoned island
gets no slice until the start command is repeated.

- A process fails or is killed. It is restarted up to `live.restart_limit` times
  without progress. If the evaluator is given up, the keeper reports that, and
  training goes on.
- An active slice is preempted. It is deleted and requested again, without
  limit.
- A request fails for lack of quota or capacity, or for an unknown reason.
  Google's reason is shown. The request is repeated after a delay that doubles
  from 1 to 10 minutes. The syncers' VMs are billed meanwhile.
- Google rejects a request with the status `INVALID_ARGUMENT`, `NOT_FOUND`,
  `PERMISSION_DENIED`, `OUT_OF_RANGE` or `UNIMPLEMENTED`, or gcloud refuses its
  flags. The island is abandoned after five rejections in a row, unless it has
  trained since you started or resumed the run.
- A learner runs out of restarts, cannot be installed, fails the self-test, or
  takes no step for the stall time. Its slice is replaced, after a delay that
  grows from 1 minute to 2 hours. The island is abandoned after three failures
  without a merge between them, or six if it has trained.
- A learner exits with code 2, 3 or 5. Its slice is deleted, and the island is
  abandoned.
- A learner is excluded. Its slice is deleted after 10 minutes, and requested
  again once you readmit it.
- Too few slices for a quorum wait for the stall time. They are deleted, and
  requested again when another island gets its slice.
- A quorum trains, but no round is committed. The syncers are restarted after a
  third of the stall time. After all of it, the run fails.
- No round is committed for `--idle_hours` (24; 0 means no limit), whatever the
  cause. The run fails, and all machines are deleted. Repeat the start command
  to resume it. If a quorum has slices by then, it gets the stall time in
  addition. If Google does not respond, the VM stays for up to 12 more hours to
  delete the slices. The start command and `status` show the limit.
- A syncer runs out of restarts or exits with one of those codes, or fewer
  islands than the quorum are left. The run fails. All machines are deleted, and
  the command exits with 1.
- The bucket is unreachable. Slices delete themselves after 20 minutes, and are
  requested again when it responds. After 12 hours, the run fails.
- The keeper or its VM is lost. Each machine deletes itself after 20 minutes.
  Run the start command again.
- A VM cannot start, or may not delete itself. It powers off, after which only
  its disk is billed. The start command and `status` show the reason from its
  serial console, for the 15 minutes that a failed start-up waits.
- The run ends. If the islands evaluate, slices are kept and replaced until one
  has measured the final loss. Learners get 10 minutes for their last
  checkpoint, and the slices are deleted. The VM waits up to the stall time for
  the last evaluation, and then deletes itself.

The keeper never waits for gcloud. Each island is a generator whose calls run on
threads, so the same code runs in the simulated month. Unknown errors of a
request count as passing, since Google also reports a lack of addresses as an
internal error.

A repeated start command reaches the keeper through its VM's metadata, because
whoever can write to the bucket must not be able to order slices.
"""

import contextlib
import dataclasses
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import msgspec

from ddiloco.cluster.gcloud import deployment as deployment_lib
from ddiloco.cluster.gcloud.commands import Gcloud
from ddiloco.cluster.gcloud.deployment import (
  ACTIVE,
  EVALUATOR,
  OUTAGE_MAX_S,
  Amendment,
  Deployment,
  IslandRecord,
  KeeperRecord,
  LaunchState,
  Ledger,
  Progress,
  find_idle_limit,
)
from ddiloco.cluster.gcloud.host import Host, tolerant
from ddiloco.cluster.gcloud.slices import Background, SliceKeeper, Submit, Task
from ddiloco.config import Config, ConfigError, migrate, resolver
from ddiloco.config.types import Exit
from ddiloco.engine import steering
from ddiloco.engine.ports import run_calls
from ddiloco.engine.records import read_record
from ddiloco.live.run import exchanges
from ddiloco.live.run import progress as progress_lib
from ddiloco.live.run.monitor import Monitor
from ddiloco.protocol import keys, numbering
from ddiloco.protocol.guard import conduct
from ddiloco.protocol.messages import Commit, Genesis
from ddiloco.report import folders
from ddiloco.report.progress import Formatter
from ddiloco.report.workdir import EVALUATIONS, RESOLVED
from ddiloco.store.interface import Exchange, ExchangeError

_THREADS_MAX = 256  # Each island has one call under way.
_AMENDMENT_POLLS = 4
# Shares of the stall time. An island counts as training for longer than it
# takes to restart the syncers, because its learner may be waiting for them.
_RESTART_SHARE, _TRAINING_SHARE = 1 / 3, 1 / 2
_IDLE_REMINDER_S = 6 * 3600.0


class Keeper:
  """Compares the slices with what the run needs, once for each `look`."""

  def __init__(
    self,
    deployment: Deployment,
    code_digest: str,
    quorum: int,
    record: KeeperRecord | None = None,
    clock: Callable[[], float] = time.time,
    submit: Submit | None = None,
  ):
    """Continues from `record` after a restart. `submit` runs gcloud's calls."""
    self._deployment, self._code_digest = deployment, code_digest
    self._quorum, self._now = quorum, clock
    self.record = record or KeeperRecord([], committed_s=clock())
    self.ledger = Ledger(deployment, self.record, clock)
    self._background = Background(
      submit or ThreadPoolExecutor(_THREADS_MAX).submit
    )
    self._looked_s, self._next_amendment_s = clock(), 0.0
    self._slices: list[SliceKeeper] = []
    self._add_slices()

  def look(self, progress: Progress) -> bool:
    """Does what is due. Returns True once the run and all slices are gone.

    It never waits for gcloud, and no failure of the bucket keeps it from
    deleting a slice.
    """
    record = self.record
    if progress.round <= record.round:  # An old commit says nothing of today.
      progress = progress._replace(merged=frozenset())
    self.ledger.progress = progress
    if record.outcome is LaunchState.RUNNING:
      self._background.repeat("amendment", self._read_amendment)
      for slice_ in self._slices:
        slice_.follow_run()
      self._judge_run(progress)
    for slice_ in self._slices:
      if not slice_.is_done:
        self._background.repeat(slice_.machine.role, slice_.tend)
    return all(slice_.is_done for slice_ in self._slices)

  def check_evaluator(self) -> bool:
    """Reports an evaluator that has failed; returns whether it has ended."""
    ending = self.ledger.read_ending(EVALUATOR)
    if ending and ending.code != Exit.OK and not self.record.evaluator_problem:
      problem = f"{ending.reason.rstrip('.')}. Training goes on without it."
      self.record.evaluator_problem = problem
      self.ledger.note(f"{EVALUATOR}: {problem}")
    return ending is not None

  def _add_slices(self) -> None:
    islands, amendment = self.record.islands, self.record.amendment
    machines = amendment.slices if amendment else self._deployment.slices
    islands += [IslandRecord() for _ in machines[len(islands) :]]
    self._slices += [
      SliceKeeper(self.ledger, machines[i], islands[i], self._code_digest)
      for i in range(len(self._slices), len(machines))
    ]

  def _read_amendment(self) -> Task:
    """Reopens and adds islands if the start command was repeated."""
    deployment = self._deployment
    if self._now() < self._next_amendment_s:
      return
    self._next_amendment_s = self._now() + _AMENDMENT_POLLS * deployment.poll_s
    gcloud = Gcloud(deployment.project)
    try:
      found: Amendment | None = yield lambda: gcloud.amendment(deployment.head)
    except OSError as error:
      self.ledger.remind(f"{deployment.head.role}: {error}")
      return
    if found is None or found == self.record.amendment:
      return
    for slice_ in self._slices:
      if slice_.island.problem and not slice_.island.excluded_s:
        slice_.reopen("the start command was repeated, so it is tried again")
    self.record.amendment = found
    self._add_slices()

  def _end(self, outcome: LaunchState, reason: str) -> None:
    record = self.record
    if record.outcome is LaunchState.RUNNING:
      record.outcome, record.reason = outcome, reason
      record.ended_s = self._now()
      self.ledger.note(f"the run has {outcome}: {reason}")

  def _judge_run(self, progress: Progress) -> None:
    record, now = self.record, self._now()
    elapsed_s, self._looked_s = now - self._looked_s, now
    timed = any(x.state == ACTIVE or x.finished for x in record.islands)
    if progress.round > record.round or not timed or progress.away:
      record.advanced_s = now
    if progress.round > record.round:
      record.round, record.committed_s = progress.round, now
      record.stuck_s = record.short_s = elapsed_s = 0.0
    self.check_evaluator()
    # Only the syncers know that the run is over: a resume may extend it.
    roles = [syncer.role for syncer in self._deployment.syncers]
    endings = {role: self.ledger.read_ending(role) for role in roles}
    for role, ending in endings.items():
      if ending is not None and ending.code != Exit.OK:
        self._end(LaunchState.FAILED, f"{role}: {ending.reason}")
    record.outage_s = record.outage_s + elapsed_s if progress.away else 0.0
    if record.outage_s > OUTAGE_MAX_S:
      reason = f"the bucket was unreachable for {OUTAGE_MAX_S / 3600:g} hours"
      self._end(LaunchState.FAILED, reason)
    elif progress.away:
      self.ledger.remind("the bucket is unreachable, so no slice is requested")
    elif None not in endings.values():
      self._complete(progress)
    else:
      self._judge_islands(elapsed_s)
    if self._is_idle_for_too_long():
      hours = find_idle_limit(self._deployment, record) / 3600
      self._end(
        LaunchState.FAILED,
        f"no round was committed for {hours:g} hours (--idle_hours). Repeat "
        "the start command to resume the run",
      )
    if record.outcome is LaunchState.RUNNING:
      self._remind_of_idleness(elapsed_s)

  def _judge_islands(self, elapsed_s: float) -> None:
    """Finds out why no round was committed in the time since the last look."""
    record, stall_s = self.record, self._deployment.stall_s
    left = sum(x.finished or not x.closed for x in record.islands)
    if left < self._quorum:
      self._end(
        LaunchState.FAILED,
        f"{left} of {len(record.islands)} islands are left, and a round needs "
        f"{self._quorum}",
      )
      return
    working = [x for x in self._slices if x.island.is_working]
    since_s = self._now() - _TRAINING_SHARE * stall_s
    training = sum(
      x.island.is_training and x.island.stepped_s > since_s for x in working
    )
    if training >= self._quorum or any(x.finished for x in record.islands):
      self._blame_syncers(elapsed_s)
    elif 0 < len(working) < self._quorum:
      self._wait_for_quorum(working, elapsed_s)

  def _blame_syncers(self, elapsed_s: float) -> None:
    """Restarts syncers that leave a quorum waiting, and then fails the run."""
    record, stall_s = self.record, self._deployment.stall_s
    restart_s = _RESTART_SHARE * stall_s
    before_s, record.stuck_s = record.stuck_s, record.stuck_s + elapsed_s
    if before_s <= restart_s < record.stuck_s:
      record.syncer_restarts += 1
      self.ledger.note(
        f"the islands have trained for {restart_s / 60:.3g} minutes without a "
        "commit, so the syncers are restarted"
      )
    elif record.stuck_s > stall_s:
      self._end(
        LaunchState.FAILED,
        f"no round was committed for {self.ledger.stall} while slices were "
        "billed, and restarting the syncers did not help",
      )

  def _wait_for_quorum(
    self, working: list[SliceKeeper], elapsed_s: float
  ) -> None:
    """Gives up slices that have waited too long for the others."""
    self.record.short_s += elapsed_s
    for slice_ in working:
      if self.record.short_s > self._deployment.stall_s:
        slice_.park(
          f"a round needs {self._quorum} islands, and it has waited for them "
          f"for {self.ledger.stall}"
        )
      elif slice_.island.is_training:  # Its learner may be unable to step.
        slice_.island.stepped_s = self._now()

  def _is_idle_for_too_long(self) -> bool:
    """Whether the idle limit has passed, whatever has kept rounds away."""
    record = self.record
    limit_s = find_idle_limit(self._deployment, record)
    if limit_s and sum(x.is_working for x in record.islands) >= self._quorum:
      limit_s += self._deployment.stall_s  # Slices that came late may start up.
    return 0 < limit_s < self._now() - record.committed_s

  def _remind_of_idleness(self, elapsed_s: float) -> None:
    idle_s = self._now() - self.record.committed_s
    if idle_s // _IDLE_REMINDER_S > (idle_s - elapsed_s) // _IDLE_REMINDER_S:
      self.ledger.note(
        f"no round has been committed for {idle_s / 3600:.0f} hours. The "
        "syncers' VMs are billed while the run waits; `ddiloco tpu_vm delete` "
        "stops it"
      )

  def _complete(self, progress: Progress) -> None:
    """Ends a run whose last round is committed, once no island is needed."""
    record, reason = self.record, "the syncer has committed its last round"
    if progress.awaits_final_loss:
      stalled = self._now() - record.advanced_s > self._deployment.stall_s
      usable = [x for x in record.islands if not (x.closed or x.excluded_s)]
      if usable and not stalled and not self._is_idle_for_too_long():
        for island in usable:
          island.parked = False
        self.ledger.remind("waiting for an island to measure the final loss")
        return
      reason += ", but no island has measured the final loss"
    self._end(LaunchState.COMPLETED, reason)


RESULTS = (RESOLVED, EVALUATIONS, "report.html", "summary.json")
_REPORT_S = 1800.0


def find_excluded(
  exchange: Exchange, config: Config, genesis: Genesis, commit: Commit
) -> frozenset[int]:
  """The excluded learners, also by requests that no commit has dealt with.

  Without the island that is readmitted, there may be no further commit.
  """
  standing = run_calls(steering.read(config, genesis, commit), exchange)
  health = conduct.apply_requests(conduct.read(commit), standing.changes)
  return frozenset(x.learner for x in health.learners if x.excluded)


class Head:
  """The first syncer's VM, from its start to its deletion."""

  def __init__(self, host: Host, code_digest: str):
    self._host, self._deployment = host, host.deployment
    self._file = host.root / "keeper.json"
    record = None
    if self._file.exists():  # The service or the VM has restarted.
      record = msgspec.json.decode(self._file.read_bytes(), type=KeeperRecord)
    config = host.config
    self._keeper = Keeper(host.deployment, code_digest, config.quorum, record)
    key = exchanges.read_key(host.key_file) if host.key_file else None
    exchange = exchanges.open_exchange(host.deployment.exchange, key)
    self._exchange = exchange
    self._monitor = Monitor(exchange, config)
    self._genesis: Genesis | None = None
    self._formatter: Formatter | None = None
    self._excluded: frozenset[int] = frozenset()

  def run(self) -> None:
    """Ends by deleting the VM that it runs on."""
    keeper, deployment = self._keeper, self._deployment
    while not keeper.look(self._progress()):
      self._pause()
    gcloud = Gcloud(deployment.project)
    for syncer in deployment.syncers[1:]:
      with tolerant():  # If this fails, it deletes itself as an orphan.
        gcloud.delete(syncer)
      self._pause()  # Each deletion takes minutes, and the heartbeat is due.
    self._save_results()
    for secret in deployment.secrets:
      with tolerant():
        gcloud.delete_secret(secret)
    keeper.record.cleaned_up = True
    self._pause()
    self._host.delete_machine(deployment.head)

  def _progress(self) -> Progress:
    self._monitor.poll()
    view = self._monitor.view
    commit, config = view.commit, self._host.config
    awaited = progress_lib.is_awaited(self._exchange, config, commit)
    if commit is None:
      return Progress(awaits_final_loss=awaited, away=view.away)
    away = view.away
    try:
      if self._genesis is None:
        first = read_record(Commit, self._exchange.get(keys.commit(0)))
        self._genesis = first.genesis if first else None
      if self._genesis is not None and not away:
        where = self._exchange, config, self._genesis, commit
        self._excluded = find_excluded(*where)
    except ExchangeError:
      away = True
    # No figure that another machine wrote may stop the keeper.
    with contextlib.suppress(ArithmeticError, ConfigError):
      self._record_progress_line()
    return Progress(
      round=numbering.get_round(commit),
      merged=frozenset(counted.learner for counted in commit.counted),
      steps={i: member.steps for i, member in view.members.items()},
      awaits_final_loss=awaited,
      excluded=self._excluded,
      away=away,
    )

  def _record_progress_line(self) -> None:
    view, now_s = self._monitor.view, time.monotonic()
    if self._genesis is None or not view.round:
      return
    if self._formatter is None:
      config = self._host.config
      if resolver.needs_epoch_size(config):  # The syncer has counted it.
        stop = migrate.parse_stored(self._genesis.config).stop
        config = dataclasses.replace(config, stop=stop)
      self._formatter = Formatter(config, self._host.workdir)
    line = progress_lib.format_view(self._formatter, view, now_s)
    self._keeper.record.progress_line = line.text

  def _pause(self) -> None:
    """Stores the record and the log, and waits for the next look."""
    record = self._keeper.record
    record.unix_s = time.time()
    with tolerant():
      folders.write_atomically(self._file, msgspec.json.encode(record))
    with tolerant():
      key = deployment_lib.record_key(self._deployment.launch)
      self._host.staging.write(key, record)
    self._host.upload_log()
    time.sleep(self._deployment.poll_s)

  def _save_results(self) -> None:
    keeper, record = self._keeper, self._keeper.record
    if record.outcome is LaunchState.COMPLETED:
      note = keeper.ledger.note
      note("all slices are deleted; waiting for the last evaluation")
      end_s = record.ended_s + self._deployment.stall_s
      while not keeper.check_evaluator():
        if time.time() > end_s:
          note(
            f"the last evaluation has not ended within {keeper.ledger.stall}. "
            "To measure the final loss, run `ddiloco evaluate`"
          )
          break
        self._pause()
    if record.round >= 0 and not self._write_report():
      keeper.ledger.note(
        "the report could not be written; see the keeper's log"
      )
    for name in RESULTS:
      self._host.upload_result(name)
    self._host.upload_folders()

  def _write_report(self) -> bool:
    """Returns whether that has worked. The heartbeat goes on meanwhile."""
    report = [sys.executable, "-P", "-m", "ddiloco", "report"]
    end_s = time.monotonic() + _REPORT_S
    with subprocess.Popen([*report, *self._host.flags()]) as process:
      while process.poll() is None and time.monotonic() < end_s:
        self._pause()
      process.kill()
    return process.returncode == 0
