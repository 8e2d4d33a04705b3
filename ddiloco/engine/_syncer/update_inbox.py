"""Finds the learners' updates in the store, reads them and verifies them."""

import dataclasses

from ddiloco.engine._interfaces import store
from ddiloco.engine._objects import prefetching, updates
from ddiloco.engine._syncer.commit_history import CommitHistory
from ddiloco.engine._syncer.global_model import GlobalModel
from ddiloco.engine._syncer.member_watch import MemberWatch
from ddiloco.engine.actor import Lane, Work
from ddiloco.engine.ports import ExchangeError, Item, Job
from ddiloco.protocol import keys, wire
from ddiloco.protocol._rounds import announced
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.messages import AnswerHeader, PartRef
from ddiloco.protocol.rules import Rules
from ddiloco.protocol.syncer_types import (
  AnswerChecked,
  AnswerGarbled,
  AnswerSeen,
)
from ddiloco.types import Refusal

_PILED_UPDATES = 32  # If one listing finds more, only the newest are read.


@dataclasses.dataclass
class _Update:
  header: AnswerHeader
  data: bytes | None  # the part that came with the header, until it is checked


class UpdateInbox:
  """The updates for one shard's open rounds."""

  def __init__(
    self,
    rules: Rules,
    epoch: int,
    model: GlobalModel,
    history: CommitHistory,
    members: MemberWatch,
    *,
    prefetch: bool,
  ) -> None:
    """With `prefetch`, a listing may read the expected updates too."""
    self._rules, self._epoch = rules, epoch
    self._model, self._history, self._members = model, history, members
    self._prefetcher = (
      prefetching.Prefetcher(rules.schedule) if prefetch else None
    )
    self._updates: dict[AnswerId, _Update | None] = {}  # None: only listed
    self._newest: dict[int, AnswerId] = {}  # by learner
    self._polls = 0

  def poll(self) -> Job[tuple[Work, ...]]:
    """Lists the updates; returns the work of reading the new ones."""
    listing = self._model.storage.list_updates(self._history.round)
    prefetched: dict[str, Item] = {}
    if self._prefetcher is None:
      names = yield from listing
    else:
      names, prefetched = yield from self._prefetcher.poll(
        listing, self._model.newest, self._list_expected
      )
    new = self._select_new(sorted({*names, *prefetched}))
    self._updates |= dict.fromkeys(new)
    # The first one may close a round, so the learners take turns at that.
    self._polls += 1
    first = self._polls % len(new) if new else 0
    return tuple(
      Work(Lane.PARALLEL, prefetching.read_with(self.read(key), prefetched))
      for key in new[first:] + new[:first]
    )

  def _select_new(self, names: list[str]) -> list[AnswerId]:
    # A round that was committed during the listing has forgotten its updates,
    # which must not be read again.
    committed, new = self._history.round, []
    for name in names:
      key = keys.answer_of_header(name)
      if key is None or not self._rules.owns(self._epoch, key.round):
        continue
      self._newest[key.learner] = key  # The names are sorted by round.
      if key.round > committed and key not in self._updates:
        new.append(key)
    if not self._model.is_loading() and len(new) <= _PILED_UPDATES:
      return new
    # Learners have renewed their updates while no syncer read them. Reading
    # every attempt would fill the memory, and delay what the rounds need.
    last = {(x.round, x.learner): x for x in sorted([*new, *self._updates])}
    return [key for key in new if last[key.round, key.learner] == key]

  def _list_expected(self) -> list[str]:
    """Returns the key of the next update of each recently active learner."""
    committed, rules = self._history.round, self._rules
    # Every learner that keeps sending is included, even if it is always late.
    # Otherwise the others would gain a round trip on it.
    oldest = committed - rules.schedule.interval
    self._newest = {m: x for m, x in self._newest.items() if x.round > oldest}
    ahead = announced.read(rules.schedule, self._model.newest).list_ahead()
    rounds = [t for t in ahead if rules.owns(self._epoch, t)]
    names = []
    for last in self._newest.values():
      if t := next((t for t in rounds if t > last.round), None):
        names.append(keys.answer_header(t, last.learner, last.incarnation, 1))
    return names

  def read(self, key: AnswerId) -> Job[AnswerSeen | AnswerGarbled | None]:
    """Reads a new update, and reports its header to the state machine."""
    try:
      item = yield from store.get(keys.answer_header(*key))
    except ExchangeError:
      item = None
    if item is None:  # If it still exists, the next poll finds it again.
      self._updates.pop(key, None)
      return None
    self._members.check_format(key.learner, item.value)
    try:
      header, data = updates.decode(item.value)
    except wire.WireError as error:
      return AnswerGarbled(key, error.reason)
    self._updates[key] = _Update(header, data)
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
      data = yield from updates.read(key, header.parts, first)
    except ExchangeError:
      data = Refusal.MISSING_PART
    if isinstance(data, Refusal):
      return AnswerChecked(key, data, ())
    arrays, due = self._model.arrays, [x.fragment for x in header.contributions]
    norms = arrays.inspect(key, due, data)
    if norms is None:
      return AnswerChecked(key, Refusal.NON_FINITE, ())
    return AnswerChecked(key, None, norms, arrays.get_peaks(key))

  def get_parts(self, key: AnswerId) -> tuple[PartRef, ...]:
    """Returns the sizes and checksums of an update that has been checked."""
    update = self._updates[key]
    assert update is not None
    return update.header.parts

  def forget(self, t: int) -> None:
    """Forgets the updates for rounds up to t."""
    for key in list(self._updates):  # Other threads add updates meanwhile.
      if key.round <= t:
        self._updates.pop(key, None)
