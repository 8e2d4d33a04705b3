"""Runs the processes of learners and syncers, from start to exit code.

A learner's process lives one life, a syncer's several in a row.
"""

import contextlib
import dataclasses
import functools
import itertools
import time
from collections.abc import Collection

import jax

from ddiloco.config import ConfigError, learner_value
from ddiloco.config.types import Exit
from ddiloco.engine import startup
from ddiloco.engine.actor import Actor
from ddiloco.engine.learner.evaluation import (
  Action,
  EvaluatingArrays,
  IslandEvaluator,
  can_evaluate,
)
from ddiloco.engine.learner.life import LearnerLife
from ddiloco.engine.syncer.life import LeaseTaken, SyncerLife
from ddiloco.engine.telemetry import LearnerTelemetry, SyncerTelemetry
from ddiloco.engine.watchdog import Task, Watchdog
from ddiloco.live import memory, restarts
from ddiloco.live.children import on_signals
from ddiloco.live.hosts.follower import Follower
from ddiloco.live.hosts.led import LedCompute
from ddiloco.live.hosts.links import Island, describe
from ddiloco.live.hosts.messages import Command, RunStep
from ddiloco.live.log import logger
from ddiloco.live.memory import FirstRounds
from ddiloco.live.patrol import patrol
from ddiloco.live.run.exchanges import check_exchange
from ddiloco.live.setup import Setup
from ddiloco.protocol import blockages, keys
from ddiloco.protocol import learner as learner_machine
from ddiloco.protocol import syncer as syncer_machine
from ddiloco.protocol.learner import DISMISSED, DIVERGED, SUPERSEDED
from ddiloco.protocol.learner_types import CommitSeen, StepDone
from ddiloco.protocol.messages import Member
from ddiloco.protocol.rules import COMPLETED
from ddiloco.protocol.schedule import make_schedule
from ddiloco.protocol.syncer import ANOTHER_CHAIN, LEASE_LOST, OVERTAKEN
from ddiloco.protocol.syncer_types import Committed, SyncerState
from ddiloco.store import errors

_LARGE_BYTES = 1 << 27  # of a model whose memory counts for more than new pages


def _exit_code(who: str, reason: str) -> Exit:
  """The exit code for the reason why a life ended; logs that reason."""
  if reason == COMPLETED:
    return Exit.OK
  if reason.startswith(blockages.BLOCKED):
    logger.error("%s stops: %s. %s.", who, reason, blockages.advise(reason))
    return Exit.FAILED
  if reason.startswith(DIVERGED):
    logger.error(
      "%s stops: %s. After a restart it continues from the newest commit. If "
      "it diverges again, lower the learning rate: ddiloco steer "
      "inner.learning_rate=RATE.",
      who,
      reason,
    )
    return Exit.FAILED
  if reason.startswith(DISMISSED):
    logger.error(
      "%s stops: %s. After a restart it continues from the merged model, or "
      "waits if it is excluded. Run ddiloco selftest on this island.",
      who,
      reason,
    )
    return Exit.FAILED
  if reason.startswith((SUPERSEDED, LEASE_LOST, OVERTAKEN, ANOTHER_CHAIN)):
    logger.error("%s stops: %s", who, reason)
    return Exit.SUPERSEDED
  logger.info("%s stops: %s", who, reason)
  return Exit.STOPPED


# --- Learners -----------------------------------------------------------------


class _TimedFollower(Follower):
  """Logs its stacks if it hangs. The leader then hangs too, and ends both."""

  def __init__(self, island: Island, setup: Setup, learner: int) -> None:
    super().__init__(island, setup.compute, learner)
    self.watchdog = Watchdog(setup.config.live)

  def _execute(self, message: Command) -> None:
    task = Task.STEP if isinstance(message, RunStep) else Task.TRANSITION
    with self.watchdog.watch(task):
      super()._execute(message)


def run_learner(
  setup: Setup,
  learner: int,
  claimed: Member | None = None,
  island: Island | None = None,
) -> Exit:
  """Runs one life of a learner to its end; its first may be claimed already.

  `island` has the links to others, if it is of several processes.
  """
  layout = setup.model.layout
  model_bytes = sum(map(layout.fragment_bytes, range(layout.num_fragments)))
  if model_bytes > _LARGE_BYTES:
    memory.spare()
  if island is None:
    return _live_learner(setup, learner, claimed)
  program = setup.compute.model.program
  if not island.leads:
    on_signals(island.pass_on)
    try:
      island.say(describe(setup.config, learner, program))
    except ConfigError as error:
      island.say(None, errors.explain(error))
    follower = _TimedFollower(island, setup, learner)
    with patrol(follower.watchdog, may_exit=False):
      return follower.run()
  try:
    island.check(*describe(setup.config, learner, program))
    setup.compute = LedCompute(setup.compute, learner, island)
    code = _live_learner(setup, learner, claimed)
  except BaseException as error:
    wrong = errors.is_user_error(error)
    island.end(Exit.USER_ERROR if wrong else Exit.FAILED, at_once=True)
    raise
  island.end(code)
  return code


@dataclasses.dataclass
class _TimedEvaluation:
  """Arrays whose evaluations get a deadline of their own, not a step's."""

  arrays: EvaluatingArrays
  watchdog: Watchdog

  def evaluate(self, action: Action) -> str | None:
    with self.watchdog.watch(Task.EVALUATION):
      return self.arrays.evaluate(action)


def _live_learner(setup: Setup, learner: int, claimed: Member | None) -> Exit:
  config, place = setup.config, setup.place(learner_machine)

  def make_evaluator(member: Member, arrays: EvaluatingArrays):
    timed = _TimedEvaluation(arrays, life.watchdog)
    return IslandEvaluator(place, member, timed, time.time_ns)

  evaluator = None
  if config.eval.where == "islands" and can_evaluate(setup.compute.program):
    evaluator = make_evaluator
  name, (first, count) = f"learner-{learner}", config.live.profile
  slowdown = learner_value(config.learners.slowdown, learner)
  profiled = (first, first + count) if count else ()  # A trace has whole steps.
  life = LearnerLife(
    place,
    learner,
    claimed=claimed,
    make_evaluator=evaluator,
    may_end_early=lambda step: slowdown == 1 and step not in profiled,
  )
  least_ns = setup.compute.facts["least_sample_ns"]
  telemetry = LearnerTelemetry(
    config.live,
    setup.workdir,
    name,
    least_ns,
    run_id=None,
    options=config.options,
  )

  def observe(actor: Actor, event: object, busy_ns: int) -> None:
    telemetry.observe(actor, event, busy_ns)
    if isinstance(event, CommitSeen) and event.counted_attempt:
      restarts.report_progress()
    if count and isinstance(event, StepDone):
      if event.step == first:
        jax.profiler.start_trace(setup.workdir / "profile" / name)
      elif event.step == first + count:
        with life.watchdog.watch(Task.PROFILE):
          jax.profiler.stop_trace()
        logger.info("steps %d to %d are in profile/", first + 1, event.step)

  with contextlib.closing(telemetry):
    state = setup.live(life, observe, slowdown)
  with patrol(life.watchdog), life.watchdog.watch(Task.SHUTDOWN):
    setup.compute.close()
    setup.exchange.close()
  return _exit_code(f"learner {learner}", state.stopping)


# --- Syncers ------------------------------------------------------------------


def run_syncer(
  setup: Setup, *, standby: bool = False, shard: int | None = None
) -> Exit:
  """Runs a shard of the syncer until the run, or this process, is to end.

  A standby waits for a lease, and again once it has lost it. Without `shard`
  it takes that of any, and a syncer that is none the first.
  """
  config = setup.config
  if hasattr(setup.compute.program, "check"):
    setup.compute.program.check()
  # A model that cannot be laid out is refused before the store is tried.
  no_run = setup.exchange.get(keys.commit(0)) is None
  setup.compute.without_state(creates=no_run and not (standby or shard))
  check_exchange(setup.exchange, config.live)
  # Before the lease is touched: who is of another config leaves no trace.
  newest = setup.run(startup.find_newest(make_schedule(config.sync)))
  if newest is not None:
    setup.compute.check(newest.genesis)
  if standby:
    if newest is not None:
      _compile_merges(setup)
    logger.info("the standby waits for the lease")
  shards = range(config.syncer.shards) if standby else (0,)
  try:
    return _live_syncers(setup, standby, shards if shard is None else (shard,))
  finally:
    setup.exchange.close()


def _compile_merges(setup: Setup) -> None:
  """Prepares a standby. It waits with this until the run has been created."""
  setup.compute.syncer_arrays(new=False).warm_up()


def _live_syncers(setup: Setup, standby: bool, shards: Collection[int]) -> Exit:
  """Lives one life after the other, until one's end ends the process."""
  reason, prepare = "", functools.partial(_compile_merges, setup)
  for losses in itertools.count():
    place = setup.place(syncer_machine)
    life = SyncerLife(
      place, shards, standby=standby, prepare=prepare, losses=losses
    )
    try:
      state = _live_syncer(setup, life)
    except LeaseTaken:
      if not reason:
        raise
      return _exit_code("the syncer", reason)
    if state is None:
      return Exit.OK
    reason = state.stopping or COMPLETED
    # Who overtook may have been the last breath of a syncer that has lost its
    # lease; if it has not, the next life finds the lease taken.
    lost = standby and reason == LEASE_LOST
    if reason not in (OVERTAKEN, ANOTHER_CHAIN) and not lost:
      return _exit_code("the syncer", reason)
    logger.warning("the syncer starts over: %s", reason)


def _live_syncer(setup: Setup, life: SyncerLife) -> SyncerState | None:
  """Lives a life; returns its machine's last state, None if it had none."""
  telemetry = None
  first_rounds = FirstRounds(setup.config.sync.num_fragments)

  def observe(actor: Actor, event: object, busy_ns: int) -> None:
    nonlocal telemetry
    if isinstance(event, Committed):
      first_rounds.committed()
      if event.won:
        restarts.report_progress()
    if telemetry is None:
      shard = actor.rules.shard_of(actor.state.epoch)
      telemetry = SyncerTelemetry(
        setup.config.live, setup.workdir, shard, options=setup.config.options
      )
      for key, (old, new) in life.changes.items():
        logger.info("resumed with %s = %r (was %r)", key, new, old)
    telemetry.observe(actor, event, busy_ns)

  try:
    return setup.live(life, observe)
  finally:
    if telemetry is not None:
      telemetry.close()
