"""Joins a run with a training loop of one's own: `ddiloco.join`.

A `DataLoader`'s forked workers do not import the script. They are safe unless
they use JAX or ddiloco, so `join` hides JAX's warning about forks.
"""

import atexit
import contextlib
import functools
import math
import os
import pathlib
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np

from ddiloco.config import derived
from ddiloco.engine.arrays import jax_settings
from ddiloco.engine.learner.token_count import make_count
from ddiloco.live import compiled
from ddiloco.live.log import logger
from ddiloco.live.run import resolving
from ddiloco.live.setup import Setup
from ddiloco.loop import average as average_lib
from ddiloco.loop import frameworks, gradient_sizes, late_changes, ranks, trees
from ddiloco.loop import hosts as hosts_lib
from ddiloco.loop import leaves as leaves_lib
from ddiloco.loop import place as place_lib
from ddiloco.loop.buffers import Buffers
from ddiloco.loop.first_steps import is_deleted
from ddiloco.loop.hosts import Hosts
from ddiloco.loop.interfaces import InPlaceModel
from ddiloco.loop.late_changes import Change
from ddiloco.loop.observers import LoopStep, Observer
from ddiloco.loop.pending import Pending
from ddiloco.loop.roles import FollowerRole, LeaderRole, Role
from ddiloco.loop.timing import (
  DispatchLimiter,
  PauseLog,
  make_marker,
  metrics_of,
)
from ddiloco.protocol.learner_options import LEFT
from ddiloco.protocol.rules import COMPLETED

_LOSS_S = 2.0  # for the links to tell which process has made a collective fail
_LATE_STEPS_MAX = 10  # A trainer's hooks may report its last steps late.
# Islands that have joined outside of a `with` block, with their process IDs.
_unclosed: dict["Island", int] = {}


def join(
  place: str | pathlib.Path,
  params: Any,
  *,
  learner: int | None = None,
  workdir: str | pathlib.Path | None = None,
  syncer: bool = True,
  run_key_file: str | None = None,
  collective: bool | None = None,
  **settings: Any,
) -> "Island":
  """Makes a training loop a learner of a run; use the result in a `with` block.

  The first loop to join creates the run from its parameters. Later ones get the
  run's newest parameters as `Island.params`. If JAX has several processes, all
  of them make this call and every call of the island.

  Args:
    place: the run's directory, or the URL of its exchange.
    params: a pytree of JAX or NumPy arrays. Its floating-point leaves are
      merged; other leaves are passed through. Or a PyTorch module, or a pytree
      of tensors: these join at once, and are changed in place.
    learner: the learner's ID, the same after a restart; None: an unused one.
    workdir: for logs and the report; default: the directory, or, for a URL,
      one of the same name in `runs`.
    syncer: whether to keep a syncer's process beside the loop. Of all that a
      run has, one merges, and another goes on when it is gone.
    run_key_file: see `--run_key_file`.
    collective: whether all of JAX's processes are one learner. By default they
      are if `params` spans them, or if all join one place with one ID. For
      PyTorch, whether all processes of `torch.distributed` are. By default,
      those of a DistributedDataParallel module are.
    **settings: groups of the configuration: `sync={"interval_steps": 50}`. An
      existing run supplies its own.

  Raises:
    ConfigError: a setting, the place or the parameters cannot work, or are not
      those that the run was started with.
  """
  frameworks.refuse_starting_worker()
  buffers = {"list_buffers": settings.pop("_list_buffers", None)}
  place_lib.new_config(settings)
  hosts = None
  if (model := frameworks.find_model(params, collective)) is not None:
    params = model.list_leaves(params)
    if model.group is not None and not model.group.leads:
      return Island(None, params, learner, None, model=model).start()
  else:
    leaves = list(trees.numeric_leaves(params).values())
    if hosts_lib.is_collective(leaves, str(place), learner, collective):
      with jax_settings.isolate():
        hosts = Hosts()
      if not hosts.leads:
        return Island(None, params, learner, None, hosts=hosts, **buffers)
  place_lib.warn_of_unused(settings)
  describe = functools.partial(trees.describe_tensors, params)
  where = str(place), workdir, run_key_file
  try:
    run, exchange = place_lib.find(*where, settings, describe)
  except BaseException as error:
    if hosts is not None:
      hosts.fail(error)
    if model and model.group and isinstance(error, Exception):
      ranks.announce_failure(model.group, error)
    raise
  setup = Setup(run.config, run.workdir, exchange, threading.Event(), None)
  flags = run.syncer_flags if syncer else None
  links = {"hosts": hosts, "location": run, "model": model}
  island = Island(setup, params, learner, flags, **buffers, **links)
  return island if model is None else island.start()


class Island:
  """A learner that the caller's loop trains; `join` makes one.

  It joins the run when its block is entered, and leaves it at the block's end.
  Without a block it joins at its first use, and leaves in `close`.
  """

  def __init__(
    self,
    setup: Setup | None,
    params: Any,
    learner: int | None,
    syncer: list[str] | None,
    *,
    hosts: Hosts | None = None,
    location: place_lib.RunLocation | None = None,
    model: InPlaceModel | None = None,
    list_buffers: Callable[[], Buffers] | None = None,
  ):
    """Takes what `join` has checked; `syncer`: flags of one to keep, if any."""
    self._setup, self._model = setup, model
    self._role: Role
    group = model.group if model else None
    if setup is None and group is None:
      self._role = FollowerRole(params, learner, hosts)
    elif setup is None:
      self._role = ranks.FollowingRank(params, learner, group)
    else:
      assert location is not None
      kind = LeaderRole if group is None else ranks.LeadingRank
      self._role = kind(setup, params, learner, syncer, hosts, location)
      self._role.group = group
    listed = model.list_buffers if model else dict
    self._role.list_buffers = list_buffers or listed
    self._wait = hosts.wait if hosts else jax.block_until_ready
    self._pace = DispatchLimiter(self._wait)
    # Only the first process has these, because only its weights are sent.
    self._observers: list[Observer] = []
    self._changes: late_changes.ChangeCheck | None = None
    self._thread_id: int | None = None  # of the loop, once it has started
    self._entered = self._closed = self._failed = False
    self._is_in_block = False
    self._late_steps = 0  # after the run's stop
    self._has_overstepped = False  # Such steps have changed the final model.
    self._joined: leaves_lib.Leaves = {}  # that may replace the first step's
    self._has_read = False  # whether the loop has asked for `params`
    self._has_checked_state = False
    # The model's last listing, and its leaves once they have been checked.
    self._checked: tuple[object, leaves_lib.Leaves] = None, {}

  @property
  def params(self) -> Any:
    """The parameters to go on from; once it is closed, those it ends with."""
    self.start()
    self._has_read = True
    if self._model is not None:
      return self._model.params
    return self._role.tree.build(self._role.leaves)

  @property
  def learner(self) -> int:
    """The learner's ID."""
    if self._role.learner is None:
      self.start()
    return self._role.learner

  @property
  def round(self) -> int:
    """The run's newest round that this learner has seen."""
    self.start()
    return self._role.round

  @property
  def tokens(self) -> int:
    """The whole run's tokens, estimated from that round; it never falls."""
    if not self._closed:
      self.start()
    return make_count(self._role.tokens)

  @property
  def interval_steps(self) -> int:
    """The real H: this learner's steps between two merges of a fragment.

    It follows the warm-up, steering and a slow network. A learner that is
    slower than the fastest one takes fewer steps.
    """
    if not self._closed:
      self.start()
    return self._role.own_interval or self._role.config.sync.interval_steps

  @property
  def over(self) -> str:
    """Why this learner has left the run; empty while it takes part."""
    return self._role.over

  # --- Joining --------------------------------------------------------------

  def __enter__(self) -> "Island":
    """See `start`."""
    if self._entered or self._closed:
      raise RuntimeError(
        "this block was entered before. Call ddiloco.join again: it continues "
        "from the run's newest parameters."
      )
    self._entered = self._is_in_block = True
    _unclosed.pop(self, None)
    return self.start()

  def start(self) -> "Island":
    """Joins the run or creates it, unless that is done; returns the island.

    An excluded learner waits here until it is readmitted, or the run ends.
    """
    if self._thread_id is not None:
      return self
    if self._closed:
      raise RuntimeError("this island is closed. Call ddiloco.join again.")
    role = self._role
    # A notebook's cell was run again, for example.
    for other in [x for x in _unclosed if self._replaces(x)]:
      other.close()
    threads = os.environ.get("PJRT_NPROC") or str(resolving.cores())
    # The hosts of a GPU island must compile together, whatever each has kept.
    keeping = compiled._keep_meanwhile(threads)
    with self._working(), contextlib.nullcontext() if role.hosts else keeping:
      role.start()
    self._thread_id = threading.get_ident()
    if not role.over:
      self._watch_first_step()
    if not self._entered:
      _close_at_exit(self)
    if self._setup is not None:
      self._say_joined()
      self._changes = late_changes.ChangeCheck(self._model, role.tree.merged)
      timer = PauseLog(self._wait)  # It comes first, to time the others too.
      self._observers = [timer, self._changes, *role.make_observers()]
      self._note_weights()
    return self

  def _watch_first_step(self) -> None:
    role = self._role
    if self._model is not None:
      self._model.watch(is_new=role.is_new)
    elif role.replaced:
      self._joined = {
        name: x.copy() if isinstance(x := role.leaves[name], np.ndarray) else x
        for name in role.tree.merged
      }

  def _replaces(self, other: "Island") -> bool:
    ours, theirs = (
      (x._setup and x._setup.exchange.url, x._role.learner)
      for x in (self, other)
    )
    alone = not any(x._role.hosts or x._role.group for x in (self, other))
    return alone and ours == theirs

  def _say_joined(self) -> None:
    role = self._role
    line = (
      f"ddiloco learner {role.learner} has joined {role.run} at round "
      f"{role.round}"
    )
    if role.over:
      line += ", where the run has already ended"
    if role.replaced:
      line += "; your parameters are replaced by the run's (island.params)"
      if role.round:
        has_buffers = role.list_buffers()
        others = "" if has_buffers else "batch statistics or "
        line += (
          f". State that your script keeps beside them, such as {others}a "
          "moving average, stays as it is: restore it, or create it again"
        )
      logger.warning("%s", line)
    else:
      place_lib.announce(f"{line}; your parameters are kept")

  # --- Training -------------------------------------------------------------

  def step(
    self, params: Any, tokens: int, loss: Any = None, *, opt_state: Any = None
  ) -> Any:
    """Hands in an inner step; returns the parameters for the next one.

    With JAX's arrays and with PyTorch's tensors on CUDA, it waits for the
    previous step, and works while this one runs. It waits for no peer and no
    syncer.

    If the join has replaced the loop's parameters, the first call may return
    the run's again, so that no checkpoint that was loaded meanwhile is merged.

    The call that reaches the run's stop closes the island, and returns the
    final model. Later calls return the parameters as they are, and in a `with`
    block the eleventh raises, for loops that never test `over`.

    Args:
      params: as the step has left them; they may be donated afterwards.
      tokens: how many it has trained on, in all processes together.
      loss: for the report and the guard: a number, an array of numbers to
        average, or a dict of these with the key "loss". Add "learning_rate"
        and "grad_norm" to it, so that a raised rate can be told from a fault.
        With gradient accumulation, pass the mean over the microbatches.
      opt_state: the optimizer's state as the step has left it; it may be
        donated afterwards. Its moments give the merge this learner's gradient
        magnitudes. A PyTorch optimizer is found without it.
    """
    if self._model is None:
      return self._step(params, tokens, loss, opt_state)
    leaves = self._model.list_leaves(params)
    loss, marker = self._model.finish_step(loss)
    is_undone = self._model.undo_restore(is_replaced=self._role.replaced)
    self._step(leaves, tokens, None if is_undone else loss, opt_state, marker)
    return params

  def _step(
    self,
    params: Any,
    tokens: int,
    loss: Any,
    opt_state: Any,
    marker: jax.Array | Pending | None = None,
  ) -> Any:
    role = self.start()._role
    if threading.get_ident() != self._thread_id:
      raise RuntimeError(
        "island.step() was called in another thread than the block was "
        "entered in. Call it in the thread of your training loop."
      )
    if role.over:
      return self._step_too_late(params)
    leaves, metrics = self._check_leaves(params), metrics_of(loss)
    if int(tokens) < 1:
      raise ValueError(
        f"tokens = {tokens}: a step must train on at least one token"
      )
    if opt_state is not None and not self._has_checked_state:
      gradient_sizes.check_state(opt_state, leaves)
      self._has_checked_state = True
    # A notebook's cell that is interrupted here can be run again.
    with self._working(harmless=(KeyboardInterrupt, SystemExit)):
      if self._model is None:
        marker = make_marker(role.leaves, leaves)
      means = self._pace.step(marker, metrics)
    if kept := self._undo_restore():
      leaves |= kept
      params = role.tree.build(leaves)
      if len(kept) == len(role.tree.merged):  # Nothing of the step is left.
        role.leaves = leaves
        self._note_weights()
        return params
    losses = self._pace.take_first_losses()
    step = LoopStep(leaves, int(tokens), means, marker, losses, opt_state)
    self._hand_in(step)
    if role.over:
      self.close()
    if self._model is not None or role.leaves is leaves:
      return params
    return role.tree.build(role.leaves)

  def _check_leaves(self, params: Any) -> leaves_lib.Leaves:
    if self._model is None:
      return self._role.tree.leaves(params)
    if params is not self._checked[0]:
      self._checked = params, self._role.tree.leaves(params)
    return dict(self._checked[1])

  def _undo_restore(self) -> leaves_lib.Leaves:
    """Returns the run's leaves with which the first step may not have begun."""
    joined, self._joined = self._joined, {}
    if self._has_read and self._role.is_new:  # It may start from a jump.
      return {}
    # A step that has donated a leaf has begun with it.
    return {name: x for name, x in joined.items() if not is_deleted(x)}

  def _hand_in(self, step: LoopStep) -> None:
    role = self._role
    with self._working(), role.lend(step.opt_state):
      try:
        for observer in self._observers:
          observer.before_step(step)
      except RuntimeError as error:
        if role.group is not None:  # The other ranks await the step.
          ranks.announce_failure(role.group, error, "step")
        raise
      role.step(step)
      step.leaves = role.leaves
      step.round, step.interval = role.round, role.interval_steps
      for observer in reversed(self._observers):
        observer.after_step(step)

  def _step_too_late(self, params: Any) -> Any:
    role = self._role
    text = (
      f"learner {role.learner} has left the run: {role.over}. Leave the loop "
      "once island.over is set."
    )
    if role.over != COMPLETED or self._failed:
      raise RuntimeError(text)
    # The step may have donated the leaves that the run does not store.
    merged = {name: role.leaves[name] for name in role.tree.merged}
    role.leaves = role.tree.leaves(params) | merged
    self._note_weights()
    self._late_steps += 1
    self._has_overstepped = True
    if self._late_steps == 1 and self._setup is not None:
      place_lib.announce(
        f"the ddiloco run has reached its stop at round {role.round}; later "
        "steps are not merged"
      )
    if self._is_in_block and self._late_steps > _LATE_STEPS_MAX:
      self.close()
      raise RuntimeError(
        f"island.step was called {self._late_steps} times after the run's "
        "stop, and such steps are not merged. Leave the loop once island.over "
        "is set. island.params and ddiloco.load_params have the final model."
      )
    return params

  def average(self, state: Any) -> Any:
    """Averages a small state that is no parameter, such as batch statistics.

    It shares this learner's state through the exchange, and returns its mean
    with what the others have shared since about this learner's previous call.
    Leaves that are not floating-point are passed through. Of a PyTorch module,
    it averages the buffers in place.

    It waits for peers only once `over` is set, for up to 30 s. Those whose
    weights are in the final model get `live.start_deadline_s`, and then it
    raises `TimeoutError`.
    """
    self.start()
    buffers = self._model.list_state(state) if self._model else None
    if buffers is None:
      return self._average(state)
    self._average(buffers)
    if self._closed and state is self._model.params:
      with self._working():
        self._role.store_buffers()
    return state

  def _average(self, state: Any) -> Any:
    leaves = trees.numeric_leaves(state, "state")
    floats = {n: x for n, x in leaves.items() if leaves_lib.is_float(x)}
    with self._working():
      values = average_lib.values_of(floats)
      mean = self._role.average(average_lib.digest_of(floats), values)
      leaves |= average_lib.leaves_of(mean, floats)
    return jax.tree.structure(state).unflatten(leaves.values())

  # --- Leaving --------------------------------------------------------------

  def close(self) -> None:
    """Leaves the run once its steps are merged, and writes the run's report.

    The loop then has the final model, or its own last weights if other learners
    train on. Weights that it has loaded since its last step stay.

    Raises:
      RuntimeError: the store or the syncer has not merged the last steps within
        `live.start_deadline_s`. The loop still has its own weights.
    """
    if self._closed:
      if self._has_overstepped and not self._failed:
        self._take_model(waits=False)
      return
    role = self._role
    if self._thread_id is None:
      self._abort(RuntimeError("it was closed before it had joined"), LEFT)
      return
    if self._model is not None:
      self._model.stop_watching()
    self._close_observers()
    reason, change = LEFT, Change.NONE
    if any(is_deleted(role.leaves[name]) for name in role.tree.shapes):
      reason = "its loop has left within a step"
    else:
      change = self._measure_change()
    if change is Change.LARGE:
      reason = late_changes.REASON
    with self._working():
      role.leave(reason, keeps_weights=change is not Change.NONE)
    self._closed, self._has_overstepped = True, False
    _unclosed.pop(self, None)
    self._note_weights()

  def _take_model(self, *, waits: bool, timeout_s: float | None = None) -> None:
    role, self._has_overstepped = self._role, False
    change = Change.NONE
    if not waits:  # Only `final_params` replaces weights that were loaded.
      change = self._measure_change()
    with self._working():
      role.take_model(
        waits=waits, timeout_s=timeout_s, keeps_weights=change is Change.LARGE
      )
    self._note_weights()

  def _note_weights(self) -> None:
    if self._changes is not None:
      self._changes.note(self._role.leaves)

  def _measure_change(self) -> Change:
    if self._changes is None:
      return Change.NONE
    return self._changes.measure(self._role.leaves)

  def _close_observers(self) -> None:
    while self._observers:
      self._observers.pop().close(has_failed=self._failed)

  def final_params(self, timeout_s: float | None = None) -> Any:
    """Closes the island, waits until no learner trains, and returns `params`.

    So every learner that calls this gets the run's final model, which replaces
    any weights that it has loaded. If the run has no syncer meanwhile, this
    loop's is started again. It raises `TimeoutError` if others are still
    training after `timeout_s`.
    """
    self.start().close()
    if self._failed:
      raise RuntimeError(
        f"this island has failed: {self.over}. ddiloco.load_params reads the "
        "run's parameters."
      )
    self._take_model(waits=True, timeout_s=timeout_s)
    return self.params

  def __exit__(self, kind: Any, error: Any, trace: Any) -> bool:
    """Closes the island; after an error, no last updates are sent."""
    self._is_in_block = False
    is_success = isinstance(error, SystemExit) and error.code in (0, None)
    if kind in (None, GeneratorExit) or is_success:
      self.close()
    elif not self._closed:
      cause = self._lost_process(error)
      self._abort(error, f"{kind.__name__} in its loop")
      if cause is not None:
        raise cause from error
    return False

  # --- Failures -------------------------------------------------------------

  @contextlib.contextmanager
  def _working(self, harmless: tuple[type, ...] = ()) -> Iterator[None]:
    """Around the island's own work: an error in it ends the island."""
    try:
      with jax_settings.isolate():
        yield
    except BaseException as error:
      if self._closed or isinstance(error, harmless):
        raise
      cause = self._lost_process(error, OSError) or self._no_memory(error)
      self._abort(error, f"{type(error).__name__}: {error}")
      if cause is not None:
        raise cause from error
      raise

  def _abort(self, error: BaseException, reason: str) -> None:
    self._closed = self._failed = True
    self._close_observers()
    _unclosed.pop(self, None)
    if self._role.hosts is not None:
      self._role.hosts.fail(error)
    self._role.abort(reason)
    if self._model is not None:
      self._model.stop_watching()

  def _lost_process(
    self, error: BaseException, *also: type
  ) -> Exception | None:
    """The failure of another process, if that explains this error.

    It explains the errors of collectives, and those of the types in `also`.
    """
    hosts = self._role.hosts
    kinds = jax.errors.JaxRuntimeError, *also
    if hosts is None or not (isinstance(error, kinds) or "Gloo" in str(error)):
      return None
    hosts.failed.wait(_LOSS_S)
    failure = hosts.failure
    return None if str(failure) == str(error) else failure

  def _no_memory(self, error: BaseException) -> Exception | None:
    """What to do where a device has no memory left, if that is the error."""
    role = self._role
    # TensorStore has the same code for a full disk.
    is_of_jax = isinstance(error, jax.errors.JaxRuntimeError)
    is_exhausted = is_of_jax and "RESOURCE_EXHAUSTED" in str(error)
    if not (is_exhausted and hasattr(role, "tree")):
      return None
    overwrites = not derived.is_kept(role.config)
    copies = 1 + (overwrites and role.config.codec.error_feedback)
    size = 4 * sum(math.prod(role.tree.shapes[x]) for x in role.tree.merged)
    return MemoryError(
      f"learner {role.learner}'s devices are out of memory. ddiloco keeps "
      f"{copies * size / 2**20:,.0f} MiB there, in addition to what your loop "
      "needs. Use smaller batches, or shard the parameters over more devices."
    )


def get_configured_interval(island: Island) -> int:
  """Returns the `sync.interval_steps` of an island that has joined."""
  return island._role.interval_steps


def copy_changed_buffers(island: Island) -> dict[str, np.ndarray]:
  """Returns copies of the buffers that the island would store if it left."""
  return island._role.copy_changed_buffers()


def _close_at_exit(island: Island) -> None:
  """Has the island closed when the script ends."""
  if not _unclosed:
    # Thread pools take no more work by the time that atexit calls its handlers.
    getattr(threading, "_register_atexit", atexit.register)(_close_all)
  _unclosed[island] = os.getpid()


def _close_all() -> None:
  error = getattr(sys, "last_value", None)  # that has ended the script
  for island, pid in list(_unclosed.items()):
    if pid != os.getpid():  # This is a forked worker.
      continue
    if error is None or hasattr(sys, "ps1"):
      island.close()
    else:
      island._abort(error, f"{type(error).__name__} in its loop")
