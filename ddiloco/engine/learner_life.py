"""The life of a learner: how it joins, looks for commits, beats and leaves."""

import functools
from collections.abc import Callable
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from ddiloco.config._steerable import MIXTURE
from ddiloco.engine import recovery, startup
from ddiloco.engine._data import claims
from ddiloco.engine._learner import dismissal, older_computes
from ddiloco.engine._learner.evaluation import IslandEvaluator
from ddiloco.engine._progress.vitals import VitalsTracker
from ddiloco.engine._progress.watchdog import Watchdog
from ddiloco.engine._run.download import Download
from ddiloco.engine._run.steering import SettingsTracker
from ddiloco.engine.actor import SELDOM_NS, Actor, Place
from ddiloco.engine.learner_plane import LearnerPlane
from ddiloco.engine.ports import (
  Await,
  Beside,
  Call,
  Job,
  Pause,
  Tell,
)
from ddiloco.engine.startup import Newest
from ddiloco.protocol import invariants, keys, messages, status, tape
from ddiloco.protocol._data_order.positions import Reading
from ddiloco.protocol._evaluation import timing
from ddiloco.protocol._pacing.timing import compute_merged_permille
from ddiloco.protocol.learner import SUPERSEDED
from ddiloco.protocol.learner_options import Resumed
from ddiloco.protocol.learner_types import Joined
from ddiloco.protocol.messages import Member
from ddiloco.protocol.rules import COMPLETED, StopRequested
from ddiloco.types import SECOND_NS

_CATCH_UP_AFTER_NS = SECOND_NS  # without the next commit; then look past it


class LearnerLife:
  """One incarnation of a learner; a `Life`."""

  def __init__(
    self,
    place: Place,
    learner: int,
    *,
    claimed: Member | None = None,
    samples: Callable[[], int] = lambda: 0,
    make_evaluator: Callable[[Member, Any], IslandEvaluator] | None = None,
    may_end_early: Callable[[int], bool] | None = None,
  ):
    """Takes a learner's number.

    `claimed` is this life, if it is the number's first and claimed already;
    `samples` are those of an inner step as its island is when it joins; 0: all.
    `make_evaluator` takes the member and its arrays, if this island evaluates.
    `may_end_early` allows steps, by number, to be reported before their end.
    """
    self._place, self.learner = older_computes.complete(place), learner
    self._claimed, self._samples = claimed, samples
    self._make_evaluator, self._may_end_early = make_evaluator, may_end_early
    self._evaluator: IslandEvaluator | None = None
    self.actor: Actor | None = None
    self._plane: LearnerPlane | None = None
    self._member: Member | None = None
    self._advice = status._Advice()
    self.watchdog = Watchdog(place.config.live)
    self._vitals = VitalsTracker(self.watchdog, place.now_ns)
    self._shared = False  # whether the run's learners share one data order
    self._claimer: claims.DataClaimer | None = None

  # --- Entering the run -----------------------------------------------------

  def begin(self) -> Job:
    """Joins the run, as soon as there is one, with the best state there is."""
    with older_computes.compiling(self._place.compute):
      entry = yield from self._find_entry()
    yield from self._start(*entry)

  def _find_entry(self) -> Job:
    """Returns the arguments of `_start`."""
    newest = yield from self._wait_for_run()
    self._place.compute.check(newest.genesis)
    if dismissal.is_excluded(newest.commit, self.learner):
      newest, is_excluded = yield from dismissal.wait_until_admitted(
        self._place, self.learner, newest
      )
      if is_excluded:  # The run is over, and this island must not evaluate it.
        self._make_evaluator = None
    self._shared = yield from claims.is_shared(
      self._place.config, newest.genesis, self.learner
    )
    entry = None
    if self._claimed is None:  # else nobody has had this number
      entry = yield from recovery.resume(self._place, self.learner, newest)
    if entry is None:
      entry = yield from self._enter(newest)
    return entry

  def _wait_for_run(self) -> Job:
    place = self._place
    where = place.config, place.store, place.log
    return startup._wait_until_found(startup._find_recent, *where, True)

  def _start(
    self,
    arrays: Any,
    newest: Newest,
    member: Member,
    event: Joined | Resumed,
    came_from: dict[str, Any],
  ) -> Job:
    """Starts the machine at a commit; `came_from`: see `recovery.Source`."""
    place, commit = self._place, newest.commit
    self._member, incarnation = member, member.incarnation
    rules = place.rules(commit.run_id)
    settings = SettingsTracker(place.config, newest.genesis, rules)
    event = replace(event, bearing=(yield from settings.join(commit)))
    actor = tape.learner_actor(self.learner)
    writer = place.tape(rules.run_id, actor, incarnation, **came_from)
    yield Beside(writer._compaction(place.log))
    order = older_computes.get_data_order(arrays)
    if order is not None and self._shared:
      self._claimer = claims.DataClaimer(place, order, rules, member)
    early = self._may_end_early is not None
    self._plane = LearnerPlane(
      arrays=arrays,
      rules=rules,
      learner=self.learner,
      incarnation=incarnation,
      newest=(newest.digest, commit),
      tape=writer,
      now_ns=place.now_ns,
      save_checkpoint=self._vitals.track(place.compute.saver(self.learner)),
      ended=lambda: self.actor.state.done,
      checkpoint_share=place.config.live.checkpoint_share,
      donor_timeout_s=place.config.recovery.donor_timeout_s,
      pilot=settings,
      dealer=self._claimer,
      state_part_bytes=place.state_part_bytes,
      prefetch=not place.large,
      before_step=self._before_step,
      # A learner that waits for commits has no next step to dispatch.
      may_end_early=self._ends_early if early and rules.paced else None,
    )
    first = event.state if isinstance(event, Resumed) else event
    arrays.warm_up(first.next_sample)
    yield from self._start_evaluator(arrays, newest, event, rules)
    if order is not None:
      reading = yield from self._first_reading(order, rules, event)
      event = replace(event, reading=reading)
    place.log.info(
      "learner %d (start %d) joins after round %d at sample %d",
      self.learner,
      incarnation,
      commit.round,
      first.next_sample,
    )
    self.actor = Actor(
      machine=place.machine,
      check=invariants.check_learner,
      rules=rules,
      plane=self._plane,
      tape=writer,
      watchdog=self.watchdog,
    )
    yield Tell(event)
    yield Beside(self._look_for_commits())
    yield Beside(self._show_life())
    if self._claimer is not None:
      yield Beside(self._claimer.keep_supplied(lambda: self.actor.state))

  def _start_evaluator(
    self, arrays: Any, newest: Newest, event: Joined | Resumed, rules: Any
  ) -> Job:
    if self._make_evaluator is None:
      return
    self._evaluator = self._make_evaluator(self._member, arrays)
    commit, origin = newest.commit, newest.genesis.origin
    if isinstance(event, Resumed):
      held = timing.find_commit(event.state.fragments, rules.schedule)
    else:
      held = None if event.borrowed else commit.round
    is_first = held == commit.round == (origin.round if origin else 0)
    self._evaluator.warm_up(commit if is_first else None)
    yield Beside(self._evaluator.keep_in_touch())

  def _before_step(self) -> None:
    if self._evaluator is not None:
      self._evaluator.before_step(self.actor.state)

  def _ends_early(self, step: int) -> bool:
    if self._evaluator is not None and self._evaluator.wants_devices():
      return False  # It would count the rest of the step as its own time.
    return not self.actor.state.stopping and self._may_end_early(step)

  def _first_reading(self, order: Any, rules: Any, event: Any) -> Job:
    """Claims the first samples, unless the learner reads its own shard."""
    place = self._place
    steered = dict(event.bearing.settings if event.bearing else ())
    reading = Reading(steered.get(MIXTURE, place.config.data.mixture))
    if self._claimer is None:
      yield from claims.record_shards(place, order, rules.run_id)
      return reading
    first = event.state if isinstance(event, Resumed) else event
    where = first.next_sample, getattr(first, "step", 0), first.seen
    return (yield from self._claimer.join(reading, *where))

  def _enter(self, newest: Newest) -> Job:
    """Joins at the newest commit, or at the one that a peer's state is of."""
    place, m = self._place, self.learner
    source = yield from recovery.find_source(place, m, newest)
    newest, state = source.newest, source.state
    if not source.borrowed:
      newest, state = yield from self._take_params(newest, state)
    member, commit = self._claimed, newest.commit
    if member is None:
      who = m, place.nonce, place.host, place.pid
      member = yield from startup.claim_member(commit.run_id, *who)
    joined = Joined(
      learner=m,
      incarnation=member.incarnation,
      seen=commit.round,
      run_tokens=commit.tokens,
      versions=commit.versions,
      next_sample=max(source.next_sample, member.next_sample),
      samples=self._samples(),
      borrowed=source.borrowed,
    )
    arrays = place.compute.learner_arrays(m, state)
    if not source.borrowed:
      arrays.hold(commit.fragments)
    return arrays, newest, member, joined, source.came_from

  def _take_params(self, newest: Newest, state: Any) -> Job:
    """A recent commit, and a state with its parameters."""
    place, compute, fragments = self._place, self._place.compute, {}
    download = Download(
      place.config,
      newest,
      compute.downlink,
      fragments,
      large=place.large,
      waits_for_repair=True,
      say=place.log.info,
    )
    if place.large:
      download.take_initial(functools.partial(compute.initial, self.learner))
    # Otherwise it would fall behind the run for the rest of the compile time.
    newest = yield from download.run(
      held=lambda: place.large and older_computes.is_compiling(compute)
    )
    params = [fragments.pop(p) for p in range(len(fragments))]
    return newest, compute.placed(self.learner, state, params)

  # --- What to look for -----------------------------------------------------

  def _look_for_commits(self) -> Job:
    """Looks for the next round's commit; past it if that is gone for good."""
    place, rules = self._place, self.actor.rules
    last_commit_ns = yield Pause(0)
    in_a_row = 0  # looks that found a commit; after two, more may lie there
    while True:
      if self._plane.dismissal.reason and not self.actor.state.stopping:
        yield Tell(StopRequested(self._plane.dismissal.reason))
      t = place.machine.watched(self.actor.state, rules)
      if t is None:
        yield Await(None, SELDOM_NS)
        continue
      due_ns = place.machine.nearly_due_ns(self.actor.state, t, rules)
      due_ns = due_ns if in_a_row < 2 else 0
      now_ns = yield Await(keys.commit(t), _CATCH_UP_AFTER_NS, due_ns)
      event = yield from place.patient(self._plane.poll(t))
      if event is None and now_ns - last_commit_ns > _CATCH_UP_AFTER_NS:
        last_commit_ns = now_ns
        event = yield from place.patient(self._plane.catch_up(t))
      in_a_row = 0 if event is None else in_a_row + 1
      if event is not None:
        last_commit_ns = now_ns
        if warning := self._plane.dismissal.take_warning():
          place.log.warning("%s", warning)
        if self._evaluator is not None:
          self._evaluator.note_commit(event.round, event.run_tokens)
        yield Tell(event)

  # --- What others see of it ------------------------------------------------

  @property
  def advice(self) -> str:
    """Why much of its work is not merged, as its newest heartbeat says."""
    return self._member.unheard

  def _show_life(self) -> Job:
    place = self._place
    # The first beat says that the first step is done: programs are compiled.
    while not self.actor.state.step:
      yield Await(None, SELDOM_NS)
    while True:
      yield from place.patient(self._beat())
      yield Pause(place.ns("heartbeat_s"))

  def _beat(self) -> Job:
    """Stops if a newer life has begun; else writes a heartbeat.

    It then tells the machine of peers that ask for its state.
    """
    other = yield from startup.newer_life(
      self.learner, self._member.incarnation
    )
    if other is not None:
      reason = (
        f"{SUPERSEDED} by start {other.incarnation} of learner {self.learner} "
        f"on {other.host}, process {other.pid}"
      )
      yield Tell(StopRequested(reason))
      return
    yield from self._write_member(left=False)
    for asked in (yield from self._plane.poll_transfers()):
      yield Tell(asked)

  def leave(self) -> Job:
    """Says good-bye, so that nobody waits, and evaluates a finished run."""
    if not self.actor.state.stopping.startswith(SUPERSEDED):
      yield from self._place.patient(self._write_member(left=True))
    if self._evaluator is None:
      return
    if (state := self.actor.state).stopping == COMPLETED:
      yield from self._evaluator.finish(state, self._plane.apply_last(state))
    else:
      yield from self._place.patient(self._evaluator.store_results())

  def _write_member(self, *, left: bool) -> Job:
    state, member = self.actor.state, self._member
    merged = compute_merged_permille(state)
    self._member = replace(
      member,
      beat=member.beat + 1,
      seen=state.seen,
      steps=state.step,
      tokens=state.tokens,
      next_sample=state.next_sample,
      left=left,
      unheard=self._advice.at(state, self.actor.now_ns, self.actor.rules),
      now_ns=self.actor.now_ns,
      least_sample_ns=self._place.compute.facts.get("least_sample_ns", 0),
      vitals=self._vitals.read(),
      timing=state.timing if state.timing.upload_ns else UNSET,
      merged_permille=UNSET if merged is None else merged,
    )
    key = keys.member(self.learner, member.incarnation)
    yield Call("put", (key, messages.encode(self._member)))
