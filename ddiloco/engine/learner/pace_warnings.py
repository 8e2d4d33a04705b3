"""Tells a learner's user what a lasting throttle does to the run."""

from collections.abc import Callable

from ddiloco.config import Config, steerable
from ddiloco.config.types import SECOND_NS
from ddiloco.engine import jobs, records
from ddiloco.engine.actor import Place
from ddiloco.engine.ports import Job, Pause
from ddiloco.protocol import cores, course, keys, timing
from ddiloco.protocol import pace as pace_lib
from ddiloco.protocol.messages import Commit, Lease

_LOOK_NS, _LOOK_MAX_NS = 2 * SECOND_NS, 60 * SECOND_NS


class PaceWarnings:
  """Warns once the rounds have been throttled for a whole interval."""

  def __init__(self, config: Config) -> None:
    self._config = config
    self._since: int | None = None  # the first round of the present throttle
    self._warned = 0  # the most warnings that it has given at once

  def take(self, commit: Commit) -> list[str]:
    """Takes the next commit, and returns the warnings if any of them is new."""
    if not commit.throttle or course.of(commit).closing:
      self._since = None
      return []
    if self._since is None:
      self._since = commit.round
    first = self._config.sync.interval_steps
    if commit.round < self._since + first:
      return []
    self._since = commit.round  # It looks once in each interval.
    steered = course.settings(course.of(commit).changes)
    config = steerable.with_values(self._config, steered)
    pace, t = pace_lib.read_commit(commit), commit.round
    warnings = timing.list_consequences(
      config,
      timing.compute_interval(pace, t, commit.step_ns, first),
      pace.find_interval(t, first),
      timing.predict_merges(config, commit),
    )
    if len(warnings) <= self._warned:
      return []
    self._warned = len(warnings)
    return warnings


def watch_syncer(place: Place, get_newest: Callable[[], Commit]) -> Job[None]:
  """Warns once if the syncer says in its lease that it lacks cores.

  It reads leases only while commits blame the syncer, and ever more rarely.
  """
  names = list(map(keys.lease, range(place.config.syncer.shards)))
  first, wait_ns = place.config.sync.interval_steps, _LOOK_NS
  while True:
    yield Pause(wait_ns)
    commit = get_newest()
    if not commit.throttle or commit.throttle.cause != "syncer":
      continue
    items = yield from place.patient(jobs.get_all(names))
    leases = (records.read_record(Lease, item) for item in items or ())
    if text := cores.find_shortage(leases):
      pace = pace_lib.read_commit(commit)
      real = timing.compute_interval(pace, commit.round, commit.step_ns, first)
      place.log.warning("the real H is %d: %s", real, text)
      return
    wait_ns = min(wait_ns * 9 // 8, _LOOK_MAX_NS)
