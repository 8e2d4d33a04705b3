"""The history checks that take the place of deciding again.

Each raises `Differs` at the first promise that is broken. Only the logs that
are not decided again are checked, but against all of the run's commits.
"""

import contextlib
import itertools
from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.learner_options import CaughtUp
from ddiloco.protocol.learner_types import CommitSeen, Encode, Joined
from ddiloco.protocol.messages import Commit
from ddiloco.protocol.rules import Rules, Stop
from ddiloco.protocol.schedule import Schedule, make_schedule
from ddiloco.protocol.syncer_types import Followed, Opened
from ddiloco.protocol.tape import Record
from ddiloco.replay._recorded.learner_log import LearnerLog
from ddiloco.replay._recorded.promises import Broken, require, require_equal
from ddiloco.replay._recorded.syncer_log import SyncerLog
from ddiloco.replay.history import Differs, History, Life
from ddiloco.sim import histories


def list_lives(history: History) -> list[Life]:
  """Returns the incarnations whose records are taken as they are."""
  return [x for x in history.lives if x.records and not x.decided_alike]


def check_logs(history: History) -> None:
  """Checks that each log is consistent in itself."""
  for event_log in list_lives(history):
    first = event_log.records[0]
    with _reporting(event_log, first):
      log = _open(event_log, make_schedule(event_log.config.sync))
    for record in event_log.records:
      with _reporting(event_log, record):
        log.take(record)
      if any(isinstance(command, Stop) for command in record.commands):
        break  # Later events change nothing.


def check_run(
  history: History, commits: Sequence[Commit], rules: Rules
) -> None:
  """Checks the logs against each other, and the commits' guarantees.

  Args:
    history: the run.
    commits: those after the one that the replay begins with, ascending.
    rules: of the run.
  """
  logs = list_lives(history)
  by_round = {commit.round: commit for commit in commits}
  digests = {
    x.round: after.previous for x, after in itertools.pairwise(commits)
  }
  # A syncer's log lacks the token counts, so the others who know them tell.
  rebuilt = {x.incarnation for x in logs if x.learner is None}
  tokens = {x.round: x.tokens for x in commits if x.epoch not in rebuilt}
  tokens[history.newest.round] = history.newest.tokens
  with _reporting():
    if commits:
      _compare_commits(commits[-1], history.newest)
  for log in history.lives:
    for record in log.records:
      with _reporting(log, record):
        match event := record.event:
          case Opened(commit=x) | Followed(commit=x):
            if digests.get(x.round) == event.digest:
              _compare_commits(by_round[x.round], x)
              _compare_tokens(tokens, x.round, x.tokens)
          case Joined(seen=t) | CaughtUp(round=t) | CommitSeen(round=t):
            if t in by_round:
              _compare_sighting(log, event, by_round[t])
              _compare_tokens(tokens, t, event.run_tokens)
  with _reporting():
    _check_updates(history, commits)
    _check_guarantees(history, commits, tokens, rules)


def _open(log: Life, schedule: Schedule) -> LearnerLog | SyncerLog:
  first = log.records[0].event
  if isinstance(first, Opened):
    require_equal(first.epoch, log.incarnation, "the syncer's start")
    return SyncerLog(first, schedule)
  who = log.learner, log.incarnation
  require_equal((first.learner, first.incarnation), who, "learner and start")
  return LearnerLog(first, schedule, log.header.format)


@contextlib.contextmanager
def _reporting(
  log: Life | None = None, record: Record | None = None
) -> Iterator[None]:
  """Turns a broken promise into the replay's mismatch, at this record."""
  try:
    yield
  # An edited log may name a fragment or a round that does not exist.
  except (Broken, LookupError) as error:
    mismatch: dict[str, object] = {"what": "history"}
    if log is not None and record is not None:
      mismatch["actor"], mismatch["life"] = log.header.actor, log.incarnation
      mismatch["index"] = record.index
    impossible = f"a record names what does not exist: {error!r}"
    mismatch["broken"] = str(error) if isinstance(error, Broken) else impossible
    raise Differs(mismatch) from error


def _compare_commits(logged: Commit, whole: Commit) -> None:
  """Compares a commit from its syncer's log with a whole copy of it."""
  for name in ("epoch", "previous", "fragments", "counted"):
    what = f"{name} of commit {whole.round} in its syncer's log"
    require_equal(getattr(logged, name), getattr(whole, name), what)


def _compare_tokens(known: dict[int, int], t: int, tokens: int) -> None:
  expected = known.setdefault(t, tokens)
  require_equal(tokens, expected, f"the token count of commit {t}")


def _compare_sighting(
  log: Life, event: Joined | CaughtUp | CommitSeen, commit: Commit
) -> None:
  """Compares what a learner has read in a commit with that commit."""
  of_commit = f"of commit {commit.round}"
  if not isinstance(event, CommitSeen):
    require_equal(event.versions, commit.versions, f"the versions {of_commit}")
    return
  assert log.learner is not None
  merged = commit.counted_attempt(log.learner, log.incarnation)
  require_equal(event.epoch, commit.epoch, f"the syncer {of_commit}")
  require_equal(event.counted_attempt, merged, f"the attempt {of_commit}")


def _check_updates(history: History, commits: Sequence[Commit]) -> None:
  """Checks that every merged update is in its learner's log."""
  sent = {
    (x.round, log.learner, log.incarnation, x.attempt): x.contributions
    for log in history.lives
    for record in log.records
    for x in record.commands
    if isinstance(x, Encode)
  }
  for commit in commits:
    for item in commit.counted:
      key = AnswerId.of(commit.round, item)
      require(key in sent, f"the merged {key} must be in its learner's log")
      # A simulated fault may change the anchor on the way to the syncer.
      merged, own = (
        [(x.fragment, x.steps, x.tokens) for x in work]
        for work in (item.contributions, sent[key])
      )
      require_equal(merged, own, f"the fragments, steps and tokens of {key}")


def _check_guarantees(
  history: History,
  commits: Sequence[Commit],
  tokens: Mapping[int, int],
  rules: Rules,
) -> None:
  """Runs the checks of commits and tokens that simulated runs get too."""
  before = history.start
  by_round = {before.round: before}
  broken: list[str] = []
  for commit in commits:
    t = commit.round
    by_round[t] = replace(commit, tokens=tokens.get(t, before.tokens))
    # The commits were found by following their digests.
    broken += histories.check_commit(
      by_round[t], before, commit.previous, rules
    )
    before = by_round[t]
  broken += histories.check_tokens(list_lives(history), by_round, rules)
  if broken:
    raise Broken(broken[0])
