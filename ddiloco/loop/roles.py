"""What each process of a user's loop does to join, to step and to leave.

The first process, which is often the only one, speaks to the exchange. Each
method of `LeaderRole` has its counterpart in `FollowerRole`: the one sends the
records that the other expects, and both start the same programs in order.
"""

import abc
import contextlib
import functools
import json
import math
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, cast

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco import config as config_lib
from ddiloco.algo import finite
from ddiloco.algo.fragments import Layout
from ddiloco.config import Config, ConfigError, steerable
from ddiloco.engine import loading, loop_buffers, startup
from ddiloco.engine.arrays import blocks, streams
from ddiloco.engine.arrays.streams import Plan
from ddiloco.engine.compute import JaxCompute
from ddiloco.engine.interfaces import Compute
from ddiloco.engine.ports import StepResult
from ddiloco.live import memory
from ddiloco.live.hosts import messages
from ddiloco.live.hosts.led import LedCompute
from ddiloco.live.hosts.spreading import (
  Gather,
  LastGather,
  Scatter,
  send_shares,
)
from ddiloco.live.log import logger
from ddiloco.live.run import constraints, final_model, reader, stored_run
from ddiloco.live.run.final_model import Objects
from ddiloco.live.setup import Setup
from ddiloco.loop import average as average_lib
from ddiloco.loop import (
  buffers,
  ending,
  host_memory,
  initial,
  last_weights,
  place,
  priority,
  running,
  ties,
  trees,
)
from ddiloco.loop import leaves as leaves_lib
from ddiloco.loop.advice import BatchCheck, LossCheck
from ddiloco.loop.bounds import BoundCheck
from ddiloco.loop.first_steps import JumpCheck, is_deleted
from ddiloco.loop.hosts import Hosts, LoopFollower, expect
from ddiloco.loop.interfaces import InPlaceLeaf, ProcessGroup
from ddiloco.loop.keeper import BufferKeeper, Digests
from ddiloco.loop.leaves import Leaves
from ddiloco.loop.masters import MasterCheck
from ddiloco.loop.observers import LoopStep, Observer
from ddiloco.loop.program import OwnCompute, Tensors
from ddiloco.loop.running import LoopRunner
from ddiloco.loop.ties import Group, Ties
from ddiloco.loop.timing import ShareLog
from ddiloco.loop.trees import Tree
from ddiloco.protocol import final as final_lib
from ddiloco.protocol import numbering, wire
from ddiloco.protocol.final import Final, Offer
from ddiloco.protocol.learner_options import LEFT
from ddiloco.protocol.messages import Commit, Genesis
from ddiloco.protocol.rules import COMPLETED
from ddiloco.store.interface import ExchangeError

_RETRY_S = 60.0  # after a write of the tied weights has failed


class Role(abc.ABC):
  """A process's part of the island; `leaves` are the loop's parameters."""

  tree: Tree
  config: Config
  group: ProcessGroup | None = None  # the replicas of a PyTorch module
  _compute: OwnCompute

  def __init__(
    self, params: Any, learner: int | None, hosts: Hosts | None
  ) -> None:
    self._params, self.hosts = params, hosts
    self.leaves = trees.numeric_leaves(params)
    self.learner, self.round, self.tokens, self.over = learner, 0, 0, ""
    self.interval_steps = 0  # as configured at that round; 0: it has not joined
    self.own_interval = 0  # the steps between two merges of a fragment
    self.replaced = False  # whether the run had other parameters
    self.run = ""  # the name of the run, for people
    self._ties = Ties(())
    self._has_stepped = False
    # Returns the model's tensors that are outside the tree.
    self.list_buffers: Callable[[], buffers.Buffers] = dict

  @property
  def is_new(self) -> bool:
    """Whether the run is in its first interval."""
    return self.round < self.interval_steps

  @abc.abstractmethod
  def start(self) -> None:
    """Joins the run, or creates it; returns when it is the loop's turn."""

  @abc.abstractmethod
  def step(self, step: LoopStep) -> None:
    """Hands in a step; returns when it is the loop's turn again."""

  @abc.abstractmethod
  def leave(self, reason: str, *, keeps_weights: bool) -> None:
    """Leaves the run, and takes its model unless the script keeps its own."""

  @abc.abstractmethod
  def abort(self, reason: str) -> None:
    """Leaves the run after an error; it starts nothing on the devices."""

  @abc.abstractmethod
  def take_model(
    self, *, waits: bool, timeout_s: float | None, keeps_weights: bool
  ) -> None:
    """After `leave`, takes the model again; it `waits` for all learners."""

  @abc.abstractmethod
  def average(self, digest: str, values: np.ndarray) -> np.ndarray:
    """The mean of these values and those of the other learners."""

  def lend(self, opt_state: object) -> contextlib.AbstractContextManager[None]:
    """Lets the learner read the optimizer's state within a block."""
    return self._compute.turn.sizes.lend(opt_state)

  def make_observers(self) -> list[Observer]:
    """Returns what watches the steps after the join; only a leader has any."""
    return []

  def store_buffers(self) -> None:  # noqa: B027
    """Stores the model's buffers again after `leave`; only the leader does."""

  def copy_changed_buffers(self) -> dict[str, np.ndarray]:
    """Returns those that leaving would store; none if there are other hosts."""
    return {}

  def _make_tree(self, replicated: bool) -> None:
    params, self._params = self._params, None
    self.tree = Tree(
      params,
      self.config.sync.frozen,
      replicated=replicated,
      collective=self.hosts is not None,
    )

  def _description(self) -> dict[str, Any]:
    """What all processes must agree on, by what is wrong if they do not."""
    forms = self.tree.forms(self.leaves)
    specs = {name: [x.shape, str(x.dtype)] for name, x in forms.items()}
    digest = wire.sha256(wire.canonical_json(specs))[:12]
    return {"learner": self.learner, "the digest of params' shapes": digest}

  def _tensors(self) -> Tensors:
    return self.tree.tensors(self.leaves, self.tree.homes(self.leaves))

  def find_buffers(self) -> buffers.Buffers:
    """Returns all tensors that are not merged; see `keeper.Source`."""
    merged = set(self.tree.merged)
    shapes = {k: x for k, x in self.tree.shapes.items() if k not in merged}
    return {**self.list_buffers(), **buffers.list_leaves(self.leaves, shapes)}

  def _summarize_buffers(self) -> buffers.Summaries:
    """All processes take part."""
    return {path: x.summarize() for path, x in self.find_buffers().items()}

  def digest_buffers(self, paths: Sequence[str]) -> Digests:
    """See `keeper.Source`."""
    own = self.find_buffers()
    digests = {path: own[path].digest() for path in paths}
    for digest in digests.values():
      if self.hosts is not None and isinstance(digest, jax.Array):
        self.hosts.wait(digest)
    return digests

  def read_buffers(self, paths: Sequence[str]) -> dict[str, np.ndarray]:
    """See `keeper.Source`. The paths may also be those of merged leaves."""
    own = buffers.list_leaves(self.leaves, self.tree.shapes)
    own |= self.find_buffers()
    return {path: own[path].read() for path in paths}

  def _write_buffers(self, arrays: dict[str, np.ndarray]) -> None:
    buffers.write(self.find_buffers(), arrays)
    written = arrays.keys() & self.leaves.keys()
    self._compute.leaves.update({path: self.leaves[path] for path in written})

  def _make_compute(self, learner: int, tensors: Tensors) -> None:
    loop = self.tree, self.leaves, self._ties
    self._compute = OwnCompute(self.config, learner, tensors, loop)

  def _take_first_leaves(
    self, recorded: list[Group], take_final: Callable[[], None] | None
  ) -> bool:
    """Takes the run's parameters; returns whether they are new to the loop."""
    before = self.leaves
    self._ties.adopt(recorded)
    self.leaves = self._tied(self._compute.leaves, recorded)
    if take_final is not None:
      take_final()
      self._compute.leaves.update(self.leaves)
    # No comparison is skipped: some may need all processes.
    equal = [
      not before[name].has_changed
      if isinstance(before[name], InPlaceLeaf)
      else ties.compare_leaves(before[name], self.leaves[name])
      for name in self.tree.merged
    ]
    return not all(map(bool, equal))

  def _tied(self, leaves: Leaves, groups: list[Group]) -> Leaves:
    """The leaves, where all of a group have the values of its first."""
    if not groups:
      return leaves
    forms, homes = self.tree.forms(leaves), self.tree.homes(leaves)
    leaves = dict(leaves)
    for first, *others in groups:
      tensor = leaves_lib.to_home(leaves[first], forms[first], homes[first])
      for name in others:
        copy = leaves_lib.moved(jnp.copy(tensor), homes[name])
        leaves[name] = leaves_lib.in_form(copy, forms[name])
    return leaves

  def _compare_ties(self) -> None:
    """Drops the ties that the last steps have ended; all processes take part.

    It does nothing if the loop has left within a step that donated its leaves.
    """
    if not self._ties.groups or not self._has_stepped:
      return
    leaves = self.leaves
    tied = [leaves[name] for group in self._ties.groups for name in group]
    if any(map(is_deleted, tied)):
      return
    forms, homes = self.tree.forms(leaves), self.tree.homes(leaves)
    self._ties.compare(
      lambda name: leaves_lib.to_home(leaves[name], forms[name], homes[name])
    )

  def _hand_in(
    self, step: LoopStep, tokens: int, taken: messages.StepTaken
  ) -> None:
    # The old ones are freed before any thread is woken: each array that goes
    # lets other threads run first.
    self.leaves = step.leaves
    self._has_stepped = True
    turn = self._compute.turn
    turn.tensors, turn.tokens, turn.metrics = step.leaves, tokens, step.metrics
    turn.bounds, turn.holds_weights = taken.bounds, taken.holds_weights

  def _plan(self) -> Plan:
    """How to make the run's tensors for the loop's present leaves."""
    specs = {
      name: jax.ShapeDtypeStruct(self.tree.shapes[name], "f4", sharding=home)
      for name, home in self.tree.homes(self.leaves).items()
    }
    return streams.plan_params(self._compute.model.layout, specs)

  def _take_assembled(
    self, plan: Plan, assembly: blocks.Assembly, groups: list[Group]
  ) -> None:
    leaves = self.tree.with_tensors(self.leaves, plan.build(assembly.arrays()))
    self.leaves = self._tied(leaves, groups)
    memory.release()

  @contextlib.contextmanager
  def _meeting(self) -> Iterator[None]:
    """Links the processes again, once the island has left the run."""
    if not self.tree.collective:
      yield
      return
    hosts = self.hosts = Hosts()
    try:
      yield
      hosts.close()
    except BaseException as error:
      hosts.fail(error)
      raise
    finally:
      self.hosts = None

  def _undo_merges(self) -> None:
    """Takes the leaves back as the loop's last step has left them."""
    self._compute.return_to_last_step()
    self.leaves = self._compute.leaves

  def _list_last_tensors(self) -> Tensors:
    """Returns the run's tensors at their homes, in the types of the leaves."""
    forms, homes = self.tree.forms(self.leaves), self.tree.homes(self.leaves)
    return {
      name: leaves_lib.to_home(self.leaves[name], form, homes[name])
      for name, form in forms.items()
    }

  def _part(self) -> None:
    """Closes the links in good order."""
    if self.hosts is not None:
      self.hosts.close()
      self.hosts = None


class LeaderRole(Role):
  """The process that runs the learner."""

  _keeper: BufferKeeper
  _masters: MasterCheck
  _constraints: constraints.Recorder

  def __init__(
    self,
    setup: Setup,
    params: Any,
    learner: int | None,
    syncer: list[str] | None,
    hosts: Hosts | None,
    found: place.RunLocation,
  ) -> None:
    """Takes the flags of a syncer to keep, and where the run was found."""
    super().__init__(params, learner, hosts)
    self._setup, self._syncer_flags = setup, syncer
    self.config, self._cache = setup.config, setup.workdir / "cache"
    niceness = priority.choose_niceness(self.leaves)
    priority.start_jax(niceness)
    self._runner = LoopRunner(
      setup,
      hosts.raise_failure if hosts else lambda: None,
      niceness,
    )
    self._found, self._first_exchange = found, setup.exchange
    self._recorded: list[Group] = []
    self._retries_ties_s = 0.0
    self._held_tokens = 0  # of the steps that the keeper has held back
    self._averaged: dict[str, int] = {}  # the round, by the state's digest
    self._awaited: set[int] | None = None  # by an average after the last step
    self._joined_round, self._is_open = 0, True
    self._final: Final | None = None  # that the leaves were last given
    self._fingerprint: list[str | bool] = []  # of the leaves then

  def _send(self, message: messages.Record) -> None:
    if self.hosts is not None:
      self.hosts.send(message)

  def _replies(self) -> list[Any]:
    return [result for result, _ in self.hosts.answers()] if self.hosts else []

  def start(self) -> None:
    """See `Role`."""
    with self._runner.narrator.report("joining", "reading your parameters"):
      self._join()

  def _join(self) -> None:
    setup, claimed = self._setup, None
    tensors = self._prepare()
    self._reach_run()
    self._keeper.compare(setup.exchange, self._cache, self.learner)
    if self.learner is None:
      claimed = self._runner.claim()
      self.learner = claimed.learner
    setup.config = place.changed(setup.config, place.OWN)
    self.config = setup.config
    self._send(messages.StartLearner(self.learner, self.config.to_dict()))
    self._make_compute(self.learner, tensors)
    compute: Compute = self._compute
    if self.hosts is not None:
      compute = LedCompute(self._compute, self.learner, self.hosts)
    setup.compute = cast(JaxCompute, compute)
    is_new = self._found.is_new
    may_resume = not is_new and reader.may_differ(setup.exchange)
    is_in_place = self.tree.is_in_place(self.leaves)
    brought = self._take_fingerprint() if may_resume and is_in_place else []
    self._runner.begin(self.learner, claimed, is_new)
    self._recorded = self._read_ties(repairs=True)
    first, _ = stored_run.read_start(setup.exchange)
    self.run = f"run {first.run_id[:8]} in {setup.exchange.url}"
    where = setup, self._runner.state
    model = last_weights.read_for_start(*where) if may_resume else None
    self._send(messages.Joined(self.run, self._recorded, model is not None))
    take_final = functools.partial(self._take, *model) if model else None
    replaced = self._take_first_leaves(self._recorded, take_final)
    if brought:  # Such leaves have been overwritten twice.
      replaced = brought != self._take_fingerprint()
    self.replaced = any([replaced, *self._replies()])
    self._restore_buffers(self.learner)
    start = self.learner, self._runner.state.incarnation
    self._constraints = constraints.Recorder(start, self.read_buffers)
    self._end_turn()
    self._joined_round = self.round

  def _take_fingerprint(self) -> list[str | bool]:
    """Returns what changes if a script overwrites or donates a merged leaf."""
    return [
      x.is_deleted()
      if isinstance(x, jax.Array)
      else wire.checksum(np.asarray(x).tobytes())
      for x in (self.leaves[name] for name in self.tree.merged)
    ]

  def _restore_buffers(self, learner: int) -> None:
    runner = self._runner
    arrays = self._keeper.choose(
      self._setup.exchange,
      learner,
      runner.position[0],
      runner.interval_steps,
      is_replaced=self.replaced,
      is_over=bool(runner.over),
    )
    if arrays:
      self._share_buffers(loop_buffers.Stored(arrays, []))
      self._write_buffers(arrays)
    self._keeper.begin()

  def _share_buffers(self, stored: loop_buffers.Stored) -> None:
    if self.hosts is not None:
      self.hosts.send(messages.WriteBuffers([stored.encode()]))

  def digest_buffers(self, paths: Sequence[str]) -> Digests:
    """See `keeper.Source`."""
    self._send(messages.ReadBuffers(list(paths), only_checksums=True))
    return super().digest_buffers(paths)

  def read_buffers(self, paths: Sequence[str]) -> dict[str, np.ndarray]:
    """See `keeper.Source`."""
    self._send(messages.ReadBuffers(list(paths), only_checksums=False))
    return super().read_buffers(paths)

  def make_observers(self) -> list[Observer]:
    """See `Role`."""
    exchange, state = self._setup.exchange, self._runner.state
    learner = state.learner
    shapes = {name: self.tree.shapes[name] for name in self.tree.merged}
    self._masters.note_join(self.leaves)
    watched = self.tree.merged if self.is_new or not self.replaced else []
    # By then it has missed two versions, which replace its weights.
    late = self.round + 2 * self.interval_steps
    return [
      JumpCheck(self.leaves, watched, lambda: self._runner.state.round >= late),
      BatchCheck(exchange, learner),
      LossCheck(learner),
      BoundCheck(learner, {name: self.leaves[name] for name in shapes}),
      self._masters,
      host_memory.HeapTrimmer(4 * sum(map(math.prod, shapes.values()))),
      ShareLog(),
      last_weights.Sweeper(exchange, self.config, state.seen),
    ]

  def _reach_run(self) -> None:
    """Starts the syncer, and takes the run's settings once it exists."""
    setup, found, flags = self._setup, self._found, self._syncer_flags
    if not found.is_new:  # before a standby finds the run over
      place.request_changes(setup.exchange, setup.config, found.settings)
    if flags is not None:
      self._runner.keep_syncer(flags)
    self._runner.await_run()
    if not found.is_new:
      return
    proposed, stored = setup.config, stored_run.launched_config(setup.exchange)
    setup.config = place.continue_config(
      stored, setup.workdir, setup.exchange, found.settings, was_new=True
    )
    place.request_changes(setup.exchange, setup.config, found.settings)
    if flags is not None and not _is_alike(proposed, setup.config):
      self._runner.keep_syncer(flags)

  def _prepare(self) -> Tensors:
    """Checks the parameters, and leaves what a syncer needs of them."""
    exchange, config = self._setup.exchange, self.config
    genesis: Genesis | None = None
    stored = None
    if stored_run.has_run(exchange):
      genesis = stored_run.read_start(exchange)[0].genesis
    if genesis is not None:
      specs = Layout.from_json(json.loads(genesis.layout)).tensors
      stored = {spec.path: spec.shape for spec in specs}
    replicated = trees.is_replicated(self.leaves, stored)
    self._make_tree(replicated)
    self._ties = Ties(ties.find_ties(self.leaves, self.tree.merged))
    facts = replicated, self._ties.groups, self._description()
    self._send(messages.Join(config.to_dict(), *facts))
    self._replies()
    has_syncer = self._syncer_flags is not None
    host_memory.warn_if_short(config, self.tree, self.leaves, has_syncer)
    tensors = self._tensors()
    summaries = self._summarize_buffers()
    self._keeper = BufferKeeper(self, summaries)
    self._masters = MasterCheck({x: self.leaves[x] for x in self.tree.merged})
    layout = loading.lay_out(config, tensors)
    if genesis is not None:
      startup.check_genesis(genesis, config, layout)
    initial.save_shapes(tensors, self._cache)
    lacks_frozen = config.sync.frozen and not initial.has_values(self._cache)
    if genesis is None or lacks_frozen:
      self._save_values(tensors, summaries)
    return tensors

  def _save_values(
    self, tensors: Tensors, summaries: buffers.Summaries
  ) -> None:
    """Leaves the tensors in the workdir; those of an existing run stay."""
    fetch: blocks.Fetch = blocks.fetch_here
    if self.hosts is not None:
      fetch = gather = Gather(self.hosts, None, tensors)
      tensors = gather.tree
    initial.save_values(
      tensors,
      self._cache,
      fetch,
      checksums={path: x.checksum for path, x in summaries.items()},
      may_replace=lambda: not stored_run.has_run(self._setup.exchange),
      check=self._refuse_non_finite,
    )

  def _refuse_non_finite(self, names: list[str]) -> None:
    """Raises if a new run would merge some of these tensors.

    A loop that joins an existing run may bring any values, which are replaced.
    """
    paths = [name for name in names if name in self.tree.merged]
    if not paths or stored_run.has_run(self._setup.exchange):
      return
    if self.tree.is_in_place(self.leaves):
      remedy = "make them buffers, and do not pass those to join"
    else:
      merged, before = self.tree.merged, self.config.sync.frozen
      pattern = finite.make_pattern(paths, merged, before)
      remedy = f'pass sync={{"frozen": {pattern!r}}} to join'
    text = finite.describe(paths, remedy)
    if self._syncer_flags is not None:
      raise ConfigError(text)
    logger.warning("the run cannot begin with this loop's values: %s", text)

  def _read_ties(self, *, repairs: bool = False) -> list[Group]:
    shapes = {name: self.tree.shapes[name] for name in self.tree.merged}
    return ties.read_ties(self._setup.exchange, shapes, repairs=repairs)

  def _end_turn(self) -> None:
    self.over = self._runner.over
    self.round, self.tokens = self._runner.position
    self.interval_steps = self._runner.interval_steps
    self.own_interval = self._runner.own_interval
    position = self.over, self.round, self.tokens
    intervals = self.interval_steps, self.own_interval
    self._send(messages.ResumeLoop(*position, self.replaced, *intervals))

  def step(self, step: LoopStep) -> None:
    """See `Role`."""
    self.leaves, tokens = step.leaves, step.tokens + self._held_tokens
    self._constraints.note_step(self._setup.exchange, step.findings)
    if self._keeper.count_step(self._setup.exchange, self.round):
      self._held_tokens = 0
      self._send(taken := messages.StepTaken(step.bounds, step.holds_weights))
      self._hand_in(step, tokens, taken)
      self._runner.step(tokens)
      self.leaves = self._compute.leaves
    else:
      self._held_tokens = tokens
    self._end_turn()
    self._try_to_record_ties()
    step.progress = self._runner.progress

  def _record_ties(self) -> None:
    if self._ties.known != self._recorded:
      ties.write_ties(self._setup.exchange, self._ties.known)
      self._recorded = self._ties.known

  def _try_to_record_ties(self) -> None:
    if time.monotonic() >= self._retries_ties_s:
      try:
        self._record_ties()
      except ExchangeError as error:
        self._retries_ties_s = time.monotonic() + _RETRY_S
        logger.warning("recording tied weights will be tried again: %s", error)

  def leave(self, reason: str, *, keeps_weights: bool) -> None:
    """See `Role`."""
    with self._runner.narrator.report("leaving", "waiting for its other hosts"):
      self._leave(reason, keeps_weights)

  def _leave(self, reason: str, keeps_weights: bool) -> None:
    exchange, runner = self._setup.exchange, self._runner
    self._keeper.check_leaving()
    arrays = self._keeper.collect_last() if reason == LEFT else None
    step = runner.last_step if reason == LEFT else None
    offer = final_lib.announce(step) if step else None
    own: Objects = {}
    with last_weights.announce(exchange, self.config, offer):
      self._end_learner(reason, keeps_weights)
      # No later step would repeat the following requests.
      patient = self._setup.exchange = self._found.open(is_patient=True)
      self._compare_ties()
      self._record_ties()
      self._constraints.finish(patient)
      self._keeper.finish()
      if arrays is not None and self.over in (LEFT, COMPLETED):
        self._keeper.store(patient, self.round, arrays)
      if step is not None:
        offer = final_lib.describe(step, runner.state)
        offer = self._store_last_weights(offer, own)
    if offer is not None:
      final_model.write_offer(patient, offer)
    runner.await_merges()
    outcome = runner.conclude()
    self._let_go()
    self._send(messages.LetGo())
    self._end_with(outcome, offer, own, keeps_weights)
    self._part()
    self._write_report()
    self._close_exchange()

  def _end_learner(self, reason: str, keeps_weights: bool) -> None:
    """Has the last steps merged, and leaves their weights in the leaves."""
    is_orderly = reason == LEFT
    self._send(messages.Leave(is_orderly, keeps_weights))
    self._replies()
    if is_orderly:
      self._compute.prepare_to_leave(keeps_weights=keeps_weights)
    try:
      self._runner.leave(reason)
    except BaseException:
      # Other scripts still hold their own arrays.
      if is_orderly and self.tree.is_in_place(self.leaves):
        self._runner.abort(ending.UNMERGED, patient=True)
        self._undo_merges()
      raise
    self.over = self._runner.over
    self.round, self.tokens = self._runner.position
    self._send(messages.Left(self.over))
    if is_orderly:
      self._undo_merges()

  def _store_last_weights(self, offer: Offer, own: Objects) -> Offer:
    self._runner.narrator.phase = "storing its last weights"
    layout, leaves = self._compute.model.layout, self.leaves
    fetch = None
    if self.hosts is not None:
      fetch = LastGather(self.hosts, None, self._list_last_tensors())

    def read(p: int) -> bytes:
      if fetch is None:
        return initial.read_fragment(layout, p, self.tree, leaves)
      sources = streams.fragment_sources(layout, fetch.tree, p)
      return b"".join(streams.chunks(sources, fetch))

    exchange = self._setup.exchange
    return final_model.store_weights(exchange, self.config, offer, read, own)

  def abort(self, reason: str) -> None:
    """See `Role`."""
    self._runner.abort(reason, patient=self.hosts is None)
    self.over = self._runner.over or reason
    self._let_go()
    if self._found.is_new and self._found.settings:
      place.withdraw_settings(self._setup.exchange)
    self._close_exchange()

  def _let_go(self) -> None:
    self._runner.close()
    if hasattr(self, "_compute"):
      self._setup.compute = self._compute
      self._compute.close()

  def _write_report(self) -> None:
    self._runner.narrator.phase = "writing the report"
    running.write_report(self._setup)

  def _close_exchange(self) -> None:
    self._is_open = False
    self._first_exchange.close()
    self._setup.exchange.close()

  def _end_with(
    self,
    outcome: last_weights.Outcome,
    held: Offer | None,
    own: Objects,
    keeps_weights: bool,
  ) -> None:
    """Gives the loop its model, unless it has that from an earlier call."""
    is_same = outcome.final is not None and outcome.final == self._final
    if keeps_weights or (
      is_same and self._fingerprint == self._take_fingerprint()
    ):
      self._take(outcome.commit, None)
      return
    commit, final, data = self._runner.read_model(outcome, held, own)
    own.clear()
    self._take(commit, data)
    self._final = final
    self._fingerprint = self._take_fingerprint() if final else []

  def _take(self, commit: Commit, data: list[bytes] | None) -> None:
    """Gives all processes the f32 fragments of a model, or leaves their own."""
    self.round, self.tokens = numbering.get_round(commit), commit.tokens
    if data is None:
      self._send(messages.NewestParams(self.round, self.tokens, [], True))
      return
    plan, groups = self._plan(), self._read_ties()
    sink: blocks.Sink
    sink = assembly = blocks.Assembly(plan.slots)
    if self.hosts is not None:
      sink = Scatter(self.hosts, assembly, messages.WriteModel)
    layout = self._compute.model.layout
    streams.write_fragments(layout, host_memory.drain(data), sink)
    self._send(messages.NewestParams(self.round, self.tokens, groups, False))
    self._take_assembled(plan, assembly, groups)

  @contextlib.contextmanager
  def _opened(self) -> Iterator[None]:
    """The exchange and the links, also after the island has left the run."""
    if self._is_open:
      yield
      return
    exchange = self._found.open(is_patient=True)
    with contextlib.closing(exchange), self._meeting():
      self._setup.exchange = exchange
      yield

  def take_model(
    self, *, waits: bool, timeout_s: float | None, keeps_weights: bool
  ) -> None:
    """See `Role`."""
    runner = self._runner
    with self._opened():
      if waits:
        with contextlib.closing(runner):
          runner.await_end(timeout_s, self._syncer_flags)
      with runner.narrator.report("leaving", "reading the run's model"):
        self._end_with(runner.conclude(), None, {}, keeps_weights)
        self._write_report()

  def copy_changed_buffers(self) -> dict[str, np.ndarray]:
    """See `Role`."""
    if self.tree.collective:
      return {}
    own = self.list_buffers()
    return {x: own[x].read() for x in self._keeper.stored_paths if x in own}

  def store_buffers(self) -> None:
    """See `Role`."""
    if self.over in (LEFT, COMPLETED):
      with self._opened():
        arrays = self._keeper.collect_last()
        self._keeper.store(self._setup.exchange, self.round, arrays)

  def average(self, digest: str, values: np.ndarray) -> np.ndarray:
    """See `Role`."""
    assert self.learner is not None
    before = self._averaged.get(digest, self._joined_round)
    if not self.over:
      self._averaged[digest] = self.round
    rounds = range(before - self.config.sync.interval_steps, self.round + 1)
    with self._opened():
      exchange, own = self._setup.exchange, self.learner
      peers = self._list_peers() if self.over else None
      mean = average_lib.mean(exchange, digest, own, values, rounds, peers)
      self._send(messages.Average(digest, [mean.tobytes()]))
    return mean

  def _list_peers(self) -> average_lib.Peers:
    """Returns whom an average waits for, because no later one makes up."""
    exchange, since = self._setup.exchange, self._joined_round
    learners = ending.list_learners(exchange, self.config, since)
    if self._awaited is None:
      self._awaited = set(learners)
    terms = self._final.terms if self._final and self._has_stepped else ()
    required = learners & {m for (m, _), _ in terms}
    deadline_s = self.config.live.start_deadline_s
    return average_lib.Peers(self._awaited, required, deadline_s)


def _is_alike(one: Config, other: Config) -> bool:
  """Whether a standby that has one config can serve a run with the other."""
  try:
    config_lib.check_resumable(one, other)
  except ConfigError:
    return False
  return steerable.values_of(one) == steerable.values_of(other)


class FollowerRole(Role):
  """A process that follows the first one."""

  hosts: Hosts
  _follower: LoopFollower | None = None

  def _until[R: messages.Record](self, kind: type[R]) -> R:
    """Follows the leader up to its loop's next call, which must be this."""
    return expect(self._follow(), kind)

  def _follow(self) -> messages.Record:
    """Returns the first message that is no request of the leader."""
    while self._follower is not None:
      match message := self._follower.follow():
        case messages.ReadBuffers(only_checksums=True):
          self.digest_buffers(message.paths)
        case messages.ReadBuffers():
          self.read_buffers(message.paths)
        case messages.WriteBuffers():
          stored = loop_buffers.decode(bytes(message.blobs[0]))
          self._write_buffers(stored.arrays)
        case _:
          return message
    return self.hosts.receive()

  def start(self) -> None:
    """See `Role`."""
    join = self._until(messages.Join)
    self.config, theirs = config_lib.from_dict(join.config), join.description
    self._make_tree(join.replicated)
    self._ties = Ties(join.ties)
    for what, ours in self._description().items():
      if ours != theirs[what]:
        raise ConfigError(
          f"{what} is {ours} here, but {theirs[what]} in process 0. All "
          "processes of an island must join with the same arguments."
        )
    self.hosts.say(None)
    tensors = self._tensors()
    self._summarize_buffers()
    while isinstance(message := self.hosts.receive(), messages.ReadBlocks):
      send_shares(self.hosts, tensors, message.wanted)
    start = expect(message, messages.StartLearner)
    self.learner = learner = start.learner
    self.config = config_lib.from_dict(start.config)
    self._make_compute(learner, tensors)
    self._follower = LoopFollower(self.hosts, self._compute, learner)
    joined = self._until(messages.Joined)
    self.run = joined.run
    take_final = self._take_model if joined.sends_model else None
    self.hosts.say(self._take_first_leaves(joined.ties, take_final))
    self._end_turn()

  def _end_turn(self) -> None:
    turn = self._until(messages.ResumeLoop)
    self.over, self.replaced = turn.over, turn.replaced
    self.round, self.tokens = turn.round, turn.tokens
    self.interval_steps = turn.interval_steps
    self.own_interval = turn.own_interval

  def step(self, step: LoopStep) -> None:
    """See `Role`."""
    assert self._follower is not None
    self.leaves = step.leaves
    if isinstance(message := self._follow(), messages.ResumeLoop):
      return  # The leader holds this step back.
    self._hand_in(step, step.tokens, expect(message, messages.StepTaken))
    self._follower.arrays.finish(cast(StepResult, self._compute.turn))
    self._end_turn()
    self.leaves = self._compute.leaves

  def leave(self, reason: str, *, keeps_weights: bool) -> None:
    """See `Role`. The leader decides whether the script keeps its weights."""
    leave = self._until(messages.Leave)
    self.hosts.say(None)
    if leave.is_orderly:
      self._compute.prepare_to_leave(keeps_weights=leave.keeps_weights)
    self.over = self._until(messages.Left).over
    if leave.is_orderly:
      self._undo_merges()
    self._compare_ties()
    message = self._follow()
    tensors = {} if message == messages.LetGo() else self._list_last_tensors()
    while isinstance(message, messages.ReadLastWeights):
      send_shares(self.hosts, tensors, message.wanted)
      message = self._follow()
    expect(message, messages.LetGo)
    del tensors
    self._let_go()
    self._take_model()
    self._part()

  def abort(self, reason: str) -> None:
    """See `Role`."""
    self.over = self.over or reason
    self._let_go()

  def _let_go(self) -> None:
    if self._follower is not None:
      self._follower.close()
      self._compute.close()
    self._follower = None

  def _take_model(self) -> None:
    plan = self._plan()
    assembly = blocks.Assembly(plan.slots)
    # A download that outlives the learner may still ask for anchors.
    kinds = messages.WriteModel | messages.Command
    while isinstance(message := self._follow(), kinds):
      if isinstance(message, messages.WriteModel):
        assembly.write_share(message.slot, message.box, message.blobs)
    newest = expect(message, messages.NewestParams)
    self.round, self.tokens = newest.round, newest.tokens
    if not newest.is_kept:
      self._take_assembled(plan, assembly, newest.ties)

  def take_model(
    self, *, waits: bool, timeout_s: float | None, keeps_weights: bool
  ) -> None:
    """See `Role`."""
    with self._meeting():
      self._take_model()

  def average(self, digest: str, values: np.ndarray) -> np.ndarray:
    """See `Role`."""
    with contextlib.nullcontext() if self._follower else self._meeting():
      average = self._until(messages.Average)
      if average.digest != digest:
        raise ValueError(
          "this process and process 0 passed different states to be averaged. "
          "Pass the same structure and shapes in all processes."
        )
    return np.frombuffer(average.blobs[0], values.dtype)
