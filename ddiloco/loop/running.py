"""Runs a learner whose steps a user's loop makes, in its first process.

The learner runs in a thread, and takes turns with the loop. Beside it runs the
syncer that the loop has brought. While the loop joins or leaves the run, it is
told what it is waiting for.
"""

import contextlib
import functools
import queue
import threading
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from ddiloco.config import OWN_LOOP, seconds_to_ns
from ddiloco.config.types import SECOND_NS
from ddiloco.engine.actor import Actor, Work
from ddiloco.engine.arrays import jax_settings
from ddiloco.engine.learner.life import LearnerLife
from ddiloco.engine.plugins import importing
from ddiloco.engine.ports import Job, Pause
from ddiloco.engine.telemetry import LearnerTelemetry
from ddiloco.engine.watchdog import IdleMeter
from ddiloco.live import memory
from ddiloco.live.children import OwnSyncer
from ddiloco.live.driver import Driver
from ddiloco.live.log import logger
from ddiloco.live.run import final_model, free_number, stored_run
from ddiloco.live.run.monitor import Monitor, View
from ddiloco.live.setup import Setup
from ddiloco.loop import ending, last_weights
from ddiloco.loop.background import run_beside
from ddiloco.loop.observers import Progress
from ddiloco.loop.place import WRITING, announce
from ddiloco.protocol import blockages, timing
from ddiloco.protocol import final as final_lib
from ddiloco.protocol import learner as machine
from ddiloco.protocol.final import Final, LastStep, Offer
from ddiloco.protocol.learner_options import LEFT, LoopLeft
from ddiloco.protocol.learner_types import LearnerState
from ddiloco.protocol.messages import Commit, Lease, Member
from ddiloco.protocol.rules import COMPLETED
from ddiloco.report import numbering, summary

_QUIET_S = 5.0  # before the first line, and between two lines
_REPEAT_S = 60.0  # before a phase is named again


class Narrator:
  """Names the current `phase`, which any thread may set, if it takes long."""

  def __init__(self, say: Callable[[str], None]) -> None:
    self._say = say
    self.phase = ""

  @contextlib.contextmanager
  def report(self, activity: str, phase: str) -> Iterator[None]:
    """Reports on a block, such as "joining", that begins with this phase."""
    self.phase = phase
    with run_beside(functools.partial(self._report_until, activity)):
      yield

  def _report_until(self, activity: str, done: threading.Event) -> None:
    begun_s, said, said_s = time.monotonic(), "", 0.0
    while not done.wait(_QUIET_S):
      phase, elapsed_s = self.phase, time.monotonic() - begun_s
      if phase != said or elapsed_s - said_s >= _REPEAT_S:
        said, said_s = phase, elapsed_s
        self._say(f"ddiloco is {activity} ({elapsed_s:.0f} s): {phase}")


_LOOK_S = 0.1
_PEERS_S = 0.25  # between two looks at the peers of a loop that leaves
_ABORT_S = 5.0  # for a learner that may be waiting for a lost process


class _Outcome(NamedTuple):
  """The learner has ended."""

  why: str
  error: BaseException | None = None


class LoopRunner:
  """A learner, from the start of its syncer to its report.

  `over` says why it has ended; it is empty until then.
  """

  def __init__(
    self, setup: Setup, check: Callable[[], None], niceness: int
  ) -> None:
    """Takes a function that raises if waiting has become pointless.

    The `niceness` is that of its syncer.
    """
    self._setup, self._check, self._niceness = setup, check, niceness
    self._syncer: OwnSyncer | None = None
    live = setup.config.live
    silence_s = max(live.dead_after_s, live.lease_s)
    self._leases = ending.LeaseMonitor(setup.exchange, silence_s)
    self._life: LearnerLife | None = None
    self._driver: Driver | None = None
    self._telemetry: LearnerTelemetry | None = None
    self._turns: queue.SimpleQueue[Work | _Outcome] = queue.SimpleQueue()
    self._step: Work | None = None  # tells the machine of the loop's step
    self._last_state: LearnerState | None = None
    self._last_step: LastStep | None = None
    self.narrator = Narrator(announce)
    self.over = ""

  # --- Entering -------------------------------------------------------------

  def keep_syncer(self, flags: list[str]) -> None:
    """Starts a standby syncer with these flags, in place of any earlier one."""
    setup = self._setup
    if self._syncer is not None:
      self._syncer.close()
    confined = importing.confine_to(setup.config)
    self._syncer = OwnSyncer(
      setup.config.live, setup.workdir, flags, confined, self._niceness
    )

  def await_run(self) -> None:
    """Waits until a syncer has created the run."""
    self.narrator.phase = "waiting for a syncer to create the run"
    if self._syncer is None:
      self._setup.wait_for_creation()
    while not stored_run.has_run(self._setup.exchange):
      self._check_all()
      time.sleep(_LOOK_S)

  def _await_syncer(self, leases: dict[int, Lease], first: int) -> Job[None]:
    """Waits a bounded time for a renewal of these leases, or a later round.

    Without merges, a learner sends the next rounds' updates after its first
    steps. A short loop would end before those fragments are due again.
    """
    setup = self._setup
    self.narrator.phase = "waiting for a syncer to compile and load the run"
    monitor = Monitor(setup.exchange, setup.config)
    deadline_s = time.monotonic() + setup.config.live.start_deadline_s
    while time.monotonic() < deadline_s:
      monitor.poll()
      view = monitor.view
      if view.round > first or ending.has_renewal(view, leases):
        return
      if not self._has_syncer():
        is_held = any(lease.pid for lease in view.leases.values())
        if self._syncer or not is_held or self._leases.are_silent():
          return
      yield Pause(seconds_to_ns(_LOOK_S))

  def _plan_wait(self, is_new: bool) -> Job[None] | None:
    """Returns the wait for a syncer, if this loop can expect one."""
    setup = self._setup
    if stored_run.if_over(setup.exchange, setup.config):
      return None
    if is_new or self._syncer is None:  # It waits only for the run's creator.
      is_of_loops = setup.config.program == OWN_LOOP
      return self._await_syncer({}, 0) if is_of_loops else None
    monitor = Monitor(setup.exchange, setup.config)
    monitor.poll()
    return self._await_syncer(dict(monitor.view.leases), monitor.view.round)

  def claim(self) -> Member:
    """Claims a learner ID that nobody has had."""
    return free_number.claim(self._setup.config, self._setup.exchange)

  def begin(self, learner: int, claimed: Member | None, is_new: bool) -> None:
    """Starts the learner; returns when it is the loop's turn.

    The run `is_new` if it has been created since this loop began to join.
    """
    self.narrator.phase = "loading the run's parameters and compiling"
    setup, live = self._setup, self._setup.config.live
    name = f"learner-{learner}"
    run_id = stored_run.read_start(setup.exchange)[0].run_id
    self._telemetry = LearnerTelemetry(
      live, setup.workdir, name, run_id=run_id, options=setup.config.options
    )
    place = setup.place(machine)
    self._life = LearnerLife(
      place,
      learner,
      claimed=claimed,
      before_start=self._plan_wait(is_new),
    )
    self._driver = Driver(
      setup.exchange,
      live,
      setup.interrupt,
      observe=self._telemetry.observe,
      compute=self._turns.put,
    )
    threading.Thread(
      target=jax_settings.Threads().wrap(self._live),
      args=[self._driver, self._life],
      daemon=True,
    ).start()
    self._await_turn()
    if self._syncer is not None and not self.over:
      ending.announce_syncer(setup.exchange, learner, self._state.incarnation)

  def _live(self, driver: Driver, life: LearnerLife) -> None:
    try:
      end = _Outcome(driver.run(life).stopping)
    except BaseException as error:  # The loop raises it again.
      end = _Outcome(f"{type(error).__name__}: {error}", error)
    self._turns.put(end)

  # --- Steps ----------------------------------------------------------------

  @property
  def _actor(self) -> Actor:
    assert self._life is not None and self._life.actor is not None
    return self._life.actor

  @property
  def _state(self) -> LearnerState:
    return self._actor.state

  @property
  def position(self) -> tuple[int, int]:
    """The newest round that the learner has seen, and the run's tokens."""
    state = self._state
    return state.round, max(state.run_tokens, state.clock_tokens)

  @property
  def interval_steps(self) -> int:
    """The configured H, as of that round."""
    return int(self._state.get_interval(self._actor.rules))

  @property
  def own_interval(self) -> int:
    """The learner's steps between two merges of a fragment."""
    first = self._actor.rules.schedule.interval
    return timing.compute_own_interval(self._state, first)

  @property
  def progress(self) -> Progress:
    """What observers may know of the learner."""
    assert self._life is not None
    return Progress(self._state, self._actor.rules, self._life.advice)

  def step(self, tokens: int) -> None:
    """Tells of the loop's step; returns when it is the loop's turn again."""
    assert self._driver is not None and self._step is not None
    self._check_all()
    self._last_step = LastStep(self._state, tokens)
    self._driver.run_here(self._step)
    self._await_turn()

  def _await_turn(self, check: Callable[[], None] = lambda: None) -> None:
    while True:
      try:
        turn = self._turns.get(timeout=_LOOK_S)
        break
      except queue.Empty:
        self._check_all()
        check()
    if isinstance(turn, Work):
      self._step = turn
      return
    self.over = turn.why
    if turn.error is not None:
      raise turn.error
    self._last_state = self._state
    if turn.why.startswith(machine.SUPERSEDED):
      raise RuntimeError(
        f"another script has joined with the ID {self._state.learner}, so this "
        f"one has left the run: it is {turn.why}. Its training is not "
        "finished. Give each script its own `learner`."
      )
    if turn.why.startswith(blockages.REASONS):
      raise ending.make_error(self._state.learner, turn.why)
    if turn.why.startswith(machine.DISMISSED):
      learner = self._state.learner
      raise RuntimeError(
        f"learner {learner} has left the run: {turn.why}. Check this island's "
        "data, and run ddiloco selftest on it. Then join again with "
        "island.params and a new optimizer state. Do not reload your own, "
        "which may be damaged. If the learner is excluded, joining waits for: "
        f"ddiloco steer --readmit={learner}"
      )

  def _check_all(self) -> None:
    """Raises if the island has failed, or if the run is left without syncer."""
    self._check()
    if self._syncer is None or not self._syncer.error:
      return
    is_new = self._life is None or self._life.actor is None
    no_run = is_new and not stored_run.has_run(self._setup.exchange)
    if no_run or self._leases.are_silent():
      raise RuntimeError(
        f"the run in {self._setup.exchange.url} has no syncer. This process "
        f"has started one, but {self._syncer.error}"
      )

  # --- Leaving --------------------------------------------------------------

  @property
  def last_step(self) -> LastStep | None:
    """The loop's last step, if the run ends with the mean of such weights."""
    return self._last_step if self._setup.config.program == OWN_LOOP else None

  @property
  def state(self) -> LearnerState:
    """That of the learner's machine; its last one, once it has ended."""
    return self._last_state or self._state

  def leave(self, reason: str) -> None:
    """Ends the learner; with the reason `LEFT`, once its steps are merged.

    Raises:
      RuntimeError: the store or the syncer has prevented that.
    """
    self.narrator.phase = "waiting for the merge of its last steps"
    if self._driver is None or self.over:
      return
    self._driver.post(LoopLeft(reason))
    deadline = ending.MergeDeadline(self._setup, self._actor.rules)

    def look() -> None:
      memory.release()  # Versions are still replaced, but no step trims heaps.
      self._check_merges(deadline)

    while not self.over:
      self._await_turn(look)
    memory.release()
    if self.over == ending.NO_QUORUM:  # Its last weights hold those steps.
      self.over = LEFT

  def _check_merges(self, deadline: ending.MergeDeadline) -> None:
    """Raises, or ends the learner, if its last steps cannot be merged."""
    assert self._driver is not None
    if (view := deadline.look_if_stalled(self._state)) is None:
      return
    assert self._life is not None
    reason = ending.NO_QUORUM if deadline.lacks_quorum() else ""
    if not view.away and not self._list_peers(view):  # Nobody can cure it.
      leases = view.leases.values()
      reason = self._life.explain_failure(view.round, leases) or reason
    if reason:
      self._driver.post(LoopLeft(reason))
    elif deadline.has_passed():
      error = deadline.make_error(self._state.learner)
      self._driver.request_stop(ending.UNMERGED)
      self.abort(ending.UNMERGED, patient=True)
      raise error

  def abort(self, reason: str, *, patient: bool) -> None:
    """Ends the learner after an error, which no further error may hide."""
    self._setup.interrupt.set()  # it may not have begun yet
    if self._driver is None or self.over:
      return
    self._driver.post(LoopLeft(reason))
    with contextlib.suppress(queue.Empty):
      while isinstance(
        self._turns.get(timeout=None if patient else _ABORT_S), Work
      ):
        self._driver.post(LoopLeft(reason))
    self.over = reason

  def await_merges(self) -> None:
    """Keeps the loop's syncer for the peers, unless others will see to them."""
    setup, live = self._setup, self._setup.config.live
    if self.over == COMPLETED or self._syncer is None:
      return
    self.narrator.phase = "waiting for the merge of its peers' last updates"
    monitor = Monitor(setup.exchange, setup.config)
    monitor.poll()
    view, timer = monitor.view, ending.MergeTimer(setup.exchange, live)
    if setup.config.program == OWN_LOOP:  # Other runs have a launcher's.
      self._stay_for_peers(monitor)
    if self._list_peers(view) or self._actor.rules.quorum_min > 1:
      return
    last = ending.find_last_round(setup.exchange)
    timer.expect_syncer()
    while view.round < last and not self._list_peers(view):
      if self._has_ended(view) or timer.has_expired(view, self._syncer):
        return
      self._check_all()
      time.sleep(live.poll_max_s)
      monitor.poll()

  def _stay_for_peers(self, monitor: Monitor) -> None:
    """Waits a bounded time for peers to end, unless one can take over."""
    view, begun_s = monitor.view, time.monotonic()
    while (peers := self._list_peers(view)) and self._has_syncer():
      heirs = ending.select_with_syncer(self._setup.exchange, peers)
      if heirs or self._has_ended(view):
        return
      stay_s = ending.compute_stay_s(view, self.interval_steps)
      if time.monotonic() - begun_s > stay_s:
        logger.warning(
          "learner %d leaves with its syncer, and the learners that still "
          "train have none: %s. Unless ddiloco syncer runs elsewhere, call "
          "island.final_params() here, or let them join with syncer=True.",
          self._state.learner,
          ", ".join(str(x.learner) for x in peers),
        )
        return
      self._check()
      time.sleep(_PEERS_S)
      monitor.poll()

  def _list_peers(self, view: View) -> list[Member]:
    """Returns the other learners that train."""
    others = sorted(view.members.keys() - {self._state.learner})
    return [view.members[m] for m in others if view.is_live(m)]

  def _has_syncer(self) -> bool:
    return self._syncer is not None and not self._syncer.error

  def _has_ended(self, view: View) -> bool:
    return ending.has_ended(self._setup.config, view)

  def conclude(self) -> last_weights.Outcome:
    """Returns the newest commit, and its final model if it has one."""
    self.narrator.phase = "waiting for the last weights of its peers"
    setup, own = self._setup, (self.state.learner, self.state.incarnation)
    return last_weights.conclude(setup.exchange, setup.config, own, self._check)

  def read_model(
    self,
    outcome: last_weights.Outcome,
    held: Offer | None,
    own: final_model.Objects,
  ) -> tuple[Commit, Final | None, list[bytes] | None]:
    """Returns a commit, and the model that the loop is to end with.

    Args:
      outcome: of `conclude`.
      held: describes the last step's weights, if the loop still has those.
      own: the objects in which it has stored them.

    Returns:
      A commit; the final model, if the loop ends with it; and the fragments,
      unless the loop keeps its last weights.
    """
    self.narrator.phase = "downloading the run's model"
    exchange, (commit, final, has_peers) = self._setup.exchange, outcome
    terms = [start for start, _ in final.terms] if final else []
    is_own = held is not None and terms == [held.start]
    may_keep = held is not None and final_lib.is_sound(held, commit)
    if has_peers and may_keep and not is_own:
      return commit, None, None
    with contextlib.suppress(final_model.Replaced):
      if final is not None:
        where = exchange, commit, final, self.state.learner, own
        data = None if is_own else final_model.read(*where)
        final_model.clean_up(exchange, final)
        return commit, final, data
    commit, data = last_weights.read_newest(self._setup)
    return commit, None, data

  def await_end(self, timeout_s: float | None, flags: list[str] | None) -> None:
    """Waits until no learner trains, and what they have sent is merged.

    If no syncer is at work meanwhile, it starts one with these flags, if any.
    """
    setup, live = self._setup, self._setup.config.live
    monitor, begun_s = Monitor(setup.exchange, setup.config), time.monotonic()
    view, idle = monitor.view, IdleMeter()
    timer = ending.MergeTimer(setup.exchange, live)
    leases = ending.LeaseMonitor(setup.exchange, live.lease_s)
    named: set[int] = set()
    while True:
      monitor.poll()
      training = list(filter(view.is_live, view.members))
      if not named.issuperset(training):
        named.update(training)
        announce(
          "ddiloco waits for the final model until these learners have "
          f"finished: {', '.join(map(str, sorted(training)))}"
        )
      if training or view.away:
        timer.restart()
      elif ending.find_last_round(setup.exchange) <= view.round:
        return
      # Some updates are never merged, such as those of too small a quorum.
      elif timer.has_expired(view, self._syncer):
        return
      if flags and leases.are_silent() and not self._has_ended(view):
        self.keep_syncer(flags)
        timer.expect_syncer()
        flags = None
      now_s = time.monotonic()
      if timeout_s is not None and now_s - begun_s > timeout_s:
        raise TimeoutError(
          f"the run has not ended within {timeout_s} s. It is at round "
          f"{numbering.get_round(view.commit)}, and these learners are "
          f"training: {training}."
        )
      incarnations = [(x.incarnation, x.steps) for x in view.members.values()]
      sign = view.round, incarnations
      most_ns = seconds_to_ns(live.heartbeat_s)
      rest_ns = idle.measure_rest_ns(seconds_to_ns(now_s), sign, 0, most_ns)
      time.sleep(max(live.poll_max_s, _LOOK_S, rest_ns / SECOND_NS))

  def close(self) -> None:
    """Ends the syncer, and lets go of the arrays."""
    self.narrator.phase = "stopping the syncer"
    if self._syncer is not None:
      self._syncer.close()
    if self._telemetry is not None:
      self._telemetry.close()
    if self._life is not None:
      self._life.close()
    self._life = self._driver = self._step = None
    self._syncer = self._telemetry = None


def write_report(setup: Setup) -> None:
  """Writes the run's report; the training is not lost if that fails."""
  try:
    with WRITING:
      summary.write(setup.exchange, setup.workdir)
  except Exception as error:
    logger.warning(
      "no report was written (%s: %s). Try: ddiloco report --workdir=%s",
      type(error).__name__,
      error,
      setup.workdir,
    )
