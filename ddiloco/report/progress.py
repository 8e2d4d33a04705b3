"""Shows the progress of a run, in the same way for every launcher.

The progress line has the newest training loss and held-out loss, and the real
time until the run ends, which is estimated from the commits that were seen. It
goes to standard error: in place on a terminal, and otherwise as separate lines.
A long line is broken between its phrases.
"""

import collections
import dataclasses
import math
import pathlib
import re
import shutil
import statistics
from collections.abc import Iterable, Mapping
from typing import IO, NamedTuple

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from ddiloco.config import Config, StopConfig
from ddiloco.protocol import course, numbering, rules, timing
from ddiloco.protocol import pace as pace_lib
from ddiloco.protocol.coverage import Coverage
from ddiloco.protocol.guard import conduct
from ddiloco.protocol.guard.conduct import LOSS_UNIT, is_known
from ddiloco.protocol.messages import Commit, Conduct, Member
from ddiloco.report import wording
from ddiloco.report.formats import count
from ddiloco.report.wording import printable
from ddiloco.report.workdir import EVALUATIONS, read_lines

# A learner reports a loss that is not finite as the largest float32, and may
# average that with the losses of other steps.
_LOSS_MAX = 10**30


class HeldOut(NamedTuple):
  """The held-out loss of the merged model, in the unit of its program."""

  round: int
  loss: float  # NaN if it is not finite
  is_estimated: bool = False  # The size of the text was estimated.
  is_per_byte: bool = False  # The built-in model's evaluation has measured it.


def parse_evaluation(line: Mapping[str, object]) -> HeldOut | None:
  """Returns the merged model's loss in a line of eval.jsonl, if it has one."""
  t, loss = line.get("round"), line.get("loss", "")
  if line.get("of", "syncer") != "syncer" or type(t) is not int:
    return None
  if loss is None:  # The reader turns a number that is not finite into None.
    return HeldOut(t, math.nan)
  if not isinstance(loss, int | float):
    return None
  if not abs(loss) < _LOSS_MAX:
    return HeldOut(t, math.nan)
  return HeldOut(t, float(loss), wording.is_estimated(line), _is_per_byte(line))


def _is_per_byte(line: Mapping[str, object]) -> bool:
  """Also recognizes the built-in model inside a user's own program."""
  loss, bits = line.get("loss"), line.get("bits_per_byte")
  if not (isinstance(loss, float) and isinstance(bits, float)):
    return False
  return "loss_per_token" in line and math.isclose(loss, bits * math.log(2))


class HeldOutFile:
  """The evaluations in a workdir, read again whenever their file has grown."""

  def __init__(self, workdir: pathlib.Path) -> None:
    self._path = workdir / EVALUATIONS
    self._size = 0
    self._losses: list[HeldOut] = []

  def read(self) -> list[HeldOut]:
    """Returns the losses in the order in which they were measured."""
    try:
      size = self._path.stat().st_size
    except OSError:
      return self._losses
    if size != self._size:
      found = map(parse_evaluation, read_lines(self._path, []))
      self._size, self._losses = size, [x for x in found if x is not None]
    return self._losses

  def read_newest(self) -> HeldOut | None:
    """Returns the last measurement of the highest round."""
    return max(reversed(self.read()), key=lambda x: x.round, default=None)


def list_active(commit: Commit, interval: int) -> list[Conduct]:
  """Returns the learners with an update in the last `interval` rounds."""
  oldest = max(numbering.get_round(commit) - interval, 1)
  since = numbering.find_global_step(numbering.get_warmup(commit), oldest)
  records = conduct.read(commit).learners
  return [x for x in records if x.round >= since and not x.excluded]


def is_finite(record: Conduct) -> bool:
  """Whether all steps of a learner's newest update had a finite loss."""
  return abs(record.loss) < _LOSS_MAX * LOSS_UNIT


def compute_training_loss(commit: Commit, interval: int) -> float | None:
  """Returns the mean loss of the active learners; None if none reports one.

  A learner whose newest update was refused counts only if all of them were.
  """
  known = [x for x in list_active(commit, interval) if is_known(x)]
  accepted = [x for x in known if x.refused_round != x.round] or known
  if not accepted:
    return None
  if not all(map(is_finite, accepted)):
    return math.nan
  return statistics.fmean(x.loss / LOSS_UNIT for x in accepted)


def has_units(config: Config, held_out: HeldOut | None) -> bool:
  """Whether the training loss is per token, and the held-out loss per byte."""
  return wording.are_known(config) or bool(held_out and held_out.is_per_byte)


def describe_losses(
  commit: Commit | None, config: Config, held_out: HeldOut | None
) -> list[str]:
  """Returns a phrase for each of the two losses that is known."""
  phrases, interval = [], config.sync.interval_steps
  token, byte = ("/token", "/byte") if has_units(config, held_out) else ("", "")
  training = None if commit is None else compute_training_loss(commit, interval)
  if training is not None:
    phrases.append(f"loss {_format(training, token)}")
  if held_out is not None:
    loss = "~" * held_out.is_estimated + _format(held_out.loss, byte)
    phrases.append(f"held-out {loss} at round {held_out.round}")
  return phrases


def _format(loss: float, unit: str) -> str:
  """Four significant digits, so that the line keeps its width."""
  if not math.isfinite(loss):
    return "not finite"
  return f"{loss:#.4g}".rstrip(".") + unit


# The speed is that of the later half of the time so far, within these bounds.
# So it soon forgets a slow start, and follows learners that join or leave.
_WINDOW_MIN_S, _WINDOW_MAX_S = 15.0, 900.0
_SAMPLES = 64  # in a window, at most
_SPAN_MIN_S = 2.0  # A shorter time says nothing about the speed.
# After this time and this many usual gaps without a commit, the end is unknown.
_STALL_MIN_S, _STALL_GAPS = 20.0, 5
_LEFT_MAX_S = 100 * 365 * 86400


class Position(NamedTuple):
  """How far a run is."""

  round: int
  tokens: int


class _Sample(NamedTuple):
  at_s: float
  position: Position


class Estimator:
  """Measures the speed between new commits, on the caller's clock.

  The commit that it sees first may be old, as in a resumed run. It does not
  count, and neither does the start-up time until the next one.
  """

  def __init__(self) -> None:
    self._seen: Position | None = None
    self._begun_s = 0.0
    self._samples = collections.deque[_Sample]()

  def note(self, position: Position, now_s: float) -> None:
    """Takes the newest commit's position, which need not have changed."""
    before, self._seen, samples = self._seen, position, self._samples
    if before is None or position.round == before.round:
      return
    if position.round < before.round:  # The run was replaced.
      samples.clear()
      return
    if not samples:
      self._begun_s = now_s
    half_s = (now_s - self._begun_s) / 2
    window_s = min(max(half_s, _WINDOW_MIN_S), _WINDOW_MAX_S)
    if len(samples) > 1:
      if samples[-1].at_s - samples[-2].at_s < window_s / _SAMPLES:
        samples.pop()
    samples.append(_Sample(now_s, position))
    while len(samples) > 2 and now_s - samples[0].at_s > window_s:
      samples.popleft()

  def estimate_s(self, stop: StopConfig, now_s: float) -> float | None:
    """Returns the seconds until the first limit; None if that is unknown."""
    if len(self._samples) < 2:
      return None
    first, last = self._samples[0], self._samples[-1]
    span_s, quiet_s = last.at_s - first.at_s, now_s - last.at_s
    gap_s = span_s / (len(self._samples) - 1)
    if span_s < _SPAN_MIN_S or quiet_s > max(_STALL_MIN_S, _STALL_GAPS * gap_s):
      return None
    limits = stop.rounds, stop.tokens
    estimates_s = [
      max(limit - done, 0) / (done - earlier) * span_s
      for limit, earlier, done in zip(
        limits, first.position, last.position, strict=True
      )
      if limit and done > earlier
    ]
    left_s = min(estimates_s, default=_LEFT_MAX_S)
    return left_s if left_s < _LEFT_MAX_S else None


def describe_time_left(left_s: float) -> str:
  """Returns a time left, no more exactly than an estimate deserves."""
  if left_s < 99.5:
    return f"{max(left_s, 1):.0f} s left"
  hours, minutes = divmod(round(left_s / 60), 60)
  if hours >= 48:
    days, hours = divmod(round(left_s / 3600), 24)
    return f"{days:,} d {hours} h left"
  return f"{hours} h {minutes} min left" if hours else f"{minutes} min left"


# A comma also separates the shares in "80%, 95% of the work merged".
_BETWEEN_PHRASES = re.compile(r"(?<=;) |(?<=[^%],) |(?<=%,) (?![0-9]+%)")


def wrap(text: str, width: int) -> str:
  """Returns the text in lines of this width. A longer phrase stays whole."""
  first, *phrases = _BETWEEN_PHRASES.split(text)
  lines = [first]
  for phrase in phrases:
    if len(lines[-1]) + 1 + len(phrase) <= width:
      lines[-1] += f" {phrase}"
    else:
      lines.append(phrase)
  return "\n".join(lines)


def wrap_for_terminal(text: str, stream: IO[str] | None) -> str:
  """Wraps the text if the stream is a terminal. A pipe gets one line."""
  if stream is None or not stream.isatty():
    return text
  return wrap(text, shutil.get_terminal_size().columns)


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
    self._held_out = HeldOutFile(workdir)
    self._estimator = Estimator()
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
    config, position = course.steered(self._config, commit), _locate(commit)
    last = rules.find_last_round(
      dataclasses.replace(config, sync=self._config.sync)
    )
    stop = dataclasses.replace(config.stop, rounds=last)
    done = _measure_done(position, stop)
    usual = [
      *_describe_position(position, stop),
      *describe_losses(commit, self._config, self._held_out.read_newest()),
      speed,
    ]
    if commit is not None and now_s is not None:
      if course.is_ending(commit):
        usual.append("merging the last steps")
      elif left_s := self._estimator.estimate_s(stop, now_s):
        usual.append(describe_time_left(left_s))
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
  active = len(list_active(commit, config.sync.interval_steps))
  planned = config.learners.count
  return f"{active} of {planned} learners" if 0 < active < planned else ""


def _describe_shares(members: Iterable[Member]) -> str:
  """Gives the merged share of each learner's work, if one of them is low."""
  present = sorted((x for x in members if not x.left), key=lambda x: x.learner)
  shares = [x for x in map(timing.read_share, present) if x is not None]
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
    timing.compute_interval(*now),
    pace.find_interval(commit.round, first),
  )
  if timing.is_stretched(real, configured) or timing.find_lowered(*now):
    return timing.describe_pace(*now)
  return ""


def _describe_repeats(coverage: Coverage | None) -> str:
  """Gives the coverage and the epochs, once data is being repeated."""
  if coverage is None or coverage.epochs - coverage.coverage < _REPEATED_EPOCHS:
    return ""
  return coverage.text()


_FRAME_EVERY_S = 0.25
_LINE_EVERY_S = 5.0
_BAR_WIDTH_MAX = 60


class Screen:
  """A bar and a line on a terminal that can redraw, and plain lines elsewhere.

  All times are readings of the caller's clock.
  """

  def __init__(self, now_s: float, *, transient: bool = False) -> None:
    """If `transient`, the last frame is erased at the end."""
    self._console = Console(stderr=True, force_jupyter=False)
    self._live: Live | None = None
    if self._console.is_interactive:  # not with TERM=dumb
      self._live = Live(
        console=self._console, auto_refresh=False, transient=transient
      )
    self._begun_s = self._shown_s = now_s

  def __enter__(self) -> Screen:
    if self._live is not None:
      self._live.start()
    return self

  def __exit__(self, *error: object) -> None:
    if self._live is not None:
      self._live.stop()

  @property
  def redraws(self) -> bool:
    """Whether each line replaces the one before."""
    return self._live is not None

  def is_due(self, now_s: float) -> bool:
    """Whether it is time to show the progress again."""
    every_s = _FRAME_EVERY_S if self.redraws else _LINE_EVERY_S
    return now_s - self._shown_s >= every_s

  def show(self, line: Line, now_s: float, table: Table | None = None) -> None:
    """Shows the progress. Only a terminal gets the bar and the table."""
    self._shown_s = now_s
    text = f"[{now_s - self._begun_s:5.0f} s] {line.text}"
    if self._live is None:
      self.say(wrap_for_terminal(text, self._console.file))
      return
    text = wrap(printable(text), self._console.width)
    parts: list[RenderableType] = [Text(text)]
    if line.done is not None:
      parts.insert(0, self._draw_bar(line.done))
    if table is not None:
      parts.append(table)
    self._live.update(Group(*parts), refresh=True)

  def say(self, text: str) -> None:
    """Prints a line that stays on the screen."""
    if self._live is None:
      print(printable(text), file=self._console.file, flush=True)
    else:
      self._console.print(Text(printable(text)), soft_wrap=True)

  def _draw_bar(self, done: float) -> Table:
    percent = f"{int(100 * done):3d}%"  # rounded down, so that 100% is the end
    width = min(self._console.width - len(percent) - 1, _BAR_WIDTH_MAX)
    row = Table.grid(padding=(0, 1))
    row.add_row(percent, ProgressBar(1.0, done, width=max(width, 1)))
    return row
