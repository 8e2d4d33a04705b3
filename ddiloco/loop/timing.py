"""Paces a user's loop, and reports its pauses and the share that is merged.

The loop may run one step ahead of its devices, and no further. It can then load
a batch while the devices work. Without a limit, a learner would take its rate
of dispatch for its speed, and send its updates far too early.

The loop is told the real H, how much of its work is merged, and how much of its
time `Island.step` keeps it from training. A pause begins when the loop's own
step has finished on the device, and ends when `Island.step` returns. So it
includes no wait for that step, and no work that overlaps it.

To measure the pauses, time is divided into periods of at least H rounds, in
which every fragment is due. The first period is left out, because the loop
still compiles. The median of the next three is logged, so that one stall or
evaluation does not count. Nothing is measured after that, until H has halved or
doubled. The warm-up of H is not measured either, because its more frequent
pauses do not last.
"""

import dataclasses
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.live.log import logger
from ddiloco.loop.leaves import Leaf, Leaves, dtype_of, on_device
from ddiloco.loop.observers import LoopStep, Observer
from ddiloco.loop.pending import Pending
from ddiloco.loop.place import announce
from ddiloco.protocol import timing
from ddiloco.protocol.rules import PERMILLE
from ddiloco.report import same_batches

# A learner's first steps are waited for: they may compile, and its estimate of
# the step time starts from them.
_WAITED_STEPS = 5
_NUMBERS = (jax.Array, np.ndarray, np.generic, int, float)
Marker = jax.Array | Pending  # It is ready when its step is.


def metrics_of(loss: Any) -> dict[str, Leaf]:
  """The argument `loss` of a step, by name; `TypeError` if it is no number."""
  if loss is None:
    return {}
  named = dict(loss) if isinstance(loss, Mapping) else {"loss": loss}
  for name, value in named.items():
    if isinstance(value, float | Pending):
      continue
    if isinstance(value, _NUMBERS):
      dtype = dtype_of(value)
      kinds = jnp.floating, jnp.integer, jnp.bool_
      if np.size(value) and any(jnp.issubdtype(dtype, x) for x in kinds):
        continue
    try:
      named[name] = float(value)
    except (TypeError, ValueError) as error:
      raise TypeError(
        f"loss has {name!r} as {value!r:.80}. Give a number, an array of "
        "numbers to average, or a dict of these with the key 'loss'."
      ) from error
  return {str(name): value for name, value in named.items()}


class DispatchLimiter:
  """Waits for the step before the one that is handed in."""

  def __init__(self, wait: Callable[[Marker], Any]) -> None:
    """Takes the function that waits for an array."""
    self._wait, self._steps = wait, 0
    self.marker: Marker | None = None  # of the newest step
    self._metrics: dict[str, Leaf] = {}
    self._owed: list[str] = []  # the metrics that the last step has left out
    self._first_losses: list[float] | None = []  # None: they have been taken

  def step(
    self, marker: Marker | None, metrics: dict[str, Leaf]
  ) -> dict[str, float]:
    """Returns the step's metrics, or the previous ones if it is not done."""
    self._steps += 1
    is_early = self._steps <= _WAITED_STEPS
    if (awaited := marker if is_early else self.marker) is not None:
      self._wait(awaited)
    newest, self._owed = {x: self._metrics[x] for x in self._owed}, []
    for name, value in metrics.items():
      if is_early or _is_ready(value):
        newest[name] = value
      elif name in self._metrics:
        newest[name] = self._metrics[name]
      elif isinstance(value, Pending):
        self._owed.append(name)
      else:  # The next step may donate it.
        newest[name] = value
    means = {name: self._mean(value) for name, value in newest.items()}
    if self._first_losses is not None and "loss" in self._metrics:
      if (loss := self._mean(self._metrics["loss"])) is not None:
        self._first_losses.append(loss)
    self.marker, self._metrics = marker, metrics
    return {name: x for name, x in means.items() if x is not None}

  def take_first_losses(self) -> list[float] | None:
    """Returns the first steps' losses, once, when there are enough of them.

    Unlike the metrics that `step` returns, they do not depend on the timing.
    """
    losses = self._first_losses
    if losses is None or len(losses) < same_batches.STEPS:
      return None
    self._first_losses = None
    return losses[: same_batches.STEPS]

  def _mean(self, value: Leaf) -> float | None:
    if isinstance(value, float):
      return float(value)
    if isinstance(value, jax.Array):
      if value.is_deleted():  # a later step has donated it
        return None
      self._wait(value)
      if not (value.is_fully_addressable or value.is_fully_replicated):
        value = [np.asarray(shard.data) for shard in value.addressable_shards]
    return float(np.asarray(value, np.float64).mean())


def _is_ready(value: Leaf) -> bool:
  return not hasattr(value, "is_ready") or value.is_ready()


def make_marker(before: Leaves, after: Leaves) -> jax.Array | None:
  """A scalar that is ready when the step is; the next step cannot donate it.

  A step's results come together, so the last new one stands for them all.
  """
  for name, leaf in reversed(after.items()):
    is_new = leaf is not before[name] and isinstance(leaf, jax.Array)
    if is_new and leaf.size and jnp.issubdtype(leaf.dtype, jnp.floating):
      alone = leaf.sharding.num_devices == 1
      return _corner(on_device(leaf if alone else leaf.addressable_data(0)))
  return None


@jax.jit
def _corner(array: jax.Array) -> jax.Array:
  return jax.lax.slice(array, (0,) * array.ndim, (1,) * array.ndim)


_SHARE_MAX = 0.1  # of the loop's time; more gets a warning
_PERIOD_MIN_S = 2.0
_PERIODS = 3
_PAUSE_CHANGE_FACTOR = 2  # of H, for another measurement


@dataclasses.dataclass(slots=True)
class _Period:
  begin_s: float
  first_round: int
  steps: int = 0
  paused_s: float = 0.0
  # Once it has ended:
  share: float = 0.0
  real_interval: int = 0  # steps between two merges of a fragment


class PauseLog(Observer):
  """Logs the pauses' share of a loop's time, and warns once if it is large."""

  def __init__(
    self,
    wait: Callable[[Marker], object],
    clock: Callable[[], float] = time.monotonic,
  ) -> None:
    """Takes the function that waits for an array, and a clock in seconds."""
    self._wait, self._clock = wait, clock
    self._watcher = ThreadPoolExecutor(1, "pauses")
    self._begin_s = 0.0
    self._step_end_s: Future[float] | None = None  # if the step was running
    self._periods: list[_Period] = []  # The last one is open.
    self._logged_interval = 0  # H at the last line; 0 while measuring
    self._has_warned = False

  def before_step(self, step: LoopStep) -> None:
    """See `Observer`."""
    self.begin(step.marker)

  def after_step(self, step: LoopStep) -> None:
    """See `Observer`."""
    assert step.progress is not None
    state = step.progress.state
    if state.pace.find_warmup_interval(state.seen):
      self.discard()
    elif not state.done:
      self.end(state.learner, step.round, step.interval)

  def begin(self, marker: Marker | None = None) -> None:
    """Begins a pause now, or as soon as the step's marker is ready."""
    self._begin_s, self._step_end_s = self._clock(), None
    if self._logged_interval or marker is None:
      return
    if not _is_ready(marker):
      self._step_end_s = self._watcher.submit(self._await_step, marker)

  def _await_step(self, marker: Marker) -> float:
    self._wait(marker)
    return self._clock()

  def discard(self) -> None:
    """Ends a pause of the warm-up; the measurement starts anew after it."""
    self._periods = []

  def end(self, learner: int, t: int, interval: int) -> None:
    """Ends the pause. The run is at round t, with H = `interval`."""
    if self._logged_interval:
      low, high = sorted((interval, self._logged_interval))
      if high >= _PAUSE_CHANGE_FACTOR * low:
        self._logged_interval = 0
      return
    now_s = self._clock()
    if not self._periods:
      self._periods.append(_Period(now_s, t))
      return
    period = self._periods[-1]
    period.steps += 1
    period.paused_s += self._measure_pause_s(now_s)
    elapsed_s = now_s - period.begin_s
    if t - period.first_round < interval or elapsed_s < _PERIOD_MIN_S:
      return
    period.share = period.paused_s / elapsed_s
    rounds = t - period.first_round
    period.real_interval = round(period.steps * interval / rounds)
    if len(self._periods) <= _PERIODS:
      self._periods.append(_Period(now_s, t))
      return
    ranked = sorted(self._periods[1:], key=lambda x: x.share)
    self._log(learner, ranked[_PERIODS // 2], interval)
    self._periods, self._logged_interval = [], interval

  def _measure_pause_s(self, now_s: float) -> float:
    step_end_s = self._step_end_s
    if step_end_s is None:
      return now_s - self._begin_s
    # If the step has failed, the loop's next wait raises its error.
    if not step_end_s.done() or step_end_s.exception():
      return 0.0
    return max(now_s - step_end_s.result(), 0.0)

  def _log(self, learner: int, period: _Period, interval: int) -> None:
    text = (
      f"ddiloco learner {learner} pauses in island.step for "
      f"{period.share:.0%} of its time "
      f"({1e3 * period.paused_s / period.steps:.1f} ms a step, at H = "
      f"{period.real_interval})"
    )
    if period.share <= _SHARE_MAX or self._has_warned:
      announce(text)
      return
    self._has_warned = True
    logger.warning(
      "%s, and trains nothing meanwhile. To pause less, call island.step less "
      "often, with the tokens of several steps, or give a new run "
      'sync={"interval_steps": %d}. Both make merges rarer, so check the loss.',
      text,
      4 * max(interval, period.real_interval),
    )

  def close(self, *, has_failed: bool) -> None:
    """Ends the thread, without waiting for a step that may never finish."""
    self._watcher.shutdown(wait=False, cancel_futures=True)


_QUIET_INTERVALS = 4  # before the first line, and between two lines
_SHARE_CHANGE_FACTOR = 2  # of the real H, for another line


class ShareLog(Observer):
  """Logs a line once the pace has settled, and another when much changes."""

  def __init__(self) -> None:
    self._round: int | None = None  # of the last line, or of joining
    self._interval = 0  # as last logged
    self._has_warned = False

  def after_step(self, step: LoopStep) -> None:
    """See `Observer`."""
    assert step.progress is not None
    state, rules, advice = step.progress
    if self._round is None:
      self._round = state.round
    first = rules.schedule.interval
    permille = timing.compute_merged_permille(state)
    if permille is None or state.round < self._round + _QUIET_INTERVALS * first:
      return
    pace = state.pace, state.seen, state.fastest_ns, first
    interval, share = timing.compute_interval(*pace), permille / PERMILLE
    is_low = bool(advice) and share < timing.LOW_SHARE
    low, high = sorted((interval, self._interval))
    if high < _SHARE_CHANGE_FACTOR * low and is_low == self._has_warned:
      return
    self._round, self._interval, self._has_warned = (
      state.round,
      interval,
      is_low,
    )
    text = (
      f"ddiloco learner {state.learner} has {share:.0%} of its recent work "
      f"merged, at {timing.describe_pace(*pace)}"
    )
    if is_low:
      logger.warning("%s: %s", text, advice)
    else:
      announce(text)
