"""Decides how much of a run a report or a status reads, and reads it."""

import functools
import pathlib
from collections.abc import Sequence
from typing import NamedTuple

from ddiloco.config import ConfigError
from ddiloco.protocol import keys, messages, wire
from ddiloco.protocol.messages import Commit, Course
from ddiloco.protocol.schedule import Schedule, make_schedule
from ddiloco.report import _numbering
from ddiloco.report._log_files import stored_logs
from ddiloco.report._log_files.bounds import Window
from ddiloco.report._log_files.genesis import get_first_round
from ddiloco.report._windows import whole as whole_lib
from ddiloco.report._windows import window as window_lib
from ddiloco.report._windows.excerpts import Excerpt
from ddiloco.report.accounting import Accounting, account
from ddiloco.report.run import (
  Run,
  find_newest_round,
  load_with,
  make_full_reader,
  read_start,
)
from ddiloco.report.tapes import Exchange, TapeReader, open_all

# Segments. A report reads a run whole if it has no more than the first number,
# and else a window of half as many. Status reads at most the second number.
REPORT_SEGMENTS = 60_000
STATUS_SEGMENTS = 10_000
_LEAD_ROUNDS = 16  # beyond two intervals, on either side of a window
_LEADS = 1, 4, 16  # tried until every fragment's versions are within them


class Scope(NamedTuple):
  """What a report is made of."""

  run: Run  # whole, or within `run.window`
  accounting: Accounting
  whole: whole_lib.Whole | None = None  # beside a window, if there are totals


class _Survey:
  """A run's event logs, found and opened, and its newest round."""

  def __init__(self, exchange: Exchange, workdir: pathlib.Path):
    self.exchange, self.workdir = exchange, workdir
    first, config = read_start(exchange, workdir)
    self.schedule: Schedule = make_schedule(config.sync)
    self.since = get_first_round(first)
    self._may_warm_up = config.sync.warmup_steps > 0
    self.warnings: list[str] = []
    self.readers: Sequence[TapeReader] = open_all(exchange, self.warnings)
    self.segments = sum(len(reader.life.segments) for reader in self.readers)
    self.unpacked = whole_lib.unpacked_segments(self.readers)

  @functools.cached_property
  def excerpts(self) -> list[Excerpt]:
    return stored_logs.in_parallel(Excerpt, self.readers)

  def newest_round(self) -> int:
    told = (excerpt.ending.round or 0 for excerpt in self.excerpts)
    return find_newest_round(
      self.exchange, self.schedule, max([self.since, *told])
    )

  def locate(self, rounds: Window) -> Window:
    """The global steps of a window; `ConfigError` if the run has none."""
    t, course = self.newest_round(), Course()
    if self._may_warm_up:
      course = _read_course(self.exchange, t)
    since, newest = (
      _numbering.count_rounds(course, x) for x in (self.since, t)
    )
    fitted = _fit(rounds, since, newest)
    steps = _numbering.find_steps(course, fitted.first, fitted.last or 0)
    return Window(steps.start, fitted.last and steps.stop - 1)

  def everything(self) -> Scope:
    read = make_full_reader(self.exchange, self.readers, self.warnings)
    run = load_with(self.exchange, self.workdir, read)
    return Scope(run, account(run))

  def totals(self) -> whole_lib.Whole:
    return whole_lib.load(self.exchange, self.workdir, self.readers)

  def window(self, window: Window, lead: int) -> tuple[Run, Accounting]:
    excerpts = self.excerpts
    for factor in _LEADS:
      self._aim(excerpts, window, factor * lead)
      run = window_lib.read(self.exchange, self.workdir, excerpts, window)
      if not window_lib.read_too_little(run, window):
        break
    return self._crop(run, window)

  def recent(self, segments: int, lead: int) -> tuple[Run, Accounting]:
    """The newest rounds, as many as have about so many segments."""
    excerpts = self.excerpts
    newest = self.newest_round()
    rounds = (newest - self.since) * segments // max(self.segments, 1)
    while True:
      window = Window(newest - max(rounds, 1) + 1)
      self._aim(excerpts, window, lead)
      needed = sum(excerpt.segments for excerpt in excerpts)
      if needed <= 1.5 * segments or rounds <= lead:
        break
      rounds //= 2
    if needed > 2 * segments:  # learners have long stepped without a commit
      for excerpt in excerpts:
        excerpt.keep_to(max(2 * segments * excerpt.segments // needed, 8))
    run = window_lib.read(self.exchange, self.workdir, excerpts, window)
    return self._crop(run, window)

  def _aim(self, excerpts: list[Excerpt], window: Window, lead: int) -> None:
    where = window.first, window.last, lead, self.schedule.num_fragments
    stored_logs.in_parallel(lambda excerpt: excerpt.aim(*where), excerpts)

  def _crop(self, run: Run, window: Window) -> tuple[Run, Accounting]:
    run.warnings[:0] = self.warnings
    run.warnings += (
      f"event log of {name}: the versions of some fragments reach beyond what "
      "was read, so its tokens at the window's edges may be attributed to the "
      "wrong cause. A wider window with --rounds corrects that"
      for name in window_lib.read_too_little(run, window)
    )
    return window_lib.crop(run, window)


def load(
  exchange: Exchange, workdir: pathlib.Path, window: Window | None = None
) -> Scope:
  """A run within a window; by default all of it, or what fits the limits."""
  survey = _Survey(exchange, workdir)
  if window is not None:
    window = survey.locate(window)
  small = window is None and survey.segments <= REPORT_SEGMENTS
  if small or window == Window():
    return survey.everything()
  whole = survey.totals() if survey.unpacked <= REPORT_SEGMENTS // 2 else None
  lead = 2 * survey.schedule.interval + _LEAD_ROUNDS
  if window is None:
    run, accounting = survey.recent(REPORT_SEGMENTS // 2, lead)
  else:
    run, accounting = survey.window(window, lead)
  if whole is not None:
    run.warnings += [x for x in whole.run.warnings if x not in run.warnings]
    run.syncer.add_episodes(whole.run.syncer.episodes)
  return Scope(run, accounting, whole)


def _read_course(exchange: Exchange, t: int) -> Course:
  """The course of commit t; an empty one if that cannot be read."""
  item = exchange.get(keys.commit(t))
  try:
    commit = item and messages.decode(Commit, item.value)
  except wire.WireError:
    return Course()
  return commit and commit.course or Course()


def _fit(window: Window, since: int, newest: int) -> Window:
  """The window with its ends open where they are those of the run."""
  too_early = window.last is not None and window.last <= since
  if window.first > max(newest, 1) or too_early:
    has = f"rounds {since + 1} to {newest}" if newest > since else "no round"
    raise ConfigError(
      f"--rounds={window.first or ''}:{window.last or ''} is outside of the "
      f"run, which has {has}. Choose rounds that it has, or leave --rounds out."
    )
  last = None if window.last is None or window.last >= newest else window.last
  return Window(window.first if window.first > since + 1 else 0, last)


def goodput(
  exchange: Exchange, workdir: pathlib.Path
) -> tuple[float | None, str]:
  """A run's goodput, and in words the time that it is of."""
  survey = _Survey(exchange, workdir)
  if survey.unpacked <= STATUS_SEGMENTS:
    return survey.totals().accounting.goodput, "so far"
  run, accounting = survey.recent(STATUS_SEGMENTS // 4, _LEAD_ROUNDS)
  assert run.window is not None
  first = _numbering.count_rounds(run.course, run.window.first)
  return accounting.goodput, f"since round {first:,}"
