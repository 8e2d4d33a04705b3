"""The life of a learner: how it joins, looks for commits, beats and leaves."""

from collections.abc import Callable, Iterable
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from ddiloco.config import seconds_to_ns
from ddiloco.config.steerable import MIXTURE
from ddiloco.config.types import SECOND_NS, Apply
from ddiloco.engine import jobs, startup
from ddiloco.engine.actor import SELDOM_NS, Actor, Place, TapeWriter
from ddiloco.engine.data import claims
from ddiloco.engine.interfaces import SampleOrder
from ddiloco.engine.learner.evaluation import IslandEvaluator
from ddiloco.engine.learner.joining import Entry, join_run
from ddiloco.engine.learner.pace_warnings import PaceWarnings, watch_syncer
from ddiloco.engine.learner.plane import LearnerPlane
from ddiloco.engine.model_size import defers_state
from ddiloco.engine.ports import Await, Beside, Job, Pause, Tell
from ddiloco.engine.prefetching import Prefetcher
from ddiloco.engine.watchdog import IdleMeter, VitalsTracker, Watchdog
from ddiloco.protocol import (
  evaluation,
  invariants,
  keys,
  messages,
  numbering,
  status,
  tape,
)
from ddiloco.protocol.data_order import Reading
from ddiloco.protocol.learner import SUPERSEDED
from ddiloco.protocol.learner_options import Resumed
from ddiloco.protocol.learner_types import Joined, LearnerState
from ddiloco.protocol.messages import Lease, Member
from ddiloco.protocol.rules import COMPLETED, StopRequested
from ddiloco.protocol.timing import compute_merged_permille

_CATCH_UP_AFTER_NS = SECOND_NS  # without the next commit; then look past it
_CATCH_UP_RESTS = 5  # that an idle learner adds to that
_REST_MAX_NS = 8 * SECOND_NS
_HELD_REST_MAX_NS = SECOND_NS  # if it cannot step until a commit comes


class LearnerLife:
  """One incarnation of a learner; a `Life`.

  It feeds the learner's state machine, and tells the run that it is alive.
  """

  # These exist once the learner has joined.
  member: Member  # as of the newest heartbeat
  _entry: Entry
  _plane: LearnerPlane
  _actor: Actor

  def __init__(
    self,
    place: Place,
    learner: int,
    *,
    claimed: Member | None = None,
    samples: Callable[[], int] = lambda: 0,
    make_evaluator: Callable[[Member, Any], IslandEvaluator] | None = None,
    may_end_early: Callable[[int], bool] | None = None,
    before_start: Job[None] | None = None,
  ) -> None:
    """Takes a learner's number.

    `claimed` is this life, if it is the number's first and claimed already;
    `samples` are those of an inner step as its island is when it joins; 0: all.
    `make_evaluator` takes the member and its arrays, if this island evaluates.
    `may_end_early` allows steps, by number, to be reported before their end.
    `before_start` is run between compiling and the first step.
    """
    self._place, self.learner = place, learner
    self._claimed, self._samples = claimed, samples
    self._make_evaluator, self._may_end_early = make_evaluator, may_end_early
    self._before_start = before_start
    self.actor: Actor | None = None  # until the machine is about to start
    self.watchdog = Watchdog(place.config.live)
    self._evaluator: IslandEvaluator | None = None
    self._claimer: claims.DataClaimer | None = None
    self._advice = status.Advice()
    self._pace_warnings = PaceWarnings(place.config)
    self._idle = IdleMeter()

  @property
  def _state(self) -> LearnerState:
    return self._actor.state

  # --- Starting -------------------------------------------------------------

  def begin(self) -> Job[None]:
    """Joins the run, as soon as there is one, with the best state there is."""
    place = self._place
    find_run = startup.wait_for_run(
      place.config,
      place.store,
      place.log,
      takes_part=True,
      find=startup.find_recent,
    )
    entry = yield from join_run(
      place, self.learner, find_run, self._claimed, self._samples
    )
    self._entry, self.member = entry, entry.member
    event_log = place.tape(
      entry.rules.run_id,
      tape.learner_actor(self.learner),
      self.member.incarnation,
      **entry.came_from,
    )
    yield Beside(event_log.compact(place.log))
    if self._make_evaluator is not None and not entry.is_excluded:
      self._evaluator = self._make_evaluator(self.member, entry.arrays)
    self._create_actor(event_log)
    event = yield from self._warm_up()
    if self._before_start is not None:
      yield from self._before_start
    self.actor = self._actor
    yield Tell(event)
    yield Beside(self._watch_commits())
    yield Beside(self._send_heartbeats())
    if place.cpu is not None:  # A simulated syncer has no cores to count.
      yield Beside(watch_syncer(place, lambda: self._plane.commits.newest))
    if self._claimer is not None:
      yield Beside(self._claimer.keep_supplied(lambda: self._state))

  def _create_actor(self, event_log: TapeWriter) -> None:
    place, entry, may_end_early = self._place, self._entry, self._may_end_early
    self._vitals = VitalsTracker(self.watchdog, place.now_ns)
    rules, order = entry.rules, entry.arrays.data_order
    if order is not None and entry.shares_data:
      self._claimer = claims.DataClaimer(place, order, rules, entry.member)
    prefetches = not place.large and rules.apply is not Apply.OWN
    self._prefetcher = (
      Prefetcher(rules.schedule, rules.learners) if prefetches else None
    )
    self._plane = LearnerPlane(
      arrays=entry.arrays,
      rules=rules,
      learner=self.learner,
      incarnation=entry.member.incarnation,
      newest=(entry.newest.digest, entry.newest.commit),
      tape=event_log,
      now_ns=place.now_ns,
      save_checkpoint=self._vitals.track(place.compute.saver(self.learner)),
      ended=lambda: self._state.done,
      checkpoint_share=place.config.live.checkpoint_share,
      donor_timeout_s=place.config.recovery.donor_timeout_s,
      pilot=entry.settings,
      dealer=self._claimer,
      state_part_bytes=place.state_part_bytes,
      prefetcher=self._prefetcher,
      durable_updates=defers_state(place.config, place.model_bytes),
      before_step=self._before_step,
      steps_may_block=may_end_early is not None,
      # A learner that waits for commits has no next step to dispatch.
      may_end_early=self._ends_early if may_end_early and rules.paced else None,
    )
    self._actor = Actor(
      machine=place.machine,
      check=invariants.check_learner,
      rules=rules,
      plane=self._plane,
      tape=event_log,
      watchdog=self.watchdog,
    )

  def _warm_up(self) -> Job[Joined | Resumed]:
    """Compiles and claims data; returns the state machine's first event."""
    arrays, event = self._entry.arrays, self._entry.event
    position = event.state if isinstance(event, Resumed) else event
    arrays.warm_up(position.next_sample)
    if self._evaluator is not None:
      commit = self._entry.newest.commit
      self._evaluator.warm_up(commit if self._has_first_params() else None)
      yield Beside(self._evaluator.keep_in_touch())
    if (order := arrays.data_order) is not None:
      reading = yield from self._claim_samples(order, position)
      event = replace(event, reading=reading)
    self._place.log.info(
      "learner %d (start %d) joins after round %d at sample %d",
      self.learner,
      self.member.incarnation,
      numbering.get_round(self._entry.newest.commit),
      position.next_sample,
    )
    return event

  def _has_first_params(self) -> bool:
    """Whether the anchors are those of the commit that the run began with."""
    event, (commit, _, genesis) = self._entry.event, self._entry.newest
    if isinstance(event, Resumed):
      schedule = self._actor.rules.schedule
      held = evaluation.find_commit(event.state.fragments, schedule)
    else:
      held = None if event.borrowed else commit.round
    first_round = genesis.origin.round if genesis.origin else 0
    return held == commit.round == first_round

  def _claim_samples(
    self, order: SampleOrder, position: Joined | LearnerState
  ) -> Job[Reading]:
    """Claims the first samples, unless the learner reads its own shard."""
    place, bearing = self._place, self._entry.event.bearing
    steered = dict(bearing.settings if bearing else ())
    reading = Reading(str(steered.get(MIXTURE, place.config.data.mixture)))
    if self._claimer is None:
      yield from claims.record_shards(place, order, self._actor.rules.run_id)
      return reading
    step = 0 if isinstance(position, Joined) else position.step
    join = self._claimer.join(
      reading, position.next_sample, step, position.seen
    )
    return (yield from join)

  # --- Training -------------------------------------------------------------

  def _before_step(self) -> None:
    if self._evaluator is not None:
      self._evaluator.before_step(self._state)

  def _ends_early(self, step: int) -> bool:
    assert self._may_end_early is not None
    if self._evaluator is not None and self._evaluator.wants_devices():
      return False  # It would count the rest of the step as its own time.
    return not self._state.stopping and self._may_end_early(step)

  def _watch_commits(self) -> Job[None]:
    """Polls for the next commit, and past it if it may be gone for good."""
    place, plane, rules = self._place, self._plane, self._actor.rules
    last_commit_ns = yield Pause(0)
    in_a_row = 0  # After two successful polls, more commits may be waiting.
    while True:
      if plane.dismissal.reason and not self._state.stopping:
        yield Tell(StopRequested(plane.dismissal.reason))
      t = place.machine.watched(self._state, rules)
      if t is None:
        yield Await(None, SELDOM_NS)
        continue
      due_ns = place.machine.nearly_due_ns(self._state, t, rules)
      if self._prefetcher and self._prefetcher.is_useful(plane.commits.newest):
        now_ns = yield Pause(0)  # The poll itself waits.
      else:
        due_ns = due_ns if in_a_row < 2 else 0
        now_ns = yield Await(keys.commit(t), _CATCH_UP_AFTER_NS, due_ns)
      poll = plane.commits.poll(t, 0 if rules.has_close_rule else due_ns)
      event = yield from place.patient(poll)
      patience_ns = _CATCH_UP_RESTS * self._measure_rest_ns(now_ns)
      patience_ns += _CATCH_UP_AFTER_NS
      if event is None and now_ns - last_commit_ns > patience_ns:
        last_commit_ns = now_ns
        event = yield from place.patient(plane.commits.catch_up(t))
      in_a_row = 0 if event is None else in_a_row + 1
      if event is not None:
        last_commit_ns = now_ns
        if warning := plane.dismissal.take_warning():
          place.log.warning("%s", warning)
        for warning in self._pace_warnings.take(plane.commits.newest):
          place.log.warning("%s", warning)
        if self._evaluator is not None:
          warmup = numbering.get_warmup(plane.commits.newest)
          self._evaluator.note_commit(event.round, event.run_tokens, warmup)
        yield from plane.updates.failures.read_commit(plane.commits.newest)
        yield Tell(event)
      elif rest_ns := self._measure_rest_ns(now_ns):
        yield Await(None, rest_ns)  # The learner's next step ends the rest.

  def _measure_rest_ns(self, now_ns: int, most_ns: int = _REST_MAX_NS) -> int:
    """Returns 0, unless the learner neither steps nor sees commits."""
    state = self._state
    sign = state.seen, state.step
    if state.waiting_since_ns:
      most_ns = min(most_ns, _HELD_REST_MAX_NS)
    return self._idle.measure_rest_ns(now_ns, sign, state.step_ns, most_ns)

  # --- Heartbeats -----------------------------------------------------------

  def _send_heartbeats(self) -> Job[None]:
    # The first one says that a step is done, so the programs are compiled.
    while not self._state.step:
      yield Await(None, SELDOM_NS)
    place, rested_ns = self._place, 0
    timeout_ns = seconds_to_ns(place.config.recovery.donor_timeout_s)
    most_ns = min(_REST_MAX_NS, timeout_ns // 4)
    yield from place.patient(self._check_in())
    while True:
      now_ns = yield Pause(place.ns("heartbeat_s"))
      if rested_ns < self._measure_rest_ns(now_ns, most_ns):
        rested_ns += place.ns("heartbeat_s")
        yield from place.patient(self._write_heartbeat(left=False))
      else:
        rested_ns = 0
        yield from place.patient(self._check_in())

  def _check_in(self) -> Job[None]:
    """Writes a heartbeat and reads peers' requests, unless it is superseded."""
    other = yield from startup.newer_life(self.learner, self.member.incarnation)
    if other is not None:
      reason = (
        f"{SUPERSEDED} by start {other.incarnation} of learner {self.learner} "
        f"on {other.host}, process {other.pid}"
      )
      yield Tell(StopRequested(reason))
      return
    yield from self._write_heartbeat(left=False)
    yield from self._plane.updates.failures.read_lease(self._state)
    for request in (yield from self._plane.donor.poll()):
      yield Tell(request)

  def _write_heartbeat(self, *, left: bool) -> Job[None]:
    state, now_ns = self._state, self._actor.now_ns
    merged = compute_merged_permille(state)
    self.member = replace(
      self.member,
      beat=self.member.beat + 1,
      seen=state.seen,
      steps=state.step,
      tokens=state.tokens,
      next_sample=state.next_sample,
      left=left,
      unheard=self._advice.at(state, now_ns, self._actor.rules),
      now_ns=now_ns,
      least_sample_ns=self._place.compute.facts.get("least_sample_ns", 0),
      vitals=self._vitals.read(),
      timing=state.timing if state.timing.upload_ns else UNSET,
      merged_permille=UNSET if merged is None else merged,
    )
    key = keys.member(self.learner, self.member.incarnation)
    yield from jobs.put(key, messages.encode(self.member))

  @property
  def advice(self) -> str:
    """Why much of its work is not merged, as its newest heartbeat says."""
    return self.member.unheard

  def explain_failure(self, committed: int, leases: Iterable[Lease]) -> str:
    """Returns why an update after round `committed` fails, if one does."""
    return self._plane.updates.failures.explain_open(committed, leases)

  def close(self) -> None:
    """Lets go of the last updates, in a process that outlives the learner."""
    if self.actor is not None:
      self._plane.updates.failures.close()

  def leave(self) -> Job[None]:
    """Signs off, so that nobody waits, and evaluates a completed run."""
    state = self._state
    if not state.stopping.startswith(SUPERSEDED):
      yield from self._place.patient(self._write_heartbeat(left=True))
    if self._evaluator is None:
      return
    if state.stopping == COMPLETED:
      yield from self._evaluator.finish(
        state, self._plane.versions.apply_last(state)
      )
    else:
      yield from self._place.patient(self._evaluator.store_results())
