"""A learner's side of the guard: its losses, its verdicts and its exclusion.

The learner sums up the metrics of the steps that each update contains, and
measures whether its own steps have raised its loss.

A loss rises with a fault, but also with new data or a changing objective. To
tell them apart, a program's learner runs a probe, which takes some steps from
the merged model (`engine.learner.step_checks`). Its steps do harm if the loss
of its own parameters is clearly above that loss, and also above its peers'
losses. The second condition is for a plateau, where an average of models is
better than each of them.

- A loss counts as higher if it exceeds the other by the margin
  (`protocol.guard.conduct`), and by half of the noise between batches. That
  noise is bounded by what it was before the rise or is on the merged model,
  because a diverged learner's loss varies as much as it has risen.
- A probe begins when the median of the last 8 losses is higher than the peers'
  loss and the reference. That is the first loss, or the merged model's in the
  last probe, and falls with the median of 32 steps. Each probe that finds
  nothing makes the next one wait for a larger rise, by up to 1.5 times the
  noise. So a noisy loss costs few probes.
- It takes blocks of four steps, and compares the medians. It finds a harm if
  the own loss is higher with two standard errors to spare, and takes at most
  four blocks. The losses that set it off are not used, because they were chosen
  for being high.
- Both losses are measured on the same batches.
- While the steps do harm, the probe is repeated after every H steps, and the
  losses of those steps count too. Only the third such result in a row allows a
  dismissal. A fresh optimizer's first steps can do harm, and a slow learner
  would otherwise be dismissed before it has measured again.
- A diverging program would spoil the model before a probe ends. So a probe also
  begins when the updates jump in size, and they wait for its result
  (`protocol.guard.limits`). It is repeated for up to two intervals, until it
  finds a harm or an own loss that is no higher. A strict guard scales those
  updates down instead.

A user's loop cannot repeat a step, so it has no proof of a harm. Only a strict
guard or `sync.dismiss_loops` lets it guess. Its loss then counts as high if it
is clearly above the first losses of the run, and 1.5 times its peers'. New data
can make it high at once, but it then falls. So the steps do harm only if the
loss rises clearly above what it was in its first five high steps. The harm
lasts until the loss is no longer high. A faulty loop's loss dips when the
merged model overwrites its steps, so for 32 more steps a high loss is a harm at
once. A loop without peers never finds one.

Both methods use medians, which ignore a single hard batch. A loop's median is
that of five losses.
"""

import collections
import itertools
import math
import statistics
import threading
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, SupportsFloat

import numpy as np
from msgspec.structs import replace

from ddiloco.config.types import SECOND_NS
from ddiloco.engine import startup, steering
from ddiloco.engine.actor import Place
from ddiloco.engine.learner.step_checks import MERGED_LOSS
from ddiloco.engine.ports import Job, Pause
from ddiloco.engine.startup import Newest
from ddiloco.engine.watchdog import REST_MAX_NS, IdleMeter
from ddiloco.protocol import numbering, timing
from ddiloco.protocol.guard import conduct, findings, limits
from ddiloco.protocol.guard.conduct import LOSS_UNIT, to_integer
from ddiloco.protocol.learner import DISMISSED
from ddiloco.protocol.learner_types import Encode
from ddiloco.protocol.messages import (
  Commit,
  Conduct,
  Contribution,
  Health,
  Training,
)
from ddiloco.protocol.rules import Rules
from ddiloco.protocol.schedule import make_schedule

_RECENT_STEPS, _USUAL_STEPS = 8, 32
_BLOCK_STEPS, _BLOCKS_MAX = 4, 4
# Two standard errors of a median of one loss, over the median change of a loss.
_ERROR_OVER_NOISE = 2.5
_NOISE_OVER_MERGED = 3  # A few steps tell the noise only roughly.
_PATIENCE_STEP, _PATIENCE_MAX = 0.25, 1.5
_LASTING_HARMS = 3


class LossProbe:
  """Follows the losses of one process of a program."""

  def __init__(self, interval: int) -> None:
    self._interval = max(interval, _RECENT_STEPS)
    self._patience = 0.0  # in units of the noise
    self._noise = 0.0  # the median change from one sound loss to the next
    self._missing = 0  # steps in a row without a loss
    self.peer_loss = -math.inf  # Only a loss above this can be a harm.
    self.does_help = False  # The last probe found its own loss no higher.
    self._reset(None)

  def _reset(self, harm: tuple[float, float] | None) -> None:
    self._harms: int = self._harms + 1 if harm else 0  # found in a row
    self._reference: float | None = None
    self._recent = collections.deque[float](maxlen=_USUAL_STEPS)
    self._own: list[float] = []  # for the next result
    self._merged: list[float] = []
    self._merged_left = 0  # steps that the block still needs
    # The loss of its own parameters and of the merged model, while it harms.
    self.harm = harm

  @property
  def wants_merged(self) -> bool:
    """Whether the next step should start from the merged model."""
    return self._merged_left > 0

  @property
  def is_lasting(self) -> bool:
    """Whether so many probes in a row have found harm that a restart is due."""
    return self._harms >= _LASTING_HARMS

  def add_own_loss(self, loss: float, health: Health) -> None:
    """Takes a finite loss of the own parameters, and the run's health."""
    self._missing = 0
    self._recent.append(loss)
    if self._merged_left or self.harm:
      self._own.append(loss)
    if not self._merged_left and self._is_due(health):
      self._begin_block()

  def add_merged_loss(self, loss: float, health: Health) -> None:
    """Takes a finite loss of the merged model, after the own one of a pair."""
    self._missing = 0
    # A live learner may have dispatched one more step than was wanted.
    if self.wants_merged:
      self._merged.append(loss)
      self._merged_left -= 1
      if not self._merged_left:
        self._compare(health)

  def add_missing_loss(self) -> None:
    """Takes a step without a loss, so that no probe or harm lasts for ever."""
    self._missing += 1
    if self._missing >= _USUAL_STEPS:
      self._reset(None)

  def begin(self) -> None:
    """Begins a probe whatever the loss, unless one is under way."""
    if not (self._merged_left or self.harm):
      self._begin_block()

  def _begin_block(self) -> None:
    self._merged_left = _BLOCK_STEPS

  def _is_due(self, health: Health) -> bool:
    if self.harm:
      return len(self._own) >= self._interval
    recent = list(self._recent)
    if self._reference is None:
      self._reference = recent[0]
    if len(recent) == _USUAL_STEPS:
      self._reference = min(self._reference, statistics.median(recent))
    if len(recent) < _RECENT_STEPS:
      return False
    self._noise = self._noise or min(_find_noise(recent), abs(self._reference))
    own = statistics.median(recent[-_RECENT_STEPS:])
    if own <= _add_noisy_margin(self._reference, self._noise, health):
      self._noise = _find_noise(recent)
    usual = max(self._reference, self.peer_loss)
    patience = self._patience * self._noise
    return own > _add_noisy_margin(usual, self._noise, health) + patience

  def _compare(self, health: Health) -> None:
    own, merged = statistics.median(self._own), statistics.median(self._merged)
    bound = _NOISE_OVER_MERGED * _find_noise(self._merged)
    noise = max(self._noise, min(_find_noise(self._recent), bound))
    excess = own - _add_noisy_margin(max(merged, self.peer_loss), noise, health)
    is_clear = abs(excess) >= self._estimate_error(noise)
    if not is_clear and len(self._merged) < _BLOCKS_MAX * _BLOCK_STEPS:
      self._begin_block()
      return
    does_harm = excess > 0 and (is_clear or self.harm is not None)
    if not does_harm:
      self._patience = min(self._patience + _PATIENCE_STEP, _PATIENCE_MAX)
    self._reset((own, merged) if does_harm else None)
    self._reference, self.does_help = merged, own <= merged

  def _estimate_error(self, noise: float) -> float:
    """Returns two standard errors of the difference of the medians."""
    share = 1 / len(self._merged)
    if not self.harm:
      pairs = zip(reversed(self._own), reversed(self._merged), strict=False)
      noise = min(noise, _find_noise(own - merged for own, merged in pairs))
    else:
      share += 1 / len(self._own)
    return _ERROR_OVER_NOISE * noise * math.sqrt(share)


def _find_noise(values: Iterable[float]) -> float:
  pairs = itertools.pairwise(values)
  return statistics.median(abs(after - before) for before, after in pairs)


def _add_noisy_margin(loss: float, noise: float, health: Health) -> float:
  margin = conduct.compute_margin(to_integer(loss, LOSS_UNIT), health)
  return loss + max(max(margin, 1) / LOSS_UNIT, noise / 2)


_STEPS, _DOUBT_STEPS = 5, 32
_ABOVE_PEERS = 0.5
_MISSING_STEPS_MAX = 32


class LossRise:
  """Follows the losses of one process of a loop, and never changes a step."""

  wants_merged = False
  is_lasting = True  # Every step measures a harm again.

  def __init__(self) -> None:
    self._recent = collections.deque[float](maxlen=_STEPS)
    self._first_high: list[float] = []
    self._doubt = 0  # losses that must not be high before a harm is forgotten
    self._missing = 0  # steps in a row without a loss
    self.peer_loss = math.inf  # not finite if there is none to compare with
    # The loss now and when it became high, while the steps do harm.
    self.harm: tuple[float, float] | None = None

  def add_own_loss(self, loss: float, health: Health) -> None:
    """Takes a finite loss, and the run's health."""
    self._missing = 0
    self._recent.append(loss)
    own = statistics.median_low(self._recent)
    if not self._is_high(own, health):
      self._doubt, self.harm = max(self._doubt - 1, 0), None
      if not self._doubt:
        self._first_high = []
    elif len(self._first_high) < _STEPS:
      self._first_high.append(own)
    elif self._doubt or own > _add_margin(max(self._first_high), health):
      self._doubt, self.harm = _DOUBT_STEPS, (own, self._first_high[0])

  def add_missing_loss(self) -> None:
    """Takes a step without a loss, so that no harm lasts for ever."""
    self._missing += 1
    if self._missing == _MISSING_STEPS_MAX:
      self.harm = None

  def _is_high(self, loss: float, health: Health) -> bool:
    firsts = [x.first_loss / LOSS_UNIT for x in health.learners if x.loss_count]
    if not (firsts and math.isfinite(self.peer_loss)):
      return False
    above_peers = self.peer_loss + _ABOVE_PEERS * abs(self.peer_loss)
    return loss > max(above_peers, _add_margin(max(firsts), health))


def _add_margin(loss: float, health: Health) -> float:
  margin = conduct.compute_margin(to_integer(loss, LOSS_UNIT), health)
  return loss + max(margin, 1) / LOSS_UNIT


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


_LOOK_EVERY_NS = SECOND_NS
_REQUEST_READ_NS = 2 * SECOND_NS + REST_MAX_NS
_SAY_EVERY_NS = 600 * SECOND_NS
_QUIET_INTERVALS = 100
# A probe answers for later jumps that are this close, and no more times larger.
_JUMP_INTERVALS, _JUMP_GROWTH = 2, 4


class DismissalWatch:
  """Finds out whether one incarnation of a learner has to end, and why."""

  def __init__(
    self, learner: int, incarnation: int, rules: Rules, *, repeats_steps: bool
  ) -> None:
    self._learner, self._incarnation, self._rules = learner, incarnation, rules
    self._health = Health()
    self._warmup: numbering.Warmup = ()
    self._quiet_until: dict[str, int] = {}  # a round, for each kind of warning
    interval = rules.schedule.interval
    self.probe = LossProbe(interval) if repeats_steps else LossRise()
    self.reason = ""  # for its `Stop`
    self._peer_loss: float | None = None
    self._was_unusual = False  # Its last judged update was limited or refused.
    self._has_jumped = False  # Its newest update was far larger than usual.
    self._jump_until = 0  # the round up to which the last probe answers
    self._least_norms: dict[int, int] = {}  # of each fragment, since that probe
    self._is_probe_due = False  # because of a jump
    self._measuring_steps = 0  # for which updates may still wait for that probe

  @property
  def is_doubtful(self) -> bool:
    """Whether its state is unfit for a peer, which no commit may show yet."""
    return self._was_unusual or self._has_jumped or bool(self.probe.harm)

  def note_commit(self, commit: Commit) -> None:
    """Takes the newest commit that the learner has seen."""
    self._health = health = conduct.read(commit)
    self._warmup = numbering.get_warmup(commit)
    peers = conduct.list_peers(
      health.learners, self._learner, commit.round, self._rules
    )
    self._peer_loss = conduct.find_peer_loss(peers, health)
    record = conduct.find(self._health, self._learner)
    is_own = record.life == self._incarnation
    self._was_unusual = is_own and conduct.was_unusual(record)
    # A readmitted learner may join at a commit that still calls it excluded.
    if self._incarnation <= record.dismissed_life:
      self.reason = f"{DISMISSED}, because {_explain(record, commit)}"

  def note_step(self, metrics: Mapping[str, float]) -> None:
    """Takes the metrics of a computed step."""
    rules, probe = self._rules, self.probe
    may_report = rules.is_strict or not rules.exempt
    if rules.outlier_permille and may_report and "loss" in metrics:
      self._add_losses(metrics)
    else:
      probe.add_missing_loss()
    if isinstance(probe, LossProbe):
      self._follow_jump(probe)

  def _follow_jump(self, probe: LossProbe) -> None:
    """Repeats the probe of a jump until it shows harm or help, for a while."""
    if self._is_probe_due:
      self._measuring_steps = _JUMP_INTERVALS * self._rules.schedule.interval
      self._is_probe_due = probe.does_help = False
    elif probe.harm or probe.does_help:
      self._measuring_steps = 0
    elif self._measuring_steps:
      self._measuring_steps -= 1
    if self._measuring_steps:
      probe.begin()

  def _add_losses(self, metrics: Mapping[str, float]) -> None:
    if self._peer_loss is not None:
      self.probe.peer_loss = self._peer_loss
    else:  # Without peers, only a large update can be harmful.
      is_large = self._was_unusual or self._has_jumped
      self.probe.peer_loss = -math.inf if is_large else math.inf
    self.probe.add_own_loss(make_finite(metrics["loss"]), self._health)
    if isinstance(self.probe, LossProbe) and MERGED_LOSS in metrics:
      merged = make_finite(metrics[MERGED_LOSS])
      self.probe.add_merged_loss(merged, self._health)

  def take_warning(self) -> str:
    """Returns what to tell the user about the updates, if it is due."""
    record = conduct.find(self._health, self._learner)
    interval = self._rules.schedule.interval
    if record.life != self._incarnation or self.reason:
      return ""
    finding = findings.judge_loss(record, self._health, record.round, interval)
    is_large = self._was_unusual or conduct.stays_large(record, interval)
    if is_large or record.idle:
      finding = findings.judge_updates(record, record.round, interval)
    if finding is None or record.round < self._quiet_until.get(finding.kind, 0):
      return ""
    self._quiet_until[finding.kind] = record.round + _QUIET_INTERVALS * interval
    return timing.convert_rounds(finding.text, self._warmup)

  def note_update(
    self,
    command: Encode,
    norms: Sequence[int],
    training: Training,
  ) -> Training:
    """Takes an update that is being sent; returns the figures to send."""
    rules = self._rules
    sizes = conduct.measure_scales(command.contributions, norms, (), training)
    self._has_jumped = any(
      limits.has_jumped(item.fragment, size, self._health, rules)
      for item, size in zip(command.contributions, sizes, strict=True)
    )
    if training.harm:
      self._jump_until = 0
    can_wait = rules.keeps_progress and not (rules.is_strict or training.harm)
    is_compared = self._peer_loss is not None
    if not (can_wait and is_compared and isinstance(self.probe, LossProbe)):
      return training
    self._note_norms(command, norms)
    return replace(training, is_measuring=self._is_measuring())

  def _is_measuring(self) -> bool:
    return self._is_probe_due or self._measuring_steps > 0

  def _note_norms(self, command: Encode, norms: Sequence[int]) -> None:
    """Asks for a probe of a jump, unless an earlier one answers for it."""
    is_new = command.round > self._jump_until
    for item, norm in zip(command.contributions, norms, strict=True):
      least = min(self._least_norms.get(item.fragment, norm), norm)
      is_new |= norm > _JUMP_GROWTH * least
      self._least_norms[item.fragment] = least
    if self._has_jumped:
      lasting = _JUMP_INTERVALS * self._rules.schedule.interval
      self._jump_until = command.round + lasting
      self._is_probe_due |= is_new and not self._measuring_steps
    if self._is_measuring():
      self._least_norms.clear()


def wait_until_admitted(
  place: Place, learner: int, newest: Newest
) -> Job[tuple[Newest, bool]]:
  """Waits while a learner is excluded and the run goes on.

  Returns:
    The newest commit, and whether the learner is still excluded.
  """
  said_ns, has_settled = None, False
  idle, rest_ns = IdleMeter(), 0
  while True:
    looked = yield from place.patient(_look(place, learner, newest))
    if looked is not None:
      newest, record, is_over = looked
      if is_over or not record.excluded:
        if is_over or has_settled or not is_excluded(newest.commit, learner):
          return newest, bool(record.excluded)
        # A syncer that has not read the request yet would dismiss the new
        # incarnation.
        has_settled = True
        yield Pause(_REQUEST_READ_NS)
        continue
    now_ns = yield Pause(_LOOK_EVERY_NS + rest_ns)
    rest_ns = idle.measure_rest_ns(now_ns, newest.commit.round)
    if looked and (said_ns is None or now_ns - said_ns >= _SAY_EVERY_NS):
      said_ns = now_ns
      place.log.warning(
        "learner %d does not train, because %s. It waits for the end of the "
        "run, or for: ddiloco steer --readmit=%d",
        learner,
        _explain(record, newest.commit),
        learner,
      )


def is_excluded(commit: Commit, learner: int) -> bool:
  """Whether a commit excludes a learner."""
  return bool(conduct.find(conduct.read(commit), learner).excluded)


def _look(
  place: Place, learner: int, newest: Newest
) -> Job[tuple[Newest, Conduct, bool]]:
  """The newest commit, the learner's record, and whether the run is over."""
  newest = yield from startup.find_newer(
    newest, make_schedule(place.config.sync)
  )
  where = place.config, newest.genesis, newest.commit
  standing = yield from steering.read(*where)
  is_over = yield from steering.is_over(*where)
  health = conduct.read(newest.commit)
  health = conduct.apply_requests(health, standing.changes)
  return newest, conduct.find(health, learner), is_over


def _explain(record: Conduct, commit: Commit) -> str:
  if record.excluded == "steer":
    return "it has been excluded with ddiloco steer"
  if not record.refused:
    return "it was excluded for a while"
  text, warmup = (
    findings.describe_outliers(record),
    numbering.get_warmup(commit),
  )
  cause = timing.convert_rounds(text, warmup)
  return f"it is excluded: {cause}" if record.excluded else cause
