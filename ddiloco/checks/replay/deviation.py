"""Compares a replay with its run by distance, where the bits cannot match.

Another processor or library rounds differently. Two distances remain:

- The parameters of the newest commit, in proportion to how far training moved
  them. The run has only checksums of older ones. Training amplifies rounding
  differences, so this distance grows with the length of the replay.
- The loss of every inner step, which the event logs record. It stays close.

A comparison by distance passes if one of these holds:

- The replayed parameters differ from the run's newest ones by at most 5% of the
  distance that training moved them.
- The losses of the inner steps differ by at most 1% on average.

The result has both figures under `deviation`. `recomputed` counts the rounds,
and `matched` counts those with the same bits.

The arrays of another code version's event logs must match bit for bit if the
processor type and the libraries are the same, and `XLA_FLAGS` has no compiler
flags. Otherwise they are compared by distance.

Distances show a wrong model, wrong data or a broken history, but not one
slightly wrong update. With compression, correct parameters can deviate by 20%
after a few hundred rounds, so the losses decide.
"""

import json
import math
from typing import NamedTuple

import numpy as np

from ddiloco.algo.fragments import Layout
from ddiloco.checks.replay.history import BadTape, History, Life
from ddiloco.engine.loading import make_downlink
from ddiloco.engine.ports import run_calls
from ddiloco.engine.records import read_commit, read_params
from ddiloco.protocol import keys, numbering
from ddiloco.protocol.messages import Commit
from ddiloco.store.interface import Exchange

# Keys in the replay's own exchange; a fragment's number follows.
START = "start/"
_STORED = "stored/"
_LOSSES = "losses/"  # An incarnation's name follows.
_PARAMETERS_MAX = 0.05
_LOSS_MAX = 0.01
_HUGE_LOSS = 1e30  # how an event log records a loss that is not finite


class Deviation(NamedTuple):
  """How far a replay is from its run, as shares."""

  parameters: float  # |replayed - stored| / |stored - start|
  loss: float | None  # sum |replayed - recorded| / sum |recorded|, if any

  @property
  def is_small(self) -> bool:
    """Whether rounding explains it."""
    same_losses = self.loss is not None and self.loss <= _LOSS_MAX
    return same_losses or self.parameters <= _PARAMETERS_MAX

  def __str__(self) -> str:
    loss = "" if self.loss is None else f", and the losses by {self.loss:.3%}"
    return (
      f"The newest parameters deviate by {self.parameters:.3%} of the distance "
      f"that training moved them{loss}. The replay passes if the parameters "
      f"are within {_PARAMETERS_MAX:.0%} or the losses within {_LOSS_MAX:.0%}."
    )


class Losses:
  """Sums up how the replayed losses differ from those in one event log."""

  def __init__(self) -> None:
    self._last = 0, 0.0  # the replayed step, and its loss
    self._off = self._total = 0.0

  def replayed(self, step: int, loss: float) -> None:
    """Takes the loss of a step, which comes before its record."""
    self._last = step, loss

  def recorded(self, step: int, loss: float) -> None:
    """Takes the recorded loss of a step."""
    if step == self._last[0]:
      # One step that diverged must not outweigh all the others.
      scale = min(abs(loss), abs(self._last[1]))
      self._off += min(abs(self._last[1] - loss), scale)
      self._total += scale if scale < _HUGE_LOSS else 0.0

  def save(self, log: Life, scratch: Exchange) -> None:
    """Leaves the sums for `measure`, which may run in another process."""
    key = f"{_LOSSES}{log.header.actor}.{log.incarnation}"
    scratch.put(key, json.dumps([self._off, self._total]).encode())


def _params(
  history: History, exchange: Exchange, commit: Commit, p: int
) -> bytes:
  layout = Layout.from_json(json.loads(history.genesis.layout))
  job = read_params(
    p, commit.fragments[p], make_downlink(history.config, layout)
  )
  params: bytes = run_calls(job, exchange)
  return params


def keep_stored(history: History, run: Exchange, scratch: Exchange) -> None:
  """Copies the run's newest parameters, before a live run deletes them."""
  for p in range(len(history.newest.fragments)):
    try:
      scratch.put(f"{_STORED}{p}", _params(history, run, history.newest, p))
    except ValueError as error:
      t = numbering.get_round(history.newest)
      raise BadTape(
        f"the parameters of round {t}, with which the replay is compared, "
        f"cannot be read: {error}."
      ) from error


def measure(history: History, scratch: Exchange) -> Deviation:
  """Measures a finished replay, whose exchange is `scratch`."""

  def read(key: str) -> bytes:
    item = scratch.get(key)
    assert item is not None, key
    return item.value

  t = history.newest.round
  commit, _ = read_commit(read(keys.commit(t)), t, history.first.run_id)
  off = moved = 0.0
  for p in range(len(commit.fragments)):
    stored = read(f"{_STORED}{p}")
    off += _squared_distance(_params(history, scratch, commit, p), stored)
    moved += _squared_distance(read(f"{START}{p}"), stored)
  sums = [json.loads(read(key)) for key in scratch.list(_LOSSES)]
  loss_off, loss_total = (sum(x[i] for x in sums) for i in (0, 1))
  loss = loss_off / loss_total if loss_total else None
  return Deviation(math.sqrt(off / (moved or 1.0)), loss)


def _squared_distance(one: bytes, other: bytes) -> float:
  difference = np.frombuffer(one, "<f4") - np.frombuffer(other, "<f4")
  return float(np.sum(np.square(difference), dtype=np.float64))
