"""Formats the progress line of every launcher."""

import pathlib
from collections.abc import Iterable
from typing import NamedTuple

from ddiloco.config import Config, StopConfig
from ddiloco.protocol._data_order.coverage import Coverage
from ddiloco.protocol._interval import numbering
from ddiloco.protocol._interval import pace as pace_lib
from ddiloco.protocol._pacing import wording
from ddiloco.protocol._steering import course
from ddiloco.protocol.messages import Commit, Member
from ddiloco.report._display import losses, time_left
from ddiloco.report._display.time_left import Position
from ddiloco.report.formats import count

_USUAL_SHARE = 0.9  # of a learner's work that is merged, at least
_SHARES_MAX = 4  # that a line lists one by one
_REPEATED_EPOCHS = 0.05  # of samples that were read again, before it is shown
_COUNT_MAX = 2**63  # Another process may have written any integer.


class Line(NamedTuple):
  """The progress of a run at one moment."""

  text: str
  done: float | None  # the share of the run; None if it has no limit


class Formatter:
  """Follows a run's commits, and describes the newest one."""

  def __init__(self, config: Config, workdir: pathlib.Path) -> None:
    self._config = config
    self._held_out = losses.HeldOutFile(workdir)
    self._estimator = time_left.Estimator()
    self._commit: Commit | None = None

  def note(self, commit: Commit | None, now_s: float) -> None:
    """Takes the newest commit. `now_s` is real time, also in a simulation."""
    self._commit = commit
    if commit is not None:
      self._estimator.note(_locate(commit), now_s)

  def format(
    self,
    now_s: float | None,
    *,
    speed: str = "",
    members: Iterable[Member] = (),
    coverage: Coverage | None = None,
  ) -> Line:
    """Returns the line: the usual figures, and then whatever is unusual.

    Without `now_s`, training has stopped, and there is no time left to give.
    """
    commit, interval = self._commit, self._config.sync.interval_steps
    stop, position = course.steered(self._config, commit).stop, _locate(commit)
    done = _measure_done(position, stop)
    usual = [
      *_describe_position(position, stop),
      *losses.describe(commit, self._config, self._held_out.read_newest()),
      speed,
    ]
    if commit is not None and now_s is not None:
      if course.is_ending(commit):
        usual.append("merging the last steps")
      elif left_s := self._estimator.estimate_s(stop, now_s):
        usual.append(time_left.describe(left_s))
    unusual = []
    if commit is not None:
      unusual = [
        _describe_absence(commit, self._config),
        _describe_shares(members),
        _describe_interval(commit, interval),
        _describe_repeats(coverage),
      ]
    phrases = ", ".join(filter(None, usual)), *unusual
    return Line("; ".join(filter(None, phrases)), done)


def _locate(commit: Commit | None) -> Position:
  counts = (numbering.get_round(commit), commit.tokens) if commit else (0, 0)
  return Position(*(min(max(n, 0), _COUNT_MAX) for n in counts))


def _measure_done(position: Position, stop: StopConfig) -> float | None:
  pairs = zip(position, (stop.rounds, stop.tokens), strict=True)
  shares = [min(done / limit, 1.0) for done, limit in pairs if limit]
  return max(shares, default=None)


def _describe_position(position: Position, stop: StopConfig) -> list[str]:
  t, tokens = position
  # A short run's closing rounds exceed its limit.
  rounds_max = f"/{stop.rounds}" if max(t, 1) <= stop.rounds else ""
  tokens_max = f" of {count(stop.tokens)}" if stop.tokens else ""
  return [f"round {t}{rounds_max}", f"{count(tokens)}{tokens_max} tokens"]


def _describe_absence(commit: Commit, config: Config) -> str:
  """Counts the learners of the last interval, if some are missing."""
  active = len(losses.list_active(commit, config.sync.interval_steps))
  planned = config.learners.count
  return f"{active} of {planned} learners" if 0 < active < planned else ""


def _describe_shares(members: Iterable[Member]) -> str:
  """Gives the merged share of each learner's work, if one of them is low."""
  present = sorted((x for x in members if not x.left), key=lambda x: x.learner)
  shares = [x for x in map(wording.read_share, present) if x is not None]
  if min(shares, default=1) >= _USUAL_SHARE:
    return ""
  if len(shares) > _SHARES_MAX:
    return f"{min(shares):.0%} to {max(shares):.0%} of the work merged"
  return f"{', '.join(f'{x:.0%}' for x in shares)} of the work merged"


def _describe_interval(commit: Commit, first: int) -> str:
  """Gives the real H, if it differs from the configured one."""
  pace = pace_lib.read_commit(commit)
  now = pace, commit.round, commit.step_ns, first
  real, configured = (
    wording.compute_interval(*now),
    pace.find_interval(commit.round, first),
  )
  if wording.is_stretched(real, configured) or wording.find_lowered(*now):
    return wording.describe_pace(*now)
  return ""


def _describe_repeats(coverage: Coverage | None) -> str:
  """Gives the coverage and the epochs, once data is being repeated."""
  if coverage is None or coverage.epochs - coverage.coverage < _REPEATED_EPOCHS:
    return ""
  return coverage.text()
