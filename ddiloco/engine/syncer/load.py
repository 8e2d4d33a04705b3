"""Measures a live syncer's CPU time, to say how many cores it needs.

A measurement covers at least an interval and three seconds. Snapshots and
restore points inflate single ones. So a shortage is named only when at least
two in a row have found it, and more if it is mild: five if H is 20% too high.
The median of the last findings is named, until two in a row find none.
"""

import collections
import contextlib
import dataclasses
import statistics
from collections.abc import Iterator

from ddiloco.config import OWN_LOOP
from ddiloco.config.types import SECOND_NS
from ddiloco.engine.actor import Place
from ddiloco.engine.interfaces import Cpu, Host
from ddiloco.engine.model_size import THREADS_FROM_VALUES
from ddiloco.protocol import cores, course, pace
from ddiloco.protocol.messages import Commit
from ddiloco.protocol.rules import Rules

_WINDOW_NS = 3 * SECOND_NS
_FINDINGS = 5
_CORES_LEAST = 0.01
_F32_BYTES = 4


@dataclasses.dataclass
class _Window:
  """Where a measurement began, and its sums since then."""

  round: int
  begun_ns: int
  begun_cpu_ns: int
  host: Host
  rounds: int = 0
  merge_ns: int = 0
  merge_cpu_ns: int = 0
  serial_ns: int = 0
  usual_ns: int = 0
  throttled_ns: int = 0


class LoadMeter:
  """Is called by the thread that merges. Any thread may read `shortage`."""

  def __init__(self, place: Place, cpu: Cpu, rules: Rules) -> None:
    self._place, self._cpu, self._rules = place, cpu, rules
    self._first_round = 0
    self._window: _Window | None = None
    # These two cover the newest measurements in a row that found a shortage.
    self._findings = collections.deque[cores.Shortage](maxlen=_FINDINGS)
    self._excess = 0.0
    self._has_warned = False
    self.shortage = ""  # the text of a `cores.Shortage`

  def begin_round(self, t: int, newest: Commit) -> None:
    """Takes each of this syncer's rounds, and the newest commit by then."""
    self._first_round = self._first_round or t
    # A fragment's first round takes new pages, which may double its CPU time.
    is_new = t < self._first_round + self._rules.schedule.interval
    if is_new or not newest.step_ns or course.is_ending(newest):
      self._window = None
      return
    window = self._window
    if window is None or self._is_complete(window, t):
      now = self._place.now_ns(), self._cpu.read_process_ns()
      following = _Window(t, *now, self._cpu.read_host())
      if window is not None:
        self._judge(self._summarize(window, following, newest))
      self._window = window = following
    announced = pace.read_commit(newest)
    window.rounds += 1
    window.usual_ns += announced.scale_unthrottled(newest.round, newest.step_ns)
    window.throttled_ns += announced.scale(newest.round, newest.step_ns)

  @contextlib.contextmanager
  def time_merge(self, params_bytes: int) -> Iterator[None]:
    """Times the merge of a fragment whose parameters have this size."""
    now_ns, cpu = self._place.now_ns, self._cpu
    before = now_ns(), cpu.read_process_ns(), cpu.read_thread_ns()
    yield
    if (window := self._window) is None:
      return
    window.merge_ns += now_ns() - before[0]
    window.merge_cpu_ns += cpu.read_process_ns() - before[1]
    # If it is the only thread, it also does what others could do.
    is_large = params_bytes >= _F32_BYTES * THREADS_FROM_VALUES
    if window.host.threads > 1 or not is_large:
      window.serial_ns += cpu.read_thread_ns() - before[2]

  def _is_complete(self, window: _Window, t: int) -> bool:
    return (
      t >= window.round + self._rules.schedule.interval
      and self._place.now_ns() >= window.begun_ns + _WINDOW_NS
    )

  def _summarize(
    self, window: _Window, following: _Window, newest: Commit
  ) -> cores.Load:
    host, count = following.host, window.rounds
    cpu_ns = following.begun_cpu_ns - window.begun_cpu_ns
    others_ns = max(host.busy_ns - window.host.busy_ns - cpu_ns, 0)
    spare = host.cores - others_ns / (following.begun_ns - window.begun_ns)
    # While it merges, it also takes its share of the cores that others want.
    taken = window.merge_cpu_ns / max(window.merge_ns, 1)
    limit = min(host.cores, host.quota)
    first, steps = self._rules.schedule.interval, following.round - window.round
    rounds = max(round(count * self._rules.shards * first / steps), 1)
    # This is 1 / count, unless an interval has no whole number of rounds.
    share = self._rules.shards * first / (steps * rounds)
    return cores.Load(
      cpu_ns=max(round(cpu_ns * share), 1),
      merge_ns=round(window.merge_ns * share),
      serial_ns=round(window.serial_ns * share),
      cores=min(max(spare, taken, _CORES_LEAST), limit, host.threads),
      threads=host.threads if host.threads < limit else 0,
      rounds=rounds,
      interval=pace.read_commit(newest).find_interval(newest.round, first),
      usual_ns=max(window.usual_ns // count, 1),
      throttled_ns=window.throttled_ns // count,
    )

  def _judge(self, load: cores.Load) -> None:
    is_joined = self._place.config.program == OWN_LOOP
    found = cores.judge(load, self._rules, is_joined=is_joined)
    if found is None:
      if not self._findings:
        self.shortage = ""
      self._findings.clear()
      self._excess = 0.0
      return
    self._findings.append(found)
    self._excess += load.throttled_ns / load.usual_ns - 1
    if len(self._findings) > 1 and self._excess >= 1:
      self.shortage = statistics.median_low(self._findings).text
      if not self._has_warned:
        self._has_warned = True
        self._place.log.warning("%s", self.shortage)
