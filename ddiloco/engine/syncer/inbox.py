"""Finds the learners' updates in the store, reads them and verifies them.

Buckets bill each listing, so the syncer chooses when it lists. No paced round
closes before it is due, and learners send their updates about a step before
that. So the syncer lists rarely until shortly before they do. From then on it
lists eight times a round, and at least twice a step. Once the round is due, it
lists as often as the grace window needs.

Listing even less often would hide how long updates wait for their round, from
which learners know when to send them. But while the syncer reads the expected
updates by their keys (`engine.syncer.running`), it lists at most twice a round.
"""

import dataclasses
import threading

from ddiloco.config.types import MILLISECOND_NS, Refusal
from ddiloco.engine import jobs, objects
from ddiloco.engine.actor import Lane, Work
from ddiloco.engine.arrays import size_bytes
from ddiloco.engine.ports import Job
from ddiloco.engine.prefetching import Prefetcher
from ddiloco.engine.syncer.history import CommitHistory, MemberWatch
from ddiloco.engine.syncer.model import GlobalModel
from ddiloco.protocol import keys, quorum, wire
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.messages import AnswerHeader, Commit, PartRef
from ddiloco.protocol.rules import Rules
from ddiloco.protocol.syncer_types import (
  AnswerChecked,
  AnswerGarbled,
  AnswerSeen,
  RoundView,
  SyncerState,
)
from ddiloco.store.interface import ExchangeError

_LISTINGS_A_ROUND = 8
_LISTINGS_A_GRACE = 4
_OVERDUE_NS = 50 * MILLISECOND_NS  # between two listings, at most


def measure_round_ns(state: SyncerState, now_ns: int, rules: Rules) -> int:
  """Returns the time between two rounds; 0 if it is unknown."""
  span = state.committed, _find_open_round(state, rules)
  return state.pace.measure(*span, state.step_ns(now_ns, rules))


def find_next_ns(state: SyncerState, now_ns: int, rules: Rules) -> int:
  """Returns the earliest time for the listing that follows one at `now_ns`."""
  view = RoundView(_find_open_round(state, rules))
  due_ns = quorum.due_ns(state, view, now_ns, rules)
  if not due_ns or rules.has_close_rule:
    return 0
  step_ns = state.step_ns(now_ns, rules)
  if now_ns >= due_ns:
    return now_ns + min(step_ns // _LISTINGS_A_GRACE, _OVERDUE_NS)
  slowest_ns = max(
    (x.step_ns for x in state.live_views(now_ns, rules)), default=0
  )
  round_ns = max(due_ns - state.paced_ns, 0)
  gap_ns = min(round_ns // _LISTINGS_A_ROUND, step_ns // 2)
  early_ns = max(slowest_ns + state.xi_sync_ns, round_ns // 3)
  return max(due_ns - early_ns, min(now_ns + gap_ns, due_ns))


def list_open_rounds(state: SyncerState, rules: Rules) -> list[int]:
  """Returns this shard's announced rounds that have not been closed."""
  closed = {view.round for view in state.rounds if view.closed_ns}
  ahead = state.get_rounds(rules).list_ahead()
  return [t for t in ahead if rules.owns(state.epoch, t) and t not in closed]


def _find_open_round(state: SyncerState, rules: Rules) -> int:
  """Returns this shard's first round that has not been closed, or the last."""
  rounds = list_open_rounds(state, rules)
  return rounds[0] if rounds else state.get_rounds(rules).list_ahead()[-1]


_PILED_UPDATES = 32  # If one listing finds more, only the newest are read.


@dataclasses.dataclass
class _Update:
  header: AnswerHeader
  data: bytes | None  # the part that came with the header, until it is checked
  log: objects.Enclosed | None


class UpdateInbox:
  """The updates for one shard's open rounds."""

  def __init__(
    self,
    rules: Rules,
    epoch: int,
    model: GlobalModel,
    history: CommitHistory,
    members: MemberWatch,
    prefetcher: Prefetcher | None,
  ) -> None:
    """A `prefetcher` learns the store's latency from the listings."""
    self._rules, self._epoch = rules, epoch
    self._model, self._history, self._members = model, history, members
    self._prefetcher = prefetcher
    self._updates: dict[AnswerId, _Update | None] = {}  # None: only listed
    self._lock = threading.Lock()  # for taking an update only once
    self._polls = 0

  def poll(self) -> Job[tuple[Work, ...]]:
    """Lists the updates; returns the work of reading the new ones."""
    listing = self._model.storage.list_updates(self._history.round)
    if self._prefetcher is not None:
      listing = self._prefetcher.time(listing)
    new = self._select_new((yield from listing))
    for key in new:
      self._updates.setdefault(key, None)
    # The first one may close a round, so the learners take turns at that.
    self._polls += 1
    first = self._polls % len(new) if new else 0
    return tuple(
      Work(Lane.PARALLEL, self.read(key)) for key in new[first:] + new[:first]
    )

  def _select_new(self, names: list[str]) -> list[AnswerId]:
    # A round that was committed during the listing has forgotten its updates,
    # which must not be read again.
    committed, new = self._history.round, []
    for name in sorted(names):
      key = keys.answer_of_header(name)
      if key is None or not self._rules.owns(self._epoch, key.round):
        continue
      if key.round > committed and key not in self._updates:
        new.append(key)
    if not self._model.is_loading() and len(new) <= _PILED_UPDATES:
      return new
    # Learners have renewed their updates while no syncer read them. Reading
    # every attempt would fill the memory, and delay what the rounds need.
    last = {(x.round, x.learner): x for x in sorted([*new, *self._updates])}
    return [key for key in new if last[key.round, key.learner] == key]

  def read(self, key: AnswerId) -> Job[AnswerSeen | AnswerGarbled | None]:
    """Reads a new update, and reports its header to the state machine."""
    try:
      item = yield from jobs.get(keys.answer_header(*key))
    except ExchangeError:
      item = None
    if item is None:  # If it still exists, the next poll finds it again.
      with self._lock:
        if self._updates.get(key) is None:
          self._updates.pop(key, None)
      return None
    self._members.check_format(key.learner, item.value)
    try:
      header, data = objects.decode_update(item.value)
      log = objects.find_enclosed(key, item.value)
    except wire.WireError as error:
      self._updates.setdefault(key, None)
      return AnswerGarbled(key, error.reason)
    with self._lock:
      if self._updates.get(key) is not None:
        return None  # It has been both listed and prefetched.
      self._updates[key] = _Update(header, data, log)
    return AnswerSeen(key, header)

  def check(self, key: AnswerId) -> Work:
    """Returns the work of verifying an update and giving it to the arrays."""
    # It is taken now, because the round's commit may come first and forget it.
    update = self._updates[key]
    assert update is not None
    data, update.data = update.data, None
    return Work(Lane.PARALLEL, self._check(key, update.header, data))

  def _check(
    self, key: AnswerId, header: AnswerHeader, first: bytes | None
  ) -> Job[AnswerChecked]:
    try:
      data = yield from objects.read_update(key, header.parts, first)
    except ExchangeError:
      data = Refusal.MISSING_PART
    if isinstance(data, Refusal):
      return AnswerChecked(key, data, ())
    arrays, due = self._model.arrays, [x.fragment for x in header.contributions]
    try:
      norms = arrays.inspect(key, due, data)
    except size_bytes.LengthError:
      return AnswerChecked(key, Refusal.SIZE, ())
    if norms is None:
      return AnswerChecked(key, Refusal.NON_FINITE, ())
    peaks = arrays.get_peaks(key)
    return AnswerChecked(key, None, norms, peaks, arrays.estimate_norms(due))

  def get_parts(self, key: AnswerId) -> tuple[PartRef, ...]:
    """Returns the sizes and checksums of an update that has been checked."""
    update = self._updates[key]
    assert update is not None
    return update.header.parts

  def secure_logs(self, commit: Commit) -> list[Job[None]]:
    """Returns the jobs that store the event logs behind a commit's updates."""
    ids = [AnswerId.of(commit.round, item) for item in commit.counted]
    merged = [self._updates.get(key) for key in ids]
    return [objects.secure_update(x.log) for x in merged if x and x.log]

  def is_far(self) -> bool:
    """Whether the store's latency delays the rounds."""
    prefetcher = self._prefetcher
    return prefetcher is not None and prefetcher.is_far(self._model.newest)

  def forget(self, t: int) -> None:
    """Forgets the updates for rounds up to t."""
    for key in list(self._updates):  # Other threads add updates meanwhile.
      if key.round <= t:
        self._updates.pop(key, None)
