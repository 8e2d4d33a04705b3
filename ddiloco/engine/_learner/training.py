"""Sums up the metrics of the steps that each update contains."""

import collections
import itertools
import math
import threading
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, SupportsFloat

import numpy as np

from ddiloco.protocol.learner_types import Encode
from ddiloco.protocol.messages import Contribution, Training

# The metrics of a step, in the order of the fields of `Training`.
_METRICS = ("loss", "grad_norm", "learning_rate")
_RATE = _METRICS.index("learning_rate")
_RATES_MAX = 1024  # of the newest steps, which stand for any earlier kept ones
_LARGEST = float(np.finfo(np.float32).max)


class _Sent(NamedTuple):
  """An update for an open round."""

  contributions: tuple[Contribution, ...]
  training: Training


class TrainingMeter:
  """The means of the metrics since each fragment was last overwritten."""

  def __init__(self, num_fragments: int) -> None:
    self._sums = np.zeros((num_fragments, len(_METRICS)))
    self._counts = np.zeros((num_fragments, len(_METRICS)), np.int64)
    self._newest: list[float | None] = [None] * len(_METRICS)
    self._sent: dict[int, _Sent] = {}
    self._rates = collections.deque[float](maxlen=_RATES_MAX)  # newest first
    # A step that was reported early is added by another thread.
    self._rates_lock = threading.Lock()

  def add_step(self, metrics: Mapping[str, float]) -> None:
    """Takes a step's metrics. One that is not finite counts as a huge one."""
    for i, name in enumerate(_METRICS):
      if name in metrics:
        self._newest[i] = value = make_finite(metrics[name])
        self._sums[:, i] += value
        self._counts[:, i] += 1
        if i == _RATE:
          with self._rates_lock:
            self._rates.appendleft(value)

  def restart(self, fragments: Iterable[int], kept_steps: int = 0) -> None:
    """Forgets the steps of fragments that a commit has overwritten.

    Steps that are kept still explain the next update's size by their rate.
    """
    with self._rates_lock:
      rates = list(itertools.islice(self._rates, kept_steps))
    for p in fragments:
      self._sums[p], self._counts[p] = 0.0, 0
      if rates:
        self._sums[p, _RATE] = sum(rates) / len(rates) * kept_steps
        self._counts[p, _RATE] = kept_steps

  def describe(
    self, command: Encode, harm: tuple[float, float] | None = None
  ) -> Training:
    """Returns the figures of an update; a repeated one keeps its own."""
    sent = self._sent.get(command.round)
    if sent is not None and sent.contributions == command.contributions:
      return sent.training
    p = command.contributions[0].fragment
    columns = zip(self._sums[p], self._counts[p], self._newest, strict=True)
    # The metrics of an update's only step may not have arrived yet.
    loss, norm, rate = (_round(x / n) if n else last for x, n, last in columns)
    harm = harm and (_round(harm[0]), _round(harm[1]))
    training = Training(loss, norm, rate, harm=harm)
    self._sent[command.round] = _Sent(command.contributions, training)
    return training

  def settle(self, t: int) -> None:
    """Forgets the update for a round that has been decided."""
    self._sent.pop(t, None)


def make_finite(value: float) -> float:
  """Returns a metric within the range of float32; the largest if not finite."""
  value = value if math.isfinite(value) else _LARGEST
  return min(max(value, -_LARGEST), _LARGEST)


def relate_errors(
  errors: Sequence[SupportsFloat], norms: Sequence[int]
) -> float | None:
  """Returns the relative compression error of an update, if it has one.

  `errors` are the norms of what was left out, and `norms` are in 1e-9.
  """
  error, norm = math.hypot(*map(float, errors)), math.hypot(*norms) * 1e-9
  is_known = errors and norm and math.isfinite(error)
  return _round(error / norm) if is_known else None


def _round(value: float) -> float:
  """Keeps six digits, which saves bytes in every event log."""
  return float(f"{value:.6g}")
