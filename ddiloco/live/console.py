"""What `launch.local` shows while a run goes on."""

import pathlib
import shutil
import sys
import time

from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

from ddiloco.config import Config
from ddiloco.live._monitoring import problems
from ddiloco.live._monitoring.losses import LossTracker
from ddiloco.live.children import Child
from ddiloco.live.monitor import RUNNING, STARTING, View
from ddiloco.protocol._pacing import wording
from ddiloco.protocol._steering import course
from ddiloco.protocol._verdict import count_merged
from ddiloco.report._terminal import printable
from ddiloco.report.formats import learner_count

_PLAIN_EVERY_S = 5.0
_STARTING_EVERY_S = 60.0  # between plain lines while a new run starts
_QUIET_S = 10.0  # without a commit before somebody is named
_LONG_S = 60.0  # the same where nobody is missing: a step may take long
_FULL_BYTES = 1 << 20  # with less space than this left, a disk counts as full
_SHARES_MAX = 4  # that a line lists one by one
_COMING = "; starting: "
_SHORT = {
  "excluded": "is excluded",
  "restarted": "restarts because of outliers",
  "outliers": "sends outliers",
  "limited": "has its updates scaled down",
  "loss": "has a high loss",
  "stalled": "is stalled",
  "behind": "has stopped following the run",
  "checkpoint": "cannot write checkpoints",
}


class Progress:
  """A table on a terminal, plain lines elsewhere."""

  def __init__(
    self, config: Config, children: dict[str, Child], workdir: pathlib.Path
  ):
    self._config, self._children = config, children
    self._workdir = workdir
    self._console = Console(stderr=True)
    self._begun_s = self._line_s = time.monotonic()
    self._losses = LossTracker(workdir, config.sync.interval_steps)
    self._losses_s = self._begun_s
    self._said: set[tuple[str, int | None]] = set()  # problems that still hold
    self._said_starting = False
    self._live: Live | None = None
    if self._console.is_terminal:
      self._live = Live(console=self._console, refresh_per_second=4)

  def __enter__(self) -> "Progress":
    if self._live is not None:
      self._live.start()
    return self

  def __exit__(self, *error: object) -> None:
    self._warn_of_losses()
    if self._live is not None:
      self._live.stop()

  def say(self, text: str) -> None:
    """Prints a line that stays on the screen."""
    text = printable(text)
    if self._live is not None:
      self._console.print(Text(text), soft_wrap=True)
    else:
      print(text, file=sys.stderr, flush=True)

  def update(self, view: View) -> None:
    """Shows how far the run is."""
    now_s = time.monotonic()
    self._warn_of_learners(view)
    self._losses.note(view.commit)
    if now_s - self._losses_s >= _PLAIN_EVERY_S:
      self._losses_s = now_s
      self._warn_of_losses()
    if self._is_starting(view):
      self._show_start(now_s)
    elif self._live is not None:
      self._live.update(self._table(view))
    elif now_s - self._line_s >= _PLAIN_EVERY_S:
      self._line_s = now_s
      self.say(f"[{now_s - self._begun_s:5.0f} s] {self._headline(view)}")

  def _is_starting(self, view: View) -> bool:
    """Whether a new run's processes are coming up, and nothing is overdue."""
    return view.round == 0 and self._missing(view).startswith(_COMING)

  def _show_start(self, now_s: float) -> None:
    """Shows one line instead of figures that are all zero."""
    line = f"[{now_s - self._begun_s:5.0f} s] starting and compiling"
    if self._live is not None:
      self._live.update(Text(line))
    elif not self._said_starting or now_s - self._line_s >= _STARTING_EVERY_S:
      self._said_starting, self._line_s = True, now_s
      self.say(line)

  def _problems(self, view: View) -> list[problems.Problem]:
    """What is wrong with the learners now."""
    faulty = problems.find_faulty(view.commit, self._config.sync.interval_steps)
    reported = problems.find_in_heartbeats(view.members.values())
    reported += problems.find_behind(view._list_behind(), view.round)
    return [problem for problem in (*faulty, *reported) if problem.current]

  def _warn_of_learners(self, view: View) -> None:
    """Explains each problem once, when it appears."""
    found = {problem.identity: problem for problem in self._problems(view)}
    for identity, problem in found.items():
      if identity not in self._said:
        self.say(f"warning: {problem.text}")
    self._said = set(found)

  def _warn_of_losses(self) -> None:
    for text in self._losses.find_new_warnings():
      self.say(f"warning: {text}")

  def _headline(self, view: View) -> str:
    """How far the run is, and what is wrong with it."""
    stop, commit = course.steered(self._config, view.commit).stop, view.commit
    # A short run's closing rounds exceed its limit.
    rounds = f"/{stop.rounds}" if max(view.round, 1) <= stop.rounds else ""
    share = f" of {stop.tokens:,}" if stop.tokens else ""
    tokens = commit.tokens if commit else 0
    counted = count_merged(commit) if commit else 0
    speed = view.speed_of_all()
    speed = f", {speed}" if speed.tokens else ""
    data = f", {view.coverage.text()}" if view.coverage else ""
    found = self._problems(view)
    faulty = "".join(f"; learner {x.learner} {_shorten(x)}" for x in found)
    explained = {x.learner for x in found if x.kind != "checkpoint"}
    unheard = "".join(
      f"; {wording.describe_waste(member)}"
      for i, member in sorted(view.members.items())
      if member.unheard and not member.left and i not in explained
    )
    return (
      f"round {view.round}{rounds}, {tokens:,}{share} tokens, "
      f"{learner_count(counted)} merged{self._describe_pace(view)}"
      f"{speed}{data}"
      f"{self._missing(view)}{faulty}{unheard}"
    )

  def _describe_pace(self, view: View) -> str:
    """The merged share of each learner's work, and the real H, once known."""
    members = [x for _, x in sorted(view.members.items()) if not x.left]
    shares = [x for x in map(wording.read_share, members) if x is not None]
    if view.commit is None or not shares:
      return ""
    listed = ", ".join(f"{share:.0%}" for share in shares)
    if len(shares) > _SHARES_MAX:
      listed = f"{min(shares):.0%} to {max(shares):.0%}"
    pace = wording.describe_commit(
      view.commit, self._config.sync.interval_steps
    )
    return f" ({listed} of the work), {pace}"

  def _missing(self, view: View) -> str:
    """Names who or what is missing when rounds stop closing."""
    quiet_s = time.monotonic() - max(view.commit_s, self._begun_s)
    excluded = problems.get_excluded(view.commit)
    children = [c for c in self._children.values() if c.learner not in excluded]
    coming = [c.name for c in children if _is_coming(c)]
    calm = _COMING + ", ".join(coming) if coming else ""
    if quiet_s < _QUIET_S or view.commit is None:
      return calm
    if shutil.disk_usage(self._workdir).free < _FULL_BYTES:
      why = (
        f"the disk of {self._workdir} is full. Free some space and the run "
        "continues"
      )
    elif view.away:
      why = "the exchange does not respond; learners keep training"
    elif absent := self._absent(view):
      why = f"waiting for {', '.join(absent)}"
    elif told := problems.find_in_leases(view.leases.values(), view.round):
      return f"; {told[0].text}"
    elif coming or quiet_s < _LONG_S:
      return calm
    elif course.is_ending(view.commit):
      why = "the last rounds follow the learners' last steps"
    else:
      log = self._children["syncer"].log
      why = f"enough learners are running; see the syncer's log, {log}"
    return f"; no commit for {quiet_s:.0f} s: {why}"

  def _absent(self, view: View) -> list[str]:
    """The roles that rounds wait for, and why; none if enough are coming."""
    config, children = self._config, self._children.values()
    elsewhere = [*self._elsewhere(view).values()].count(RUNNING)
    syncers = [c for c in children if c.merges and not c.over]
    learners = [c for c in children if c.learner is not None]
    for roles, needed in (
      (syncers, config.syncer.shards),
      (learners, config.quorum - elsewhere),
    ):
      absent = [c for c in roles if not self._is_there(c, view)]
      if len(roles) - len(absent) < needed:
        return [f"{c.name} ({_why(c, view)})" for c in absent]
    return []

  def _is_there(self, child: Child, view: View) -> bool:
    """Whether a role is at work, or on its first way up."""
    live = self._config.live
    if child.learner in problems.get_excluded(view.commit):
      return False
    if child.code is None and _is_coming(child):
      begun_s = max(child.started_s, self._begun_s)
      return time.monotonic() - begun_s < live.start_deadline_s
    if child.learner is None:  # one that is back shows it by a commit
      again = child.code is not None and child.started_s > view.commit_s
      return child.running and not again
    # If it is over, somebody elsewhere may have taken its place.
    at_work = child.over or child.running and child.ready
    is_member = child.learner in view.members
    return at_work and is_member and view.is_live(child.learner)

  def _table(self, view: View) -> Table:
    table = Table(title=Text(printable(self._headline(view))))
    columns = "", "state", "starts", "steps", "tokens", "merged", "restarts"
    for column in columns:
      table.add_column(column, justify="left" if not column else "right")
    rows = [
      (child.name, _state(child), child.learner, child.restarts)
      for child in self._children.values()
    ]
    for learner, state in self._elsewhere(view).items():
      where = f" on {view.members[learner].host}" if state == RUNNING else ""
      rows.append((f"learner {learner}", state + where, learner, ""))
    excluded = problems.get_excluded(view.commit)
    for name, state, learner, restarts in rows:
      state = "excluded" if learner in excluded else state
      numbers = ("", "", "", "")
      if member := view.members.get(learner):
        numbers = member.incarnation, f"{member.steps:,}", f"{member.tokens:,}"
        numbers += (wording.describe_share(member),)
      cells = name, state, *numbers, restarts
      table.add_row(*(Text(printable(str(cell))) for cell in cells))
    return table

  def _elsewhere(self, view: View) -> dict[int, str]:
    """The states of the learners that others have started, by number."""
    local = {child.learner for child in self._children.values()}
    return view.elsewhere(local)


def _shorten(problem: problems.Problem) -> str:
  """What a learner's problem is, in a few words."""
  return _SHORT.get(problem.kind, "is faulty")


def _state(child: Child) -> str:
  """What a role's process does, in a word or two."""
  if child.running:
    return RUNNING if child.ready else STARTING
  if not child.started_s:
    return "not started"
  return "ended" if child.over else "down"


def _is_coming(child: Child) -> bool:
  """Whether a role is on its way up, or about to be started."""
  if child.running:
    return not child.ready
  return child.restart_s is not None and not child.over


def _why(child: Child, view: View) -> str:
  """Why a role is not at work, since when, and what helps."""
  now_s = time.monotonic()
  if child.learner in problems.get_excluded(view.commit):
    return f"excluded; ddiloco steer --readmit={child.learner} readmits it"
  if child.running and child.ready and child.learner is not None:
    return (
      f"silent for {now_s - view.beat_s[child.learner]:.0f} s; see {child.log}"
    )
  if child.code is None:
    if child.running:
      return f"starting for {now_s - child.started_s:.0f} s; see {child.log}"
    return "not started yet"
  ended = f"ended {now_s - child.ended_s:.0f} s ago"
  if child.running or child.restart_s is not None:
    return f"{ended}; starting again"
  if child.learner is None:
    return f"{ended}; see {child.log}"
  return f"{ended}; restart it with ddiloco learner --learner={child.learner}"
