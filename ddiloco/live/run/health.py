"""Finds what is wrong with a run, from its commits, heartbeats and leases.

`ddiloco status` reports these kinds of problems:

- `no_commit`: Nothing was committed for 30 s and five times the expected length
  of a round. Compiling and the closing rounds get more time.
- `no_syncer`, `syncer_stuck`, `no_quorum`, `stopped`: Rounds cannot close.
- `large`, `idle`: A learner's updates stay unusually large, or it hardly moves.
  These are warnings.
- `limited`, `outliers`, `restarted`, `excluded`, `loss`: A learner's updates
  lose most of their weight or are refused, or its loss is far above the
  others'.
- `stalled`, `silent`, `left_out`: A learner hangs, sends no heartbeat, or loses
  most of its work.
- `blocked`: A learner's updates of some tensors are not finite, or keep being
  rejected by the syncer or the store.
- `behind`: A learner trains on, but has stopped reading the run's commits.
- `checkpoint`: A learner's last checkpoint failed.
- `same_batches`: Joined loops seem to read the same batches. This is a warning,
  which does not make the run unhealthy.
- `cores`: The syncer computes too slowly for the configured H. This is a
  warning too.
- `exchange`: With `--follow`: the store does not respond.

`LossTracker` follows the run's losses for the console, and warns once of each
jump. `Alerter` runs a user's command when the run's health changes.
"""

import contextlib
import json
import os
import pathlib
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from ddiloco.config import ConfigError
from ddiloco.live.log import logger
from ddiloco.protocol import blockages, cores, course, timing
from ddiloco.protocol import numbering as numbering_lib
from ddiloco.protocol.guard import findings as findings_lib
from ddiloco.protocol.guard.conduct import LOSS_UNIT, is_known
from ddiloco.protocol.messages import Commit, Conduct, Lease, Member
from ddiloco.report import findings, lagging, numbering, same_batches
from ddiloco.report.formats import duration
from ddiloco.report.progress import HeldOutFile
from ddiloco.report.stored_logs import Exchange


class Problem(NamedTuple):
  """Something that an operator should know."""

  kind: str  # The troubleshooting page lists them.
  text: str
  learner: int | None = None
  current: bool = True  # False: it has passed, or was asked for

  @property
  def identity(self) -> tuple[str, int | None]:
    """What stays the same while the numbers in the text change."""
    return self.kind, self.learner


def get_conduct(commit: Commit | None) -> dict[int, Conduct]:
  """Returns how each learner's updates have been judged."""
  if commit is None or not commit.health:
    return {}
  return {conduct.learner: conduct for conduct in commit.health.learners}


def get_excluded(commit: Commit | None) -> set[int]:
  """Returns the learners whose processes wait to be readmitted."""
  return {m for m, conduct in get_conduct(commit).items() if conduct.excluded}


def find_faulty(commit: Commit | None, interval: int) -> list[Problem]:
  """Returns the learners whose updates or losses stand out."""
  if commit is None or not commit.health:
    return []
  warmup = numbering_lib.get_warmup(commit)
  return [
    Problem(x.kind, timing.convert_rounds(x.text, warmup), x.learner, x.current)
    for x in findings_lib.find(commit.health, commit.round, interval)
  ]


def find_in_heartbeats(members: Iterable[Member]) -> list[Problem]:
  """Returns the hangs and the failed checkpoints that learners report."""
  found = []
  for member in members:
    m, vitals = member.learner, member.vitals
    if member.left or not vitals:
      continue
    if vitals.stall:
      text = (
        f"learner {m} is stalled: {vitals.stall}. See the log of process "
        f"{member.pid} on {member.host}"
      )
      found.append(Problem("stalled", text, m))
    if count := vitals.checkpoint_failures:
      which = "checkpoint was" if count == 1 else f"{count:,} checkpoints were"
      text = (
        f"learner {m}'s last {which} not written: {vitals.checkpoint_error}. "
        "Check its disk, or live.checkpoints"
      )
      found.append(Problem("checkpoint", text, m))
  return found


def find_blocked(members: Iterable[Member]) -> list[Problem]:
  """Returns the learners that report an update which keeps failing."""
  found = []
  for member in members:
    m, why = member.learner, member.unheard
    if blockages.is_described(why):
      verb = "has left the run" if member.left else "is blocked"
      text = f"learner {m} {verb}: {why}. {blockages.advise(why)}"
      found.append(Problem("blocked", text, m))
  return found


def find_behind(
  members: Iterable[Member], newest: Commit | None
) -> list[Problem]:
  """Returns the problems of learners that have stopped following the run."""
  t, warmup = newest.round if newest else 0, numbering_lib.get_warmup(newest)
  return [
    Problem("behind", lagging.describe_lag(x, t, warmup), x.learner)
    for x in members
  ]


def find_same_batches(exchange: Exchange) -> list[Problem]:
  """Returns a warning if joined loops have read the same batches."""
  found = same_batches.find_same_batches(exchange)
  return [Problem("same_batches", found.text, current=False)] if found else []


def find_shortage(
  leases: Iterable[Lease], newest: Commit | None
) -> list[Problem]:
  """Returns a warning if a lack of cores keeps the rounds throttled."""
  text = cores.find_shortage(lease for lease in leases if lease.pid)
  if not (text and newest and newest.throttle):
    return []
  return [Problem("cores", text, current=False)]


def find_in_leases(leases: Iterable[Lease], newest: int) -> list[Problem]:
  """Returns a syncer that is stuck, or else why a commit is overdue."""
  held = [lease for lease in leases if lease.pid]
  for lease in held:
    if lease.stall:
      text = (
        f"the syncer is stuck: {lease.stall}, so it has stopped renewing its "
        f"lease. See the log of process {lease.pid} on {lease.host}. A standby "
        "or a new ddiloco syncer takes over"
      )
      return [Problem("syncer_stuck", text)]
  overdue = [x for x in held if x.overdue and x.round == newest]
  if not overdue:
    return []
  # Every shard but one only waits for that one's commit.
  causes = "; ".join(dict.fromkeys(lease.overdue for lease in overdue))
  quiet = duration(max(lease.quiet_ns for lease in overdue))
  return [Problem("no_commit", f"no commit for {quiet}: {causes}")]


_TIMEOUT_S = 30.0
_RETRY_S = 60.0  # after the command has failed
_State = tuple[str, frozenset[tuple[str, int | None]]]


class Alerter:
  """Tells a command of each change, as one line of JSON on its input.

  The command is split into words once, and runs without a shell. Text from the
  run is only ever in the JSON.
  """

  def __init__(self, command: str, exchange: str) -> None:
    """Raises `ConfigError` if the command cannot be run."""
    try:
      self._words = shlex.split(command)
    except ValueError as error:
      raise ConfigError(f"--on_change cannot be parsed: {error}.") from error
    if not self._words or shutil.which(self._words[0]) is None:
      raise ConfigError(
        f"--on_change={command} names no executable program. It is run without "
        "a shell; for a pipeline, put it into a script."
      )
    self._exchange = exchange
    self._told: _State = "healthy", frozenset()
    self._failed: _State | None = None
    self._retry_s = 0.0

  def update(self, problems: Sequence[Problem], t: int, *, over: bool) -> None:
    """Runs the command if these problems are not those that it knows of."""
    current = [problem for problem in problems if problem.current]
    health = "finished" if over else "unhealthy" if current else "healthy"
    state = health, frozenset(problem.identity for problem in current)
    if state == self._told:
      return
    if state == self._failed and time.monotonic() < self._retry_s:
      return
    event = {
      "health": health,
      "previous": self._told[0],
      "exchange": self._exchange,
      "round": t,
      "problems": [
        {"kind": x.kind, "learner": x.learner, "text": x.text} for x in current
      ],
    }
    if failure := self._run(json.dumps(event).encode() + b"\n"):
      logger.warning("the command of --on_change %s", failure)
      self._failed, self._retry_s = state, time.monotonic() + _RETRY_S
    else:
      self._told, self._failed = state, None

  def _run(self, event: bytes) -> str:
    """Returns how the command failed, or an empty text."""
    try:
      process = subprocess.Popen(
        self._words, stdin=subprocess.PIPE, start_new_session=True
      )
    except OSError as error:
      return f"cannot be started: {error}"
    with process:
      try:
        process.communicate(event, _TIMEOUT_S)
      except subprocess.TimeoutExpired:
        return f"was killed after {_TIMEOUT_S:g} s"
      finally:
        if process.returncode is None:
          # macOS denies the permission if the whole group has just ended.
          with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)
    return f"exited with {process.returncode}" if process.returncode else ""


_POINTS_MAX = 4096  # of a learner's curve; then every other one is dropped


class _Curve:
  """A learner's losses over the whole run, at a bounded number of points."""

  def __init__(self) -> None:
    self.rounds: list[int] = []
    self.losses: list[float] = []
    self._gap = 1  # rounds between two points, at least

  def add(self, t: int, loss: float) -> None:
    if self.rounds and t < self.rounds[-1] + self._gap:
      return
    self.rounds.append(t)
    self.losses.append(loss)
    if len(self.rounds) > _POINTS_MAX:
      self.rounds, self.losses = self.rounds[::2], self.losses[::2]
      self._gap *= 2


class LossTracker:
  """Checks the held-out losses in a workdir, and the losses in commits."""

  def __init__(self, workdir: pathlib.Path, interval: int) -> None:
    self._interval = interval  # the rounds over which a commit's loss is a mean
    self._held_out = HeldOutFile(workdir)
    self._judged = 0  # the number of its losses at the last check
    self._curves: dict[int, _Curve] = {}
    # The round up to which each kind of warning has been given for each curve.
    self._warned: dict[tuple[int | None, str], int] = {}

  def note(self, commit: Commit | None) -> None:
    """Remembers the training losses that a commit reports."""
    # Closing rounds repeat the last loss, which would look like a lasting rise.
    if not commit or course.is_closing(course.of(commit).closing, commit.round):
      return
    for m, conduct in get_conduct(commit).items():
      if is_known(conduct):
        curve = self._curves.setdefault(m, _Curve())
        t = numbering.count_rounds(course.of(commit), conduct.round)
        curve.add(t, conduct.loss / LOSS_UNIT)

  def find_new_warnings(self) -> list[str]:
    """Returns the warnings that it has not returned before.

    Like the report, it judges training losses only without a held-out one.
    """
    if held_out := self._held_out.read():
      if len(held_out) == self._judged:
        return []
      self._judged, last = len(held_out), max(x.round for x in held_out)
      pairs = [(x.round, x.loss) for x in held_out]
      return self._keep_new(None, last, findings.check_held_out(pairs))
    curves = {
      m: findings.check_training(m, x.rounds, x.losses, window=self._interval)
      for m, x in self._curves.items()
    }
    texts = []
    for m, found in findings.combine_losses(curves).items():
      texts += self._keep_new(m, self._curves[m].rounds[-1], found)
    return texts

  def _keep_new(
    self, curve: int | None, last: int, found: list[findings.LossWarning]
  ) -> list[str]:
    new = [x for x in found if x.at > self._warned.get((curve, x.kind), -1)]
    self._warned |= {(curve, x.kind): last for x in new}
    return [x.text for x in new]
