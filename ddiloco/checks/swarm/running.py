"""Swarm testing: many small worlds, each with troubles of its own.

Every seed draws which kinds of trouble exist at all, then how often each
happens. A run has two phases: in the first anything may happen and nothing
may break (safety); then the troubles end, and with at least K learners the
run must go on within a bounded number of events (liveness): every learner
catches up, and keeps a least share of its work if it is fast enough. At the end
the tapes are read, every decision is made again and the ledger is balanced.
"""

import collections
import concurrent.futures
import dataclasses
import functools
import logging
import multiprocessing
import signal
import time
import traceback
from collections.abc import Iterable, Iterator
from typing import Any

from ddiloco.checks.swarm import defects, goals, leaving, steering
from ddiloco.checks.swarm.defects import Defect, Referee
from ddiloco.checks.swarm.draws import Plan, draw
from ddiloco.checks.swarm.features import Features, choose
from ddiloco.checks.swarm.stand_ins import SwarmCompute
from ddiloco.checks.swarm.steering import Operator
from ddiloco.config import Config, seconds_to_ns
from ddiloco.engine.model_size import DEFERRED_BYTES
from ddiloco.engine.version import code_version
from ddiloco.protocol import numbering
from ddiloco.protocol.guard import limits
from ddiloco.protocol.invariants import InvariantError
from ddiloco.protocol.syncer_types import AnswerChecked
from ddiloco.sim.clock import stream
from ddiloco.sim.faults import FaultRunner
from ddiloco.sim.process import Process
from ddiloco.sim.world import RIVAL, World

_EVENTS_MAX = 20_000  # of the first phase
_LIVENESS_EVENTS = 10_000  # in which the rounds below must be committed
_LIVENESS_ROUNDS = 5
_MERGE_EVENTS = 30_000  # in which every capable learner must be merged
_SMALL_PACKS_CHANCE = 0.35  # real ones take longer to fill than a seed lasts
_RESTART_CHANCE = 0.7  # of a sound process, while an island has a defect
_QUIET_S = 2.0  # between two lines of progress
_SEEDS_A_CORE = 50  # below that, to start another process takes longer


class _Reached(Exception):
  """The event asked for is next."""


@dataclasses.dataclass(frozen=True, slots=True)
class Result:
  """What one seed showed. `violation` is None if everything held."""

  seed: int
  events: int  # entries of the heap that ran
  transitions: int
  faults: dict[str, int]  # how often each kind took effect
  violation: str | None
  story: str  # plan and last events, to understand a violation


class _Run:
  """One seed's world, from the draw to the audit."""

  def __init__(
    self,
    seed: int,
    config: Config | None,
    until: int,
    objects: dict[str, bytes] | None = None,
  ):
    """Takes the `objects` of a restored run, which meets the same faults."""
    self.until = until
    self.plan: Plan = draw(seed, config)
    if objects:
      features = Features(
        samples=self.plan.features.samples, metrics=self.plan.features.metrics
      )
      self.plan = dataclasses.replace(self.plan, features=features)
    config, features = self.plan.config, self.plan.features
    self.compute = SwarmCompute(
      config,
      stream(seed, "numbers"),
      samples=features.samples,
      metrics=features.metrics,
      factor=features.defect.factor if features.defect else 1.0,
    )
    self.world = World(
      config, self.compute, seed=seed, logs=True, sizes=self.plan.sizes
    )
    if objects:
      self.world.adopt(objects)
      self.compute.follow(self.world.commits[self.world.committed])
    if choose(seed, "deferred"):
      self.world._stand_in_bytes = DEFERRED_BYTES
    self.world.standbys = config.live.standbys
    self.world.exchange.weather = self.plan.weather
    if (rng := stream(seed, "packs")).random() < _SMALL_PACKS_CHANCE:
      self.world._pack_segments = rng.randint(2, 20)
    if self.compute.corpus:
      self.world.exchange.on_write.append(self.compute.corpus.note_write)
    self.world.on_event = self._on_event
    self.runner = FaultRunner(self.world, self.plan.faults)
    self.operator = Operator(self.world, stream(seed, "operator"))
    spoilt = {x.learner for x in self.plan.faults if x.what == "outlier"}
    self.referee = Referee(self.world, self.compute, features.defect, spoilt)
    self.world.on_end = self.referee.note_end
    self._tell_runner = self.world.audit.on_commit
    self.world.audit.on_commit = self._on_commit
    self._effects = collections.Counter()
    self._rng = stream(seed, "swarm")
    self._steps = leaving.StepLog()
    self._healed = False
    self._has_doubted = False  # A syncer has held an update as an outlier.
    self._present: list[str] = []  # the learners that are to run once healed

  def play(self) -> None:
    """Both phases and the audit; raises whatever is broken."""
    world, plan = self.world, self.plan
    self.runner.start_everybody()
    for at_ns, kind in plan.features.requests:
      self.operator.plan(at_ns, kind)
    self._run_for(plan.horizon_ns)
    self._heal()
    if plan.features.defect:
      self._outlast_defect(plan.features.defect)
    self._expect_recovery()
    if self.operator.has_limited():
      self._expect({"the end of the run": lambda: world.ended}, _MERGE_EVENTS)
    if plan.features.calm_raise and not world.ended:
      self._raise_rate()
    if plan.features.lost_object and not world.ended:
      self._lose_object()
    if plan.features.one_fragment and not world.ended:
      self._spoil_fragment()
    if plan.features.stuck and not world.ended:
      self._replace_stuck_process()
    if plan.features.leaving and not world.ended:
      self._leave()
    if world.ended and not self.operator.has_extended_too_late():
      self._expect(goals.make_exit_goals(world), while_training=False)
    world.audit.finish(world.lives)
    if world.config.sync.close_rule == steering.NAME:
      self._effects["close_rule"] += steering.check_states(world.commits)

  def effects(self) -> dict[str, int]:
    """Every kind of trouble and every feature that took effect; how often."""
    world, features = self.world, self.plan.features
    counts = world.exchange.effects + self._effects
    for outcome in self.runner.outcomes:
      counts[outcome.fault.what] += outcome.took_effect
      if outcome.fault is features.long_outage and not world.ended:
        counts["long_outage"] += outcome.took_effect
    counts += self.operator.count_effects()
    counts["wrong_numbers"] += self.referee.refusals
    is_small = world.config.syncer.large != "on"
    counts["deferred" if is_small else "large"] += any(
      ref.step and ref.step.deferred
      for commit in world.commits.values()
      for ref in commit.fragments
    )
    counts["throttle"] += any(x.throttle for x in world.commits.values())
    counts["warmup"] += any(map(numbering.get_warmup, world.commits.values()))
    counts["standby"] += sum(
      life.who not in world.syncers and life.who in world.mergers
      for life in world.lives
      if life.actor
    )
    if corpus := self.compute.corpus:
      counts["data_order"] += corpus.positions_read > 0
    return {kind: n for kind, n in sorted(counts.items()) if n}

  # --- What is required -----------------------------------------------------

  def _outlast_defect(self, defect: Defect) -> None:
    """Lets a defect act, and requires that a broken island is excluded."""
    world, rng, m = self.world, self._rng, defect.learner
    self._expect_commit(defect.round)
    if world.ended:
      return
    step_ns = seconds_to_ns(world.config.sim.step_s)
    span_ns = world.rules.schedule.interval * step_ns
    others = [x for x in self._present if x != world.learners[m]]
    # The guard must not depend on what any one process remembers.
    self._run_for(rng.randrange(span_ns))
    victim = world.find_at_work(rng.choice([*world.syncers * 3, *others]))
    if rng.random() < _RESTART_CHANCE:
      world.crash(victim, rng.randrange(2 * span_ns))
    self._run_for(2 * span_ns)
    if (
      defect.in_hardware
      and world.rules.quorum_min <= len(others) < len(self._present)
      and goals.is_capable(world, m)
      and self.referee.must_exclude(m)
    ):
      self._expect(goals.make_exclusion_goal(world, m), _MERGE_EVENTS)
      self._effects["exclusion"] += not world.ended
    self.referee.repair()

  def _expect_recovery(self) -> None:
    """Requires commits, and that every learner steps and is merged again."""
    world = self.world
    merges = goals.make_merge_goals(world, self._present)
    shares = goals.make_share_goals(world, self._present)
    self._expect_commit(world.committed + _LIVENESS_ROUNDS)
    self._expect(goals.make_step_goals(world, self._present))
    obeyed = {"the steering requests": self.operator.is_obeyed}
    self._expect(obeyed | merges, _MERGE_EVENTS)
    self._expect(shares, _MERGE_EVENTS)
    self._effects["least_share"] += bool(shares) and not world.ended
    if self.plan.features.full_link and not world.ended:
      self._effects["full_link"] += f"a merge of {world.learners[-1]}" in merges

  def _raise_rate(self) -> None:
    """Requires that a sharp rise of the learning rate does not stop merging."""
    world, interval = self.world, self.world.rules.schedule.interval
    self.operator.request("raise_rate")
    self._expect({"the raised rate": self.operator.is_obeyed})
    begun_ns, first = world.heap.now_ns, world.committed
    self._has_doubted = False
    self._expect_commit(first + 2 * interval)
    allowed_ns = 3 * interval * goals.estimate_round_ns(world)
    if len(self._present) < len(world.learners):
      # The guard waits once for the update of a silent learner.
      step_ns = seconds_to_ns(world.config.sim.step_s)
      allowed_ns += limits.PATIENCE * (world.rules.dead_after_ns + step_ns)
    took_ns = world.heap.now_ns - begun_ns
    # Rounds may also be slow because of a take-over, or by themselves.
    commits = [x for t, x in world.commits.items() if t >= first]
    taken_over = len({x.epoch for x in commits}) > world.rules.shards
    is_blamed = self._has_doubted and not (taken_over or world.ended)
    if took_ns > allowed_ns and is_blamed:
      raise InvariantError(
        "two intervals after the rate was raised must take at most the time "
        f"of three, {allowed_ns / 1e9:.2f} s, not {took_ns / 1e9:.2f} s"
      )

  def _lose_object(self) -> None:
    """Requires that the run goes on, and can be joined, after a loss."""
    world, rng = self.world, self._rng
    # A syncer that has yet to load a fragment has nothing to repair it from.
    # One that has lost its lease to a rival starts again.
    self._end_rivals()
    self._expect_commit(world.committed + world.rules.schedule.interval)
    if world.ended:
      return
    defects.damage_object(world, rng)
    self._effects["lost_object"] += 1
    if rng.random() < 0.5:
      world.crash(rng.choice(self._present), 0)
    self._expect_commit(world.committed + world.rules.schedule.interval)
    self._expect_recovery()

  def _spoil_fragment(self) -> None:
    """Requires that one fragment's failing updates do not stop the run."""
    world, interval = self.world, self.world.rules.schedule.interval
    trial = defects.Trial(world, self.compute, self._present, self._rng)
    t = world.committed + 3 * interval
    commits = {f"commit {t}": lambda: world.committed >= t}
    self._expect(commits | trial.make_goals(), _MERGE_EVENTS)
    self._effects["one_fragment"] += trial.finish() > 0
    self._expect_recovery()

  def _replace_stuck_process(self) -> None:
    """Lets a process hang for good; a standby or a restart must replace it."""
    world, rng = self.world, self._rng
    names = [*world.syncers, *(() if world.standbys else self._present)]
    self._end_rivals()
    process = world.processes[world.find_at_work(rng.choice(names))]
    self._expect(goals.make_warm_goal(process))
    if world.ended or not process.alive:
      return
    process.hang()
    if world.standbys:  # It cannot even exit, so its lease must expire.
      self._effects["stuck_syncer"] += 1
    else:
      defects.patrol_hung(world, process)
      self._expect({f"{process.name} to exit": lambda: not process.alive})
      self._effects["stuck_process"] += not process.alive
    self._expect_commit(world.committed + world.rules.schedule.interval)
    self._expect_recovery()

  def _leave(self) -> None:
    """Ends some learners as loops end; see `leaving`."""
    trial = leaving.LeavingTrial(
      self.world, self.compute, self._present, self._rng, self._steps
    )
    self._expect(trial.make_goals(), _MERGE_EVENTS)
    self._effects += trial.finish()

  def _end_rivals(self) -> None:
    """Waits until the run's own syncers are at work, and hold their leases."""
    world = self.world
    for name, process in list(world.processes.items()):
      if process.role == RIVAL and process.alive:
        world.crash(name, None)
    self._expect(goals.make_lease_goals(world))

  def _expect_commit(self, t: int) -> None:
    self._expect({f"commit {t}": lambda: self.world.committed >= t})

  def _expect(
    self, wanted: goals.Goals, events_max: int = 0, while_training: bool = True
  ) -> None:
    """Runs until all goals are reached, within a bounded number of events."""
    world, events_max = self.world, events_max or _LIVENESS_EVENTS
    pending = list(wanted.items())

    def is_over() -> bool:
      while pending and pending[-1][1]():
        pending.pop()
      return not pending or (while_training and world.ended)

    if world.run(is_over, events_max=events_max):
      return
    missed = [name for name, reached in pending if not reached()]
    raise InvariantError(
      f"no progress: {events_max} events after the last fault, with "
      f"{len(self._alive())} learners, K = {world.rules.quorum_min} and commit "
      f"{world.committed}, the run still waits for {', '.join(missed)}. "
      f"{world.waits_for()}"
    )

  # --- Inside ---------------------------------------------------------------

  def _run_for(self, span_ns: int) -> None:
    world = self.world
    end_ns = world.heap.now_ns + span_ns
    world.run(
      lambda: world.heap.now_ns >= end_ns or world.ended, events_max=_EVENTS_MAX
    )

  def _alive(self) -> list[str]:
    lives = self.world.processes
    return [m for m in self.world.learners if m in lives and lives[m].alive]

  def _readmit(self) -> None:
    if self.world.commits and not self.world.ended:
      self.operator.request("readmit")

  def _on_commit(self, t: int) -> None:
    self._tell_runner(t)
    self.referee.note_commit(self.world.commits[t])
    if self._healed:
      self.world.heap.after(0, self._readmit)

  def _on_event(self, process: Process, event: Any) -> None:
    world = self.world
    if world.events == self.until - 1:
      raise _Reached
    goals.check_bounds(world, process)
    if self.plan.features.leaving:
      self._steps.note(process, event)
    if type(event) is AnswerChecked and process.actor is not None:
      rounds = process.actor.state.rounds
      self._has_doubted |= any(map(limits.list_held, rounds))
    if not self._healed and self._rng.random() < self.plan.crash_chance:
      # Anywhere in what follows from the event.
      delay_ns = self._rng.randrange(6 * self.plan.weather.delay_ns)
      restart_ns = self._rng.randrange(1, self.plan.restart_ns)

      def crash() -> None:
        if process.alive and not self._healed:
          self._effects["crash"] += 1
          world.crash(process.who, restart_ns)

      world.heap.after(delay_ns, process.guard(crash))

  def _heal(self) -> None:
    """Ends all trouble and starts who is missing: at least K learners."""
    world, rng = self.world, self._rng
    self._healed = True
    self.runner.heal()
    self.operator.rest()
    world.exchange.heal()
    self._readmit()
    if world.ended:
      return
    for name in (*world.mergers, *world.learners):
      process = world.processes.get(name)
      if process and process.actor and process.actor.state.stopping:
        world.crash(name, None)  # it was about to leave
    for name in world.mergers:
      world.start(name)
    if world.standbys and not self.plan.features.stuck:
      world.crash(world.find_at_work(rng.choice(world.syncers)), None)
    gone = [m for m in world.learners if m not in self._alive()]
    rng.shuffle(gone)
    for name in gone:
      enough = len(self._alive()) >= world.rules.quorum_min
      if not enough or rng.random() < 0.7:
        world.start(name)
      else:
        world.stopped[name] = "gone for good"
    self._present = self._alive()


def run_seed(
  seed: int, *, config: Config | None = None, until: int = 0
) -> Result:
  """Runs one seed, which draws the config too if none is given.

  Stops just before the transition `until`; 0: at the end.
  """
  run = _Run(seed, config, until)
  violation, events, effects = None, 0, collections.Counter()
  # What thousands of learners log would bury the results.
  logger = logging.getLogger("ddiloco")
  was_disabled, logger.disabled = logger.disabled, True
  try:
    run.play()
    if run.plan.features.restore and (
      objects := steering.restore_run(run.world, stream(seed, "restore"))
    ):
      events, transitions = run.world.heap.count, run.world.events
      effects.update(run.effects(), restore=1)
      source, run = run.compute.corpus, _Run(seed, config, until, objects)
      if source and run.compute.corpus:
        run.compute.corpus.continue_from(source)
      run.world.events = transitions
      run.play()
  except _Reached:
    pass
  except Exception as error:  # whatever it is, it must not happen
    where = traceback.extract_tb(error.__traceback__)[-1]
    violation = f"{type(error).__name__}: {error}"
    if not isinstance(error, InvariantError):
      violation += f" ({where.filename}:{where.lineno})"
  finally:
    logger.disabled = was_disabled
  effects.update(run.effects())
  return Result(
    seed,
    events + run.world.heap.count,
    run.world.events,
    dict(sorted(effects.items())),
    violation,
    f"plan: {run.plan}\n{run.world.story()}" if violation or until else "",
  )


def show(seed: int, config: Config | None, until: int) -> str:
  """Where everybody stands just before a transition."""
  result = run_seed(seed, config=config, until=until)
  if result.violation:
    return (
      f"an invariant was broken earlier: {result.violation}\n{result.story}"
    )
  return f"seed {seed}, after {result.transitions} events\n{result.story}"


def describe(result: Result, arguments: Iterable[str] = ()) -> str:
  """A violation in full: what, where, and the way back to it."""
  words = "ddiloco swarm", *arguments, "--seeds=1"
  command = f"{' '.join(words)} --seed={result.seed}"
  return (
    f"VIOLATION: seed {result.seed}, code {code_version()}, after "
    f"{result.transitions} events: {result.violation}\n{result.story}\n"
    f"reproduce: {command}\n"
    f"stop before: {command} --until={result.transitions + 1}"
  )


def _results(
  seeds: range, config: Config | None, cores: int
) -> Iterator[Result]:
  """The results of all seeds in order, on as many cores as pay off."""
  job = functools.partial(run_seed, config=config)
  cores = min(cores, len(seeds) // _SEEDS_A_CORE)
  if cores < 2:
    yield from map(job, seeds)
    return
  pool = concurrent.futures.ProcessPoolExecutor(
    cores,
    multiprocessing.get_context("spawn"),
    # Ctrl-C is for this process, which ends the others.
    initializer=signal.signal,
    initargs=(signal.SIGINT, signal.SIG_IGN),
  )
  try:
    yield from pool.map(job, seeds)
  finally:
    pool.shutdown(cancel_futures=True)


def run(
  first: int,
  seeds: int,
  *,
  config: Config | None = None,
  arguments: Iterable[str] = (),
  cores: int = 1,
) -> dict[str, Any]:
  """Runs `seeds` seeds from `first` on; returns what `swarm.json` holds.

  Ctrl-C ends it with what was found so far.
  """
  totals = collections.Counter()
  events = violations = done = events_per_s = 0
  begin_s = said_s = time.monotonic()
  results = _results(range(first, first + seeds), config, cores)
  while done < seeds:
    try:
      result = next(results)
    except KeyboardInterrupt:
      print(f"interrupted: {done} of {seeds} seeds, {violations} violations")
      break
    done += 1
    events += result.events
    totals.update(result.faults)
    if result.violation:
      violations += 1
      print(describe(result, arguments))
    events_per_s = events / max(time.monotonic() - begin_s, 1e-9)
    if time.monotonic() - said_s > _QUIET_S or done == seeds:
      said_s = time.monotonic()
      print(
        f"{done} of {seeds} seeds, {events} events, {events_per_s:.0f} "
        f"events/s, {violations} violations"
      )
  return {
    "seeds": done,
    "first_seed": first,
    "code_version": code_version(),
    "events": events,
    "events_per_s": events_per_s,
    "violations": violations,
    "faults": dict(sorted(totals.items())),
  }
