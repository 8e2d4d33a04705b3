"""The life of a syncer, or of one of its shards: how it begins, looks, ends."""

from collections.abc import Callable, Collection

from msgspec.structs import replace

from ddiloco.config import OWN_LOOP, ConfigError
from ddiloco.config.types import SECOND_NS
from ddiloco.engine import objects, startup, steering
from ddiloco.engine.actor import Actor, Place
from ddiloco.engine.ports import Beside, Call, Job, Pause, Tell, Together
from ddiloco.engine.records import read_record
from ddiloco.engine.startup import Newest
from ddiloco.engine.syncer import close_rule, model
from ddiloco.engine.syncer.running import (
  RunningSyncer,
  Silence,
  list_rejected,
  open_run,
)
from ddiloco.engine.watchdog import IdleMeter, Task, Watchdog
from ddiloco.protocol import course, keys, messages, numbering, tape
from ddiloco.protocol.messages import Lease
from ddiloco.protocol.rules import StopRequested
from ddiloco.protocol.schedule import make_schedule
from ddiloco.protocol.syncer import ANOTHER_CHAIN, LEASE_LOST, OVERTAKEN
from ddiloco.store.interface import DamagedRun, ExchangeError, Item

_RENEW_MAX_NS = 3 * SECOND_NS
_NOBODY = 0  # the process of a lease that was given back
_EPOCHS_AT_ONCE = 32  # more lives in a row than ever die without a tape
_LOOKS = 20  # at an awaited start, between two renewals
_DOUBLINGS_MAX = 3  # of the wait for a lease, by a standby that has lost it
_ASK_RESTS = 20  # between two searches for the end of an idle run


class SyncerLife:
  """One epoch of a syncer; a `Life`."""

  def __init__(
    self,
    place: Place,
    shards: Collection[int],
    *,
    standby: bool = False,
    prepare: Callable[[], None] = lambda: None,
    losses: int = 0,
  ):
    """Takes the shards whose lease it may claim, and `take_lease`'s `losses`.

    A standby calls `prepare` when it first sees that the run exists.
    """
    self._prepare, self._losses = prepare, losses
    # Loops take their first step once a renewal shows that it has compiled.
    self._is_awaited = place.config.program == OWN_LOOP
    self._place, self._shards, self._standby = place, shards, standby
    self.actor: Actor | None = None
    self.changes = {}  # of the config, since the run was started
    self._lease: HeldLease | None = None
    self._lost = False
    self._seen: Newest | None = None  # by a standby
    self._first_seen = 0  # the round that it saw first
    self._running: RunningSyncer | None = None
    self.watchdog = Watchdog(place.config.live)

  @property
  def epoch(self) -> int:
    """The number of this life, once it has begun."""
    return self._lease.epoch

  # --- Entering the run -----------------------------------------------------

  def begin(self) -> Job:
    """Takes a lease, then creates the run or goes on with it.

    A standby that sees the run end begins nothing.
    """
    place = self._place
    rule = close_rule.load(place.config)  # A standby must fail early too.
    is_over = self._is_over if self._standby else None
    taking = take_lease(place, self._shards, is_over, self._losses)
    self._lease = yield from taking
    if self._lease is None:
      return
    # From now on: loading and compiling may take longer than a lease lasts.
    yield Beside(self._keep_lease())
    self._running = running = yield from self._open(rule)
    self.actor = running.actor
    rules, t = self.actor.rules, running.first.commit.round
    place.log.info(
      "syncer%s (start %d) continues from round %d of run %s",
      f", shard {self._lease.shard}" if rules.shards > 1 else "",
      self.epoch,
      numbering.get_round(running.first.commit),
      rules.run_id,
    )
    # A standby that has seen the run advance takes it over as it is: its config
    # may be older than the run's.
    has_advanced = self._seen is not None and t > self._first_seen
    # So does one that a loop has brought: `join` requests its own changes.
    is_brought = self._standby and place.config.program == OWN_LOOP
    yield from running.start_machine(keeps_settings=has_advanced or is_brought)
    if self._lost:
      yield Tell(StopRequested(LEASE_LOST))
    yield from running.start_jobs()
    if self._is_awaited:
      running.measure_silence(place.now_ns())
      self._is_awaited = False

  def _is_over(self) -> Job:
    """Whether the run has ended; asked while somebody else merges."""
    place, schedule = self._place, make_schedule(self._place.config.sync)
    if self._seen is None:
      self._seen = yield from startup.find_newest(schedule)
      self._first_seen = self._seen.commit.round if self._seen else 0
      if self._seen is not None:
        self._prepare()
    else:
      self._seen = yield from startup.find_newer(self._seen, schedule)
    if self._seen is None:
      return False
    commit, _, genesis = self._seen
    if commit.round > self._first_seen:
      return course.ended(place.rules(commit.run_id), commit)
    return (yield from steering.is_over(place.config, genesis, commit))

  def _open(self, rule: close_rule.RuleRunner | None) -> Job:
    """Finds the run, if there is one; returns a `RunningSyncer`."""
    place, config = self._place, self._place.config
    if self._lease.shard:  # the first one makes the run
      where = config, place.store, place.log
      newest = yield from startup.wait_for_run(*where, takes_part=True)
    else:
      newest = yield from startup.find_newest(make_schedule(config.sync))
    if newest is not None:
      self.changes = place.compute.check(newest.genesis)
    elif why := (yield from objects.explain_lost_start(place.store)):
      raise DamagedRun(why)
    rules = place.rules(newest.commit.run_id if newest else place.run_id)
    writer = place.tape(rules.run_id, tape.SYNCER, self.epoch, durable=True)
    yield Beside(writer.compact(place.log, stride=rules.shards))
    opening = open_run(
      place,
      newest,
      rules=rules,
      epoch=self.epoch,
      event_log=writer,
      close_rule=rule,
      watchdog=self.watchdog,
    )
    return (yield from opening)

  # --- The lease ------------------------------------------------------------

  def _keep_lease(self) -> Job:
    """Renews the lease, unless work hangs: a standby then takes over.

    The last renewal before that names the work, for `ddiloco status`.
    """
    place, was_stuck = self._place, False
    # A long lease survives several renewals that are late or fail.
    wait_ns = min(place.ns("lease_s") // 2, _RENEW_MAX_NS)
    while not self._lost:
      now_ns = yield from self._await_renewal(wait_ns)
      running = self._running
      silence = running.measure_silence(now_ns) if running else Silence()
      stall = self.watchdog.look(now_ns, wait_ns)
      # Rounds do not wait for a snapshot.
      stuck = stall is not None and stall.task is not Task.CHECKPOINT
      if stuck and was_stuck:
        continue
      if stuck:
        place.log.warning("the lease is left to expire: %s", stall.describe())
      cause = stall.describe() if stuck else ""
      news = silence._asdict()
      news["shortage"] = running.get_shortage() if running else ""
      if (actor := self.actor) is not None:
        t, rejected = list_rejected(actor.state, actor.rules)
        news |= {"rejected_round": t, "rejected": rejected}
      renewal = self._lease.renew(stall=cause, **news)
      self._lost, was_stuck = (yield from place.patient(renewal)), stuck
    if self.actor is not None and self.actor.state is not None:
      yield Tell(StopRequested(LEASE_LOST))

  def _await_renewal(self, wait_ns: int) -> Job:
    """Pauses, at most until an awaited start has ended; returns the time."""
    looks = _LOOKS if self._is_awaited else 1
    for _ in range(looks):
      now_ns = yield Pause(wait_ns // looks)
      if not self._is_awaited:
        break
    return now_ns

  def leave(self) -> Job:
    """Gives the lease back, so that nobody waits for it to expire."""
    yield from self._place.patient(self._lease.release())
    if self.actor.state.stopping not in (LEASE_LOST, OVERTAKEN, ANOTHER_CHAIN):
      yield from self._place.patient(self._running.store_state())


# --- Leases -----------------------------------------------------------------
#
# One syncer at a time merges for a shard. That only saves work: taking a lease
# too early costs some, never a commit. Only the waiting machine's own clock is
# asked, and only for how long a lease was seen not to change.


class LeaseTaken(ConfigError):
  """Another syncer is at work."""


class HeldLease:
  """A claimed lease, as far as its holder knows."""

  def __init__(self, shard: int, lease: Lease, generation: bytes):
    """Takes what was written, and the generation that this gave."""
    self.shard, self._lease, self._generation = shard, lease, generation

  @property
  def epoch(self) -> int:
    """The life that the lease gives its holder."""
    return self._lease.epoch

  def renew(self, **news: object) -> Job:
    """Shows that the holder lives; True if somebody else has taken over.

    `news` are fields of the lease. One that is lost or damaged is rewritten.
    """
    self._lease = replace(self._lease, beat=self._lease.beat + 1, **news)
    generation = yield self._write(self._lease)
    if generation is not None:
      self._generation = generation
      return False
    item = yield Call("get", (keys.lease(self.shard),))
    lease = read_record(Lease, item)
    # Perhaps it is ours after all: a renewal reported as failed succeeded.
    ours = lease is not None and lease.nonce == self._lease.nonce
    if lease and not ours and lease.epoch >= self.epoch:
      return True
    if item is None and (yield Call("get", (keys.commit(0),))) is None:
      return True  # The whole run is gone.
    self._generation = item and item.generation
    if not ours:
      self._generation = (yield self._write(self._lease)) or self._generation
    return False

  def release(self) -> Job:
    """Gives the lease back; it stays, so that no life repeats its epoch."""
    yield self._write(replace(self._lease, pid=_NOBODY, beat=0))

  def _write(self, lease: Lease) -> Call:
    args = keys.lease(self.shard), messages.encode(lease), self._generation
    return Call("compare_and_swap", args)


def take_lease(
  place: Place,
  shards: Collection[int],
  is_over: Callable[[], Job] | None = None,
  losses: int = 0,
) -> Job:
  """Claims a lease, waiting out a holder that may be dead: a `HeldLease`.

  Any of these shards will do. `LeaseTaken` if the holder is alive. A standby
  waits for that one too, and for a store that is away, until the run `is_over`:
  then None comes out.

  Each of the `losses` of a lease that this process has had doubles its wait.
  Otherwise two syncers whose renewals are late would depose each other forever.
  """
  lease_ns, idle, rest_ns = place.ns("lease_s"), IdleMeter(), 0
  patience_ns = lease_ns * 2 ** min(losses, _DOUBLINGS_MAX)
  watches = [_Watch(place, shard, patience_ns) for shard in shards]
  now_ns = asked_ns = 0
  while True:
    try:
      for watch in watches:
        has_changed = yield from watch.look()
        # Finding the newest commit takes a listing, so not every look does it.
        is_due = has_changed and now_ns - asked_ns >= _ASK_RESTS * rest_ns
        if is_over and (is_due or watch.is_free()):
          asked_ns = now_ns
          if (yield from is_over()):
            return None
        if watch.is_free() and (held := (yield from watch.claim())):
          return held
    except ExchangeError as error:
      if not is_over:
        raise
      place.log.warning("the standby will try again: %s", error)
      # The holders could not renew them either.
      watches = [_Watch(place, shard, patience_ns) for shard in shards]
    if not is_over and all(watch.renewed for watch in watches):
      raise _taken(place, watches[0])
    usual_ns = max(model.choose_poll_ns(lease_ns), rest_ns)
    now_ns = yield Pause(_limit_wait_ns(usual_ns, watches))
    sign = [watch.get_progress() for watch in watches]
    rest_ns = idle.measure_rest_ns(now_ns, sign, most_ns=lease_ns // 2)


def _limit_wait_ns(wait_ns: int, watches: Collection["_Watch"]) -> int:
  """Shortens a wait so that it ends when the first of these leases expires."""
  now_ns = max(watch.looked_ns for watch in watches)
  left = [x.expires_ns - now_ns for x in watches if not x.is_free()]
  return max(min([wait_ns, *left]), 1)


def _taken(place: Place, watch: "_Watch") -> LeaseTaken:
  holder, which = watch.renewed, ""
  if place.config.syncer.shards > 1:
    which = f" for shard {watch.shard}"
  return LeaseTaken(
    f"a syncer is running{which} in {place.store}: process {holder.pid} on "
    f"{holder.host}, start {holder.epoch}. Stop that one first, or add "
    "--standby to wait until it ends. For a separate run, use another workdir "
    "or --exchange."
  )


def _last_epoch(shard: int, shards: int) -> Job:
  """A shard's highest epoch that has stored a version or begun a tape, or 0.

  Tapes are found by their first segments: a long run has too many to list.
  """
  names = yield Call("list", (keys.STATES,), aside=True)
  stored = filter(None, map(keys.epoch, names))
  last = max((e for e in stored if (e - 1) % shards == shard), default=0)
  while True:
    first = _next_epoch(last, shard, shards)
    epochs = range(first, first + _EPOCHS_AT_ONCE * shards, shards)
    items = yield Together(tuple(map(_get_first_segment, epochs)))
    found = [e for e, item in zip(epochs, items, strict=True) if item]
    if not found:
      return last
    last = found[-1]


def _get_first_segment(epoch: int) -> Call:
  return Call("get", (keys.tape(tape.SYNCER, epoch, 0),), aside=True)


def _next_epoch(last: int, shard: int, shards: int) -> int:
  """The next of this shard's epochs, whoever has claimed the last one."""
  return last + 1 + (shard - last) % shards


class _Watch:
  """Watches a shard's lease, and for how long it has not changed."""

  def __init__(self, place: Place, shard: int, patience_ns: int):
    self._place, self.shard, self._patience_ns = place, shard, patience_ns
    self._item: Item | None = None
    self.looked_ns = self._since_ns = 0
    self._shards = place.config.syncer.shards
    self._last = 0  # the highest epoch that is known to have been used
    self.renewed: Lease | None = None  # by a holder that is alive, then

  def look(self) -> Job:
    """Reads the lease; returns whether it has changed."""
    before, first = self._item, not self.looked_ns
    self._item = yield Call("get", (keys.lease(self.shard),))
    if lease := read_record(Lease, self._item):
      self._last = max(self._last, lease.epoch)
    elif self._item is None and not self._last:
      # A new run is spared the search, which takes many requests.
      run = Call("get", (keys.commit(0),), aside=True)
      if any((yield Together((run, _get_first_segment(self.shard + 1))))):
        self._last = yield from _last_epoch(self.shard, self._shards)
    self.looked_ns = yield Pause(0)
    if first or before != self._item:
      self._since_ns = self.looked_ns
      if before is not None and self._item is not None:
        self.renewed = lease
    return first or before != self._item

  def get_progress(self) -> tuple[int, int] | None:
    """The holder's epoch and its newest commit, as of its last renewal."""
    return self.renewed and (self.renewed.epoch, self.renewed.round)

  def is_free(self) -> bool:
    """Whether the holder is gone, has been silent too long, or is dead.

    A lease that was deleted is waited out, because its holder may rewrite it.
    """
    lease = read_record(Lease, self._item)
    if self._item is None and not self._last:
      return True
    if lease and lease.pid == _NOBODY:
      return True
    if lease and self._place.is_dead(lease):
      return True
    return self.looked_ns >= self.expires_ns

  @property
  def expires_ns(self) -> int:
    """When the lease will have been unchanged for longer than it lasts."""
    return self._since_ns + self._patience_ns + 1

  def claim(self) -> Job:
    """Claims the lease: a `HeldLease`, or None if somebody was faster."""
    place, where = self._place, (self.shard, self._shards)
    epoch = _next_epoch(self._last, *where)
    is_new = self._item is None and not self._last
    lost = not is_new and read_record(Lease, self._item) is None
    # A lease may also be older than the run, as after a copy was put back.
    if lost or (yield _get_first_segment(epoch)):
      last = yield from _last_epoch(*where)
      epoch = _next_epoch(max(last, self._last), *where)
    lease = Lease(epoch, place.nonce, place.host, place.pid, 0)
    expected = self._item and self._item.generation
    args = keys.lease(self.shard), messages.encode(lease), expected
    generation = yield Call("compare_and_swap", args)
    if generation is None:
      return None
    return HeldLease(self.shard, lease, generation)
