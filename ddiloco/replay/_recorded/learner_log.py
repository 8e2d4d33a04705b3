"""Checks that a learner's commands agree with the records before them."""

from typing import Any

from ddiloco.protocol.learner_options import (
  CaughtUp,
  Give,
  LoopLeft,
  Resumed,
  Snapshot,
)
from ddiloco.protocol.learner_types import (
  AnswerFailed,
  AnswerWritten,
  ApplyFragments,
  Checkpoint,
  CommitSeen,
  Encode,
  Fetch,
  Fetched,
  FetchFailed,
  Joined,
  Settle,
  Step,
  StepDone,
)
from ddiloco.protocol.messages import Contribution
from ddiloco.protocol.schedule import Schedule
from ddiloco.protocol.tape import Record
from ddiloco.replay._recorded.promises import Broken, require, require_equal


class LearnerLog:
  """Counts a learner's steps, versions and updates, record by record."""

  def __init__(self, first: Joined | Resumed, schedule: Schedule) -> None:
    self._schedule = schedule
    self._run_tokens = first.run_tokens
    self._epochs = dict(first.versions)  # of the versions that it has seen
    self._is_stepping = False
    self._fetching: list[int] = []
    self._fetched: set[int] = set()
    self._writing: set[tuple[int, int]] = set()  # (round, attempt)
    # The incarnation's steps and tokens when a fragment was last copied.
    self._copied: dict[int, tuple[int, int]] = {}
    # The number and the content of the newest attempt at each open round.
    self._open: dict[int, tuple[int, tuple[Contribution, ...]]] = {}
    if isinstance(first, Joined):
      self._step = self._tokens = 0
      self._seen, self._sample = first.seen, first.next_sample
      work = [(version, 0, 0) for version, _ in first.versions]
    else:
      state = first.state
      self._step, self._tokens = state.step, state.tokens
      self._seen, self._sample = state.seen, state.next_sample
      work = [(x.anchor, x.steps, x.tokens) for x in state.fragments]
      for update in state.answers:
        self._open[update.round] = update.attempts, update.contributions
    self._work = [Contribution(p, *counts) for p, counts in enumerate(work)]

  def take(self, record: Record) -> None:
    """Takes the next record; raises `Broken` if it does not fit."""
    decided: list[Settle] = []
    match event := record.event:
      case Joined() | Resumed():
        require(record.index == 0, "a learner must join only once")
      case StepDone():
        self._end_step(event)
      case CommitSeen() | CaughtUp():
        decided = self._see(event)
      case Fetched(round=t) | FetchFailed(round=t):
        require(t in self._fetching, f"version {t} must have been requested")
        self._fetching.remove(t)
        if isinstance(event, Fetched):
          self._fetched.add(t)
      case AnswerWritten() | AnswerFailed():
        which = event.round, event.attempt
        require(which in self._writing, "a written update must have been sent")
        self._writing.remove(which)
      case LoopLeft():
        self._is_stepping = False
    settled = [x for x in record.commands if isinstance(x, Settle)]
    require_equal(settled, decided, "the updates that are settled")
    for command in record.commands:
      self._take_command(command)

  def _end_step(self, event: StepDone) -> None:
    require(self._is_stepping, "a step must begin before it ends")
    require_equal(event.step, self._step + 1, "the step that ends")
    self._is_stepping, self._step = False, event.step
    self._tokens += event.tokens
    self._sample += event.samples
    self._work = [
      Contribution(x.fragment, x.anchor, x.steps + 1, x.tokens + event.tokens)
      for x in self._work
    ]

  def _see(self, event: CommitSeen | CaughtUp) -> list[Settle]:
    """Takes a newer commit, and returns the updates that it decides."""
    t, attempt = event.round, 0
    if isinstance(event, CommitSeen):
      following = self._schedule.next_round(self._seen)
      require_equal(t, following, "the next commit that is seen")
      self._epochs[t], attempt = event.epoch, event.counted_attempt
    else:
      require(t > self._seen, "a learner must catch up with a newer commit")
      self._epochs.update(event.versions)
    self._seen, self._run_tokens = t, event.run_tokens
    decided = sorted(x for x in self._open if x <= t)
    for x in decided:
      del self._open[x]
    return [Settle(x, attempt) for x in decided]

  def _take_command(self, command: Any) -> None:
    where = self._step, self._seen, self._sample
    match command:
      case Step():
        self._begin_step(command)
      case Fetch(round=t):
        require(t in self._epochs, f"version {t} must be seen to be requested")
        require_equal(command.epoch, self._epochs[t], "the version's syncer")
        self._fetching.append(t)
      case ApplyFragments():
        self._apply(command)
      case Encode():
        self._send(command)
      case Checkpoint():
        found = command.step, command.seen, command.next_sample
        require_equal(found, where, "a checkpoint's step, commit and sample")
      case Snapshot(state=state):
        found = state.step, command.round, state.next_sample
        require_equal(found, where, "a snapshot's step, commit and sample")
      case Give():
        given = command.step, command.seen
        require_equal(given, where[:2], "the step and commit sent to a peer")

  def _begin_step(self, step: Step) -> None:
    require(not self._is_stepping, "a step must end before the next begins")
    require_equal(step.step, self._step + 1, "the step that begins")
    require_equal(step.first_sample, self._sample, "the step's first sample")
    clocks = self._seen, self._run_tokens
    require_equal((step.seen, step.run_tokens), clocks, "the step's clocks")
    self._is_stepping = True
    self._copied |= dict.fromkeys(step.copies, (self._step, self._tokens))

  def _apply(self, command: ApplyFragments) -> None:
    t, kept = command.round, (command.kept_steps, command.kept_tokens)
    require(t in self._fetched, f"version {t} must arrive before it is applied")
    self._fetched.remove(t)
    for p in command.fragments:
      if p not in self._schedule.fragments(t):
        raise Broken(f"fragment {p} must be due in round {t} to be applied")
      require(t >= self._work[p].anchor, "a version must not replace a newer")
      step, tokens = self._copied.pop(p, (self._step, self._tokens))
      if any(kept):
        since = self._step - step, self._tokens - tokens
        require_equal(kept, since, "the steps and tokens kept since the copy")
      self._work[p] = Contribution(p, t, *kept)

  def _send(self, command: Encode) -> None:
    t, sent = command.round, command.contributions
    require(t > self._seen, "an update must be for an open round")
    attempts, before = self._open.get(t, (0, None))
    require_equal(command.attempt, attempts + 1, "the number of the attempt")
    if sent != before:  # Otherwise it repeats the attempt before.
      work = tuple(self._work[p] for p in self._schedule.fragments(t))
      require_equal(sent, work, "the work in the update")
    self._open[t] = command.attempt, sent
    self._writing.add((t, command.attempt))
