"""Claims a learner's ranges of the shared data order, and feeds its program.

Ranges are claimed ahead of their use. The first claim is part of joining. Later
ones run beside the training, which never waits for them. `protocol.data_order`
decides what a claim gets.

`Feed` tells a program which samples the learner reads. A program takes part by
having the attribute `_data_order`, as the language model does. Any other
program chooses its samples itself.

Only one claim can succeed at a time. On Google Cloud Storage, a hundred
learners that start together therefore need about a hundred seconds for their
first claims. If a learner dies or slows down during its last claim of an epoch,
the rest of that claim is read early in the next epoch.
"""

from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from ddiloco.config import Config, ConfigError, migrate
from ddiloco.config.types import SECOND_NS
from ddiloco.engine import jobs, records
from ddiloco.engine.actor import Place
from ddiloco.engine.interfaces import SampleOrder
from ddiloco.engine.ports import Await, Job, Pause
from ddiloco.protocol import data_order, keys, messages, shares
from ddiloco.protocol.data_order import (
  DataOrder,
  Dealt,
  Holder,
  Position,
  Reading,
)
from ddiloco.protocol.learner_types import LearnerState, Step
from ddiloco.protocol.messages import Commit, Genesis, Member
from ddiloco.protocol.rules import Rules, average_wait
from ddiloco.store import interface
from ddiloco.store.interface import DamagedRun, Exchange, ExchangeError

# A claim is due when no more than this is held: the running step, the
# prefetched one, and twice the steps that a claim takes.
_LATENCIES_AHEAD = 2
_TURN_NS = SECOND_NS  # between two writes of the record
_TURNS_AN_EPOCH_MIN = 5
_RESTORED = keys.data_order_copy(keys.ORIGIN, 0)


def is_shared(config: Config, genesis: Genesis, learner: int = 0) -> Job[bool]:
  """Whether the learners of a run share one order.

  A run keeps the order that it began with. Earlier releases had no key
  `data.order`, and a restored run has the order of the run that it continues.

  Raises:
    ConfigError: they do not, and there is no shard for this learner.
  """
  data = config.data
  shared = data.order == "shared" and data.partition == "iid"
  if shared and genesis.origin is None:
    shared = migrate.can_share_order(genesis.config)
  elif shared:
    item = yield from jobs.get(_RESTORED, aside=True)
    shared = item is not None
  if not shared and config.shares_data and learner >= data.shards:
    raise ConfigError(
      f"--learner={learner}, but data.shards = {data.shards}, and this run was "
      "started by a release in which learner i reads only shard i. Use a "
      f"number from 0 to {data.shards - 1}, or start a new run."
    )
  return shared


def record_shards(place: Place, order: SampleOrder, run_id: str) -> Job[None]:
  """Stores the sizes of the shards, from which reports compute the coverage."""
  samples = order.size(data_order.ALL)
  item = yield from jobs.get(keys.DATA_ORDER, aside=True)
  stored = records.read_record(DataOrder, item)
  if stored is None or stored.samples != samples:
    mixed = bool(place.config.data.mixture)
    record = DataOrder(run_id, samples, shards=order.shard_sizes(), mixed=mixed)
    data = messages.encode(record)
    yield from jobs.compare_and_swap(
      keys.DATA_ORDER, data, _generation(item), aside=True
    )


def carry_over(
  source: Exchange, t: int, target: Exchange, run_id: str, config: Config
) -> bool:
  """Gives a restored run the shared order of its source, as it was in round t.

  Without a snapshot of that round it gets the current one, and so skips the
  samples that have been read since until the next epoch.

  Returns:
    False if the record is lost. The order then starts from its beginning.
  """
  copies = source.list(keys.data_order_copies(keys.snapshot(t)))
  copies += source.list(keys.data_order_copies(keys.restore_point(t)))
  found: list[DataOrder] = []
  for names in (copies, [keys.DATA_ORDER], [keys.DATA_ORDER_COPY], [_RESTORED]):
    if not found:
      orders = (records.read_record(DataOrder, source.get(x)) for x in names)
      found = [order for order in orders if order is not None]
  if not (found or config.shares_data):  # A user's program needs no order.
    return True
  # The first claim replaces a record whose number of samples is wrong.
  newest = max(found, key=lambda x: x.serial, default=DataOrder(run_id, 1))
  data = messages.encode(replace(newest, run_id=run_id))
  target.put(_RESTORED, data, durable=True)
  target.put(keys.DATA_ORDER, data, durable=True)
  return bool(found)


def _generation(item: interface.Item | None) -> bytes | None:
  return item.generation if item else None


class _Attempt(NamedTuple):
  """A claim that has been sent, and may have succeeded without a reply."""

  holder: Holder | None
  event: Dealt


class DataClaimer:
  """Keeps one process of a learner supplied with positions."""

  def __init__(
    self, place: Place, order: SampleOrder, rules: Rules, member: Member
  ) -> None:
    """Takes the program's order, and the record of the process that joins."""
    self._place, self._order, self._rules = place, order, rules
    self._learner, self._incarnation = member.learner, member.incarnation
    self.known: DataOrder | None = None  # The newest record that it has seen.
    self._mine: Holder | None = None  # Its entry after its last claim.
    self._attempt: _Attempt | None = None
    self._claim_ns = 0  # The average time that a claim takes.
    self._superseded = False
    self._turn = -1, 0  # The serial that it last read, and since when.
    self._waiting: Dealt | None = None  # For the end of the running step.
    self._handed_at = 0  # The step at whose end the last one was handed over.

  def join(
    self, reading: Reading, first: int, step: int, seen: int
  ) -> Job[Reading]:
    """Adds ranges to the reading of a process that starts at sample `first`."""
    block = max(*self._place.config.learners.batch_size, self._order.batch_size)
    batch = self._order.batch_size
    reading = replace(reading, batch=batch, first=first, block=block)
    state = LearnerState(
      learner=self._learner,
      incarnation=self._incarnation,
      base=seen,
      next_sample=first,
      seen=seen,
      run_tokens=0,
      newest_ns=0,
      fragments=(),
      step=step,
      reading=reading,
    )
    event = yield from self._claim(lambda: state)
    assert event is not None  # Only a later claim can be superseded.
    return data_order.after_claim(reading, event, first)

  def keep_supplied(self, current: Callable[[], LearnerState]) -> Job[None]:
    """Claims whenever the learner runs low, or has lost its ranges."""
    every_ns = self._place.ns("heartbeat_s")
    looked_ns = now_ns = yield Pause(0)
    while not self._superseded:
      try:
        # The machine's state must include the last claim before the next one.
        if self._waiting is None and current().step >= self._handed_at:
          state = current()
          due = self._is_low(state) or self._attempt is not None
          is_urgent = due and not self._can_wait(state)
          if not is_urgent and now_ns - looked_ns >= every_ns:
            looked_ns = now_ns
            is_urgent = yield from self._is_revoked()
          if is_urgent or (due and now_ns - self._turn[1] >= _TURN_NS):
            self._waiting = yield from self._claim(current, waits=not is_urgent)
      except ExchangeError as error:
        self._place.log.warning(
          "the next range of data could not be claimed, and will be tried "
          "again: %s",
          error,
        )
        yield Pause(every_ns)
      now_ns = yield Await(None, min(every_ns, _TURN_NS))

  def hand_over(self, step: int) -> Dealt | None:
    """What has been claimed since the last call, for the end of this step.

    It is part of that step's event, so claims add no records to the event log.
    """
    if (dealt := self._waiting) is not None:
      self._handed_at = step
      self._waiting = None
    return dealt

  # --- When to claim, and how much ------------------------------------------

  def _steps_per_claim(self, state: LearnerState) -> int:
    return self._claim_ns // state.step_ns if state.step_ns else 0

  def _samples(self, state: LearnerState, steps: int) -> dict[str, int]:
    """The most samples of each label that so many steps can read."""
    weights = data_order.parse_weights(_reading_of(state).mixture)
    total, count = sum(weights.values()), steps * self._order.batch_size
    rounding = len(weights) - 1
    return {
      label: -(-count * weight // total) + min(i + 1, rounding)
      for i, (label, weight) in enumerate(weights.items())
    }

  def _low_steps(self, state: LearnerState) -> int:
    return data_order.KEPT_STEPS + _LATENCIES_AHEAD * self._steps_per_claim(
      state
    )

  def _turn_steps(self, state: LearnerState) -> int:
    """The steps in which every learner can have its turn to claim.

    It is 0 where claims of that length would repeat many samples early.
    """
    if self.known is None or self._mine is None or not state.step_ns:
      return 0
    if data_order.has_much_in_doubt(self.known):
      return 0
    count = self._place.config.learners.count
    learners = max(count, len(self.known.holders))
    speed = _measure_speed(self._mine.samples, state)
    me = replace(self._mine, speed=speed)
    epoch_steps = data_order.count_epoch_steps(self.known, me, count)
    steps = -(-learners * _TURN_NS // state.step_ns)
    return steps if epoch_steps >= _TURNS_AN_EPOCH_MIN * steps else 0

  def _can_wait(self, state: LearnerState) -> bool:
    runs_out = self._runs_out(state, self._low_steps(state))
    return self._turn_steps(state) > 0 and not runs_out

  def _runs_out(self, state: LearnerState, steps: int) -> bool:
    """Whether the positions of some label last no longer than these steps."""
    return any(
      data_order.unread(_reading_of(state), label, state.next_sample) <= low
      for label, low in self._samples(state, steps).items()
    )

  def _is_low(self, state: LearnerState) -> bool:
    """Whether a claim is due.

    That is long before the positions run out, so that they last through an
    outage of the store. A new mixture must be recorded too.
    """
    reading, mine = _reading_of(state), self._mine
    if mine is None or mine.reading.mixture != reading.mixture:
      return True
    for label in data_order.parse_weights(reading.mixture):
      claimed = data_order.unread(mine.reading, label, mine.reading.first)
      if data_order.unread(reading, label, state.next_sample) <= claimed // 2:
        return True
    steps = self._low_steps(state) + self._turn_steps(state)
    return self._runs_out(state, steps)

  def _is_revoked(self) -> Job[bool]:
    """Whether the record lacks this learner's entry, or cannot be read."""
    item = yield from jobs.get(keys.DATA_ORDER, aside=True)
    order = records.read_record(DataOrder, item)
    if order is None or order.run_id != self._rules.run_id:
      return True
    if self.known is not None and order.serial > self.known.serial:
      self.known = order
    return order.holder(self._learner) != self._mine

  def _entry(self, state: LearnerState) -> Holder:
    rules, reading = self._rules, _reading_of(state)
    share = shares.samples(
      rules.shares, rules.global_batch, state.learner, state.round
    )
    samples = min(x for x in (reading.batch, state.samples, share) if x)
    return Holder(
      learner=self._learner,
      incarnation=self._incarnation,
      step=state.step,
      samples=samples,
      speed=_measure_speed(samples, state),
      reading=data_order.advanced(reading, state.next_sample),
    )

  # --- One claim ------------------------------------------------------------

  def _claim(
    self, current: Callable[[], LearnerState], *, waits: bool = False
  ) -> Job[Dealt | None]:
    """Tries until a claim succeeds; its `Dealt`, or None if superseded.

    One that `waits` is also put off if the record has changed since it was last
    read here, because the last write may be less than a second old.
    """
    begun_ns = yield Pause(0)
    while True:
      item = yield from jobs.get(keys.DATA_ORDER, aside=True)
      order = yield from self._usable(item)
      entry = order.holder(self._learner)
      if self._mine and entry and entry.incarnation > self._incarnation:
        self._superseded = True
        return None
      if self._attempt is not None and entry == self._attempt.holder:
        event = self._attempt.event
        break
      if waits and order.serial != self._turn[0]:
        self._turn, self._attempt = (order.serial, (yield Pause(0))), None
        return None
      order, event = yield from self._dealt(order, current)
      self._attempt = _Attempt(order.holder(self._learner), event)
      swap = keys.DATA_ORDER, messages.encode(order), _generation(item)
      if (yield from jobs.compare_and_swap(*swap, aside=True)) is not None:
        break
    self.known, self._attempt = order, None
    self._mine = order.holder(self._learner)
    now_ns = yield Pause(0)
    self._turn, took_ns = (order.serial, now_ns), now_ns - begun_ns
    self._claim_ns = average_wait(self._claim_ns, took_ns, current().step_ns)
    return event

  def _usable(self, item: interface.Item | None) -> Job[DataOrder]:
    """The stored record, or the best replacement if it is lost or damaged."""
    run_id = self._rules.run_id
    order = records.read_record(DataOrder, item)
    if order is not None and order.run_id != run_id:
      order = None
    if self.known is not None and (
      order is None or order.serial < self.known.serial
    ):
      return self.known
    if order is not None:
      return order
    copy = records.read_record(
      DataOrder, (yield from jobs.get(keys.DATA_ORDER_COPY, aside=True))
    )
    if copy is not None and copy.run_id == run_id:
      self._place.log.warning(
        "%s is lost or damaged. The data order continues from the syncer's "
        "copy, so the samples of the last minute may be read again.",
        keys.DATA_ORDER,
      )
      return copy
    if item is not None:
      self._place.log.warning(
        "%s is damaged. Unless a running learner still has a copy, the data "
        "order starts again from its beginning.",
        keys.DATA_ORDER,
      )
    restored = records.read_record(
      DataOrder, (yield from jobs.get(_RESTORED, aside=True))
    )
    return restored or DataOrder(run_id, self._order.size(data_order.ALL))

  def _dealt(
    self, order: DataOrder, current: Callable[[], LearnerState]
  ) -> Job[tuple[DataOrder, Dealt]]:
    """The record after a claim, and what the learner gets."""
    state = current()
    me = self._entry(state)
    steps = self._low_steps(state) + max(self._steps_per_claim(state), 1)
    steps += 2 * self._turn_steps(state)
    least = self._samples(state, steps)
    sizes = {label: self._order.size(label) for label in least}
    samples = self._order.size(data_order.ALL)
    if self._mine is not None and order.samples != samples:
      # Otherwise the two learners would restart the order at every claim.
      raise DamagedRun(
        f"another learner has changed the run's data to {order.samples:,} "
        "samples. Start this learner again, so that it reads that data too."
      )
    order = data_order.with_sizes(order, samples, sizes)
    order = data_order.with_borrowed(order, me)
    entry, inherited = order.holder(self._learner), Dealt((), 1)
    listed = entry is not None and entry.incarnation == self._incarnation
    revoked = self._mine is not None and not listed
    if self._mine is not None and revoked:
      order = data_order.withdraw(order, self._mine.reading, me.reading)
    if entry is not None and not listed:
      # The learner's previous process left it.
      ((position, _),) = yield from self._positions([entry], state.seen)
      order, unread = data_order.take_back(order, entry, position)
      inherited = Dealt(unread, 1)
    inherited = replace(inherited, revoked=revoked)
    reading = data_order.after_claim(me.reading, inherited, me.reading.first)
    me = replace(me, reading=reading)
    learners, left = self._place.config.learners.count, None
    takes_turns = self._turn_steps(state) > 0
    is_last = takes_turns and data_order.is_last(order, me, least, learners)
    if is_last or data_order.is_short(order, me, least):
      order = yield from self._reclaimed(order, state.seen)
    if is_last:
      found = yield from self._positions(list(order.holders), state.seen)
      left = {
        holder.learner: data_order.advanced(holder.reading, position.read)
        for holder, (position, _) in zip(order.holders, found, strict=True)
      }
    order, event = data_order.claim(order, me, least, learners, left)
    added = (*inherited.added, *event.added)
    return order, Dealt(added, event.lanes, revoked)

  def _reclaimed(self, order: DataOrder, seen: int) -> Job[DataOrder]:
    """Takes back the positions of learners that have left or are behind."""
    since = self._mine.serial if self._mine else order.serial + 1
    quiet = [
      x
      for x in order.holders
      if x.learner != self._learner
      and (x.serial < since or data_order.is_behind(order, x))
    ]
    if not quiet:
      return order
    behind = {x.learner for x in quiet if data_order.is_behind(order, x)}
    found = yield from self._positions(quiet, seen)
    for holder, (position, left) in zip(quiet, found, strict=True):
      if left or holder.learner in behind:
        order = data_order.revoke(order, holder, position)
    return order

  def _positions(
    self, holders: list[Holder], seen: int
  ) -> Job[list[tuple[Position, bool]]]:
    """For each holder, its `Position` and whether it has left."""
    names = [keys.member(x.learner, x.incarnation) for x in holders]
    names = [keys.commit(seen), *names]
    item, *items = yield from jobs.get_all(names, aside=True)
    try:
      commit, _ = records.read_commit(item.value if item else b"", seen, None)
    except DamagedRun:
      commit = None  # It has expired.
    heartbeat_ns = self._place.ns("heartbeat_s")
    found = []
    for holder, item in zip(holders, items, strict=True):
      member = records.read_record(Member, item)
      left = member is not None and member.left
      found.append((_position(holder, member, commit, heartbeat_ns), left))
    return found


def _measure_speed(samples: int, state: LearnerState) -> int:
  return state.step_ns and samples * 10**6 * SECOND_NS // state.step_ns


def _reading_of(state: LearnerState) -> Reading:
  assert state.reading is not None
  return state.reading


def _position(
  holder: Holder,
  member: Member | None,
  commit: Commit | None,
  heartbeat_ns: int,
) -> Position:
  """How far a holder has read, by its heartbeat and by its last update."""
  first = holder.reading.first
  read = max(first, member.next_sample if member else 0)
  if member is not None and member.left:
    return Position(read, 0)
  incarnation = holder.learner, holder.incarnation
  for item in commit.progress if commit else ():
    if (item.learner, item.incarnation) == incarnation:
      read = max(read, first + (item.steps - holder.step) * holder.samples)
  if commit is None or not commit.step_ns:
    return Position(read, None)
  # It may have trained, as fast as the fastest learner, for two heartbeats.
  steps = 2 * heartbeat_ns // commit.step_ns + data_order.KEPT_STEPS
  return Position(read, steps * holder.reading.batch)


class Feed:
  """The reading of one process of a learner, as its steps have announced it.

  A simulation or a replay uses one program for several of a learner's
  processes, so the reading is handed over again before each batch.
  """

  def __init__(self, program: object) -> None:
    self.order: SampleOrder | None = getattr(program, "_data_order", None)
    self._reading: Reading | None = None
    self._stepped = False

  def changed_by(self, step: Step, count: int) -> bool:
    """Takes a step's reading; whether a prefetched batch is now wrong."""
    old, new, self._stepped = self._reading, step.reading, True
    if new is None:
      return False
    self._reading = new
    if old is None or old.mixture != new.mixture:
      return True
    where = step.first_sample, count
    return data_order.positions(old, *where) != data_order.positions(
      new, *where
    )

  def select(self, first: int, count: int) -> bool:
    """Prepares the program for a batch; False if its samples are not known."""
    if self.order is None:
      return True
    self.order.follow(reading := self._reading)
    known = reading is None or data_order.covers(reading, first, count)
    return self._stepped and known
