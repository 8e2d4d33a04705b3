"""What `launch.local` shows while a run goes on."""

import pathlib
import shutil
import time

from rich.table import Table
from rich.text import Text

from ddiloco.config import Config
from ddiloco.config.types import Exit, Wait
from ddiloco.live.children import Child
from ddiloco.live.run import health, progress
from ddiloco.live.run.health import LossTracker
from ddiloco.live.run.monitor import RUNNING, STARTING, View
from ddiloco.protocol import course, timing
from ddiloco.report.progress import Formatter, Line, Screen
from ddiloco.report.wording import printable

_LOSSES_EVERY_S = 5.0  # between checks for a jump
_STARTING_EVERY_S = 60.0  # between plain lines while a new run starts
_QUIET_S = 10.0  # without a commit before somebody is named
_LONG_S = 60.0  # the same where nobody is missing: a step may take long
_FULL_BYTES = 1 << 20  # with less space than this left, a disk counts as full
_COMING = "; starting: "
_SHORT = {
  "excluded": "is excluded",
  "restarted": "restarts because of outliers",
  "outliers": "sends outliers",
  "limited": "sends updates that are too large",
  "loss": "has a high loss",
  "stalled": "is stalled",
  "behind": "has stopped following the run",
  "checkpoint": "cannot write checkpoints",
}


class Progress:
  """A bar and a table on a terminal, plain lines elsewhere."""

  def __init__(
    self, config: Config, children: dict[str, Child], workdir: pathlib.Path
  ):
    self._config, self._children = config, children
    self._workdir = workdir
    self._begun_s = self._losses_s = time.monotonic()
    self._screen = Screen(self._begun_s)
    self._formatter = Formatter(config, workdir)
    self._losses = LossTracker(workdir, config.sync.interval_steps)
    self._said: set[tuple[str, int | None]] = set()  # problems that still hold
    self._has_asked_for_cores = False
    self._starting_due_s = self._begun_s
    self._view: View | None = None  # the newest
    # The steps that the heartbeats count, and when that number last changed.
    self._steps, self._stepped_s = 0, self._begun_s

  def __enter__(self) -> "Progress":
    self._screen.__enter__()
    return self

  def __exit__(self, *error: object) -> None:
    try:
      self._warn_of_losses()
      if self._screen.redraws and self._view and self._view.round:
        self._draw_last_frame(self._view)
    finally:
      self._screen.__exit__(*error)

  def say(self, text: str) -> None:
    """Prints a line that stays on the screen."""
    self._screen.say(text)

  def update(self, view: View) -> None:
    """Shows how far the run is."""
    now_s, self._view = time.monotonic(), view
    steps = sum(member.steps for member in view.members.values())
    if steps != self._steps:
      self._steps, self._stepped_s = steps, now_s
    self._warn_of_learners(view)
    self._warn_of_cores(view)
    self._losses.note(view.commit)
    self._formatter.note(view.commit, now_s)
    if now_s - self._losses_s >= _LOSSES_EVERY_S:
      self._losses_s = now_s
      self._warn_of_losses()
    if self._is_starting(view):
      self._show_start(now_s)
    elif self._screen.is_due(now_s):
      line = progress.format_view(self._formatter, view, now_s)
      text = line.text + self._missing(view) + self._describe_faults(view)
      table = self._table(view) if self._screen.redraws else None
      self._screen.show(Line(text, line.done), now_s, table)

  def _draw_last_frame(self, view: View) -> None:
    """Leaves the last commit and the last evaluation on the terminal."""
    now_s = time.monotonic()
    self._formatter.note(view.commit, now_s)
    line = self._formatter.format(None, coverage=view.coverage)
    line = line._replace(text=line.text + self._describe_faults(view))
    self._screen.show(line, now_s, self._table(view))

  def _is_starting(self, view: View) -> bool:
    """Whether a new run's processes are coming up, and nothing is overdue."""
    return view.round == 0 and self._missing(view).startswith(_COMING)

  def _show_start(self, now_s: float) -> None:
    """Shows one line instead of figures that are all zero."""
    is_due = now_s >= self._starting_due_s
    if is_due or self._screen.redraws and self._screen.is_due(now_s):
      self._starting_due_s = now_s + _STARTING_EVERY_S
      self._screen.show(Line("starting and compiling", None), now_s)

  def _problems(self, view: View) -> list[health.Problem]:
    """What is wrong with the learners now."""
    faulty = health.find_faulty(view.commit, self._config.sync.interval_steps)
    reported = health.find_in_heartbeats(view.members.values())
    reported += health.find_behind(view._list_behind(), view.commit)
    return [problem for problem in (*faulty, *reported) if problem.current]

  def _warn_of_learners(self, view: View) -> None:
    """Explains each problem once, when it appears."""
    found = {problem.identity: problem for problem in self._problems(view)}
    for identity, problem in found.items():
      if identity not in self._said:
        self.say(f"warning: {problem.text}")
    self._said = set(found)

  def _warn_of_cores(self, view: View) -> None:
    if not self._has_asked_for_cores:
      for problem in health.find_shortage(view.leases.values(), view.commit):
        self._has_asked_for_cores = True
        self.say(f"warning: {problem.text}")

  def _warn_of_losses(self) -> None:
    for text in self._losses.find_new_warnings():
      self.say(f"warning: {text}")

  def _describe_faults(self, view: View) -> str:
    """What is wrong with the learners, in a few words for each."""
    found = self._problems(view)
    faulty = "".join(f"; learner {x.learner} {_shorten(x)}" for x in found)
    explained = {x.learner for x in found if x.kind != "checkpoint"}
    unheard = "".join(
      f"; {timing.describe_waste(member)}"
      for i, member in sorted(view.members.items())
      if member.unheard and not member.left and i not in explained
    )
    return faulty + unheard

  def _missing(self, view: View) -> str:
    """Names who or what is missing when rounds stop closing."""
    quiet_s = time.monotonic() - max(view.commit_s, self._begun_s)
    excluded = health.get_excluded(view.commit)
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
    elif told := health.find_in_leases(view.leases.values(), view.round):
      return f"; {told[0].text}"
    elif coming or quiet_s < _LONG_S:
      return calm
    elif self._is_within_interval():
      steps = self._config.sync.interval_steps
      return f"; training on, with a commit every {steps:,} steps"
    elif course.is_ending(view.commit):
      why = "the last rounds follow the learners' last steps"
    else:
      log = self._children["syncer"].log
      why = f"enough learners are running; see the syncer's log, {log}"
    return f"; no commit for {quiet_s:.0f} s: {why}"

  def _is_within_interval(self) -> bool:
    """Whether learners take steps, although they would wait for a commit."""
    is_stepping = time.monotonic() - self._stepped_s < _LONG_S
    return is_stepping and self._config.sync.wait is Wait.EXACT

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
        names = [f"{c.name} ({_why(c, view)})" for c in absent]
        return names + (self._list_remote(view) if roles is learners else [])
    return []

  def _list_remote(self, view: View) -> list[str]:
    """The learners that other machines are to run, and that are not at work."""
    states = self._elsewhere(view)
    return [
      f"learner {i} (of another machine: {states.get(i, 'not started')})"
      for i in range(self._config.learners.count)
      if f"learner {i}" not in self._children and states.get(i) != RUNNING
    ]

  def _is_there(self, child: Child, view: View) -> bool:
    """Whether a role is at work, or on its first way up."""
    live = self._config.live
    if child.learner in health.get_excluded(view.commit):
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
    table = Table()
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
    excluded = health.get_excluded(view.commit)
    for name, state, learner, restarts in rows:
      state = "excluded" if learner in excluded else state
      numbers = ("", "", "", "")
      if member := view.members.get(learner):
        numbers = member.incarnation, f"{member.steps:,}", f"{member.tokens:,}"
        numbers += (timing.describe_share(member),)
      cells = name, state, *numbers, restarts
      table.add_row(*(Text(printable(str(cell))) for cell in cells))
    return table

  def _elsewhere(self, view: View) -> dict[int, str]:
    """The states of the learners that others have started, by number."""
    local = {child.learner for child in self._children.values()}
    return view.elsewhere(local)


def _shorten(problem: health.Problem) -> str:
  """What a learner's problem is, in a few words."""
  return _SHORT.get(problem.kind, "is faulty")


def _state(child: Child) -> str:
  """What a role's process does, in a word or two."""
  if child.running:
    return RUNNING if child.ready else STARTING
  if not child.started_s:
    return "not started"
  return "ended" if child.over or child.code == Exit.OK else "down"


def _is_coming(child: Child) -> bool:
  """Whether a role is on its way up, or about to be started."""
  if child.running:
    return not child.ready
  return child.restart_s is not None and not child.over


def _why(child: Child, view: View) -> str:
  """Why a role is not at work, since when, and what helps."""
  now_s = time.monotonic()
  if child.learner in health.get_excluded(view.commit):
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
