"""Finds the newest training loss and held-out loss of a run."""

import math
import pathlib
import statistics
from collections.abc import Mapping
from typing import NamedTuple

from ddiloco.config import Config
from ddiloco.protocol._guard import conduct
from ddiloco.protocol._guard.losses import is_known
from ddiloco.protocol._guard.scales import LOSS_UNIT
from ddiloco.protocol._interval import numbering
from ddiloco.protocol.messages import Commit, Conduct
from ddiloco.report import _units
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
  return HeldOut(t, float(loss), _units.is_estimated(line), _is_per_byte(line))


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
  return _units.are_known(config) or bool(held_out and held_out.is_per_byte)


def describe(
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
