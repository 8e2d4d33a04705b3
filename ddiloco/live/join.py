"""Joins a run with a training loop of one's own: `ddiloco.join`."""

import math
import pathlib
import queue
import sys
import threading
import time
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddiloco import config as config_lib
from ddiloco.algo.fragments import named_leaves
from ddiloco.config import Config, ConfigError
from ddiloco.engine.actor import Work
from ddiloco.engine.learner_life import LearnerLife
from ddiloco.engine.telemetry import LearnerTelemetry
from ddiloco.live import free_number, own_loop
from ddiloco.live import workdir as workdir_lib
from ddiloco.live.children import OwnSyncer
from ddiloco.live.driver import Driver
from ddiloco.live.log import logger
from ddiloco.live.monitor import Monitor
from ddiloco.live.own_loop import OwnCompute, Tensors
from ddiloco.live.setup import Setup
from ddiloco.protocol import learner as machine
from ddiloco.protocol.learner_options import LEFT, LoopLeft

_LOOK_S = 0.1
# Of a run that a loop starts: its end is the loops' affair.
_DEFAULTS = {
  "program": config_lib.OWN_LOOP,
  "data": {"shards": 1000},
  "learners": {"count": 1},
}
# Of each loop: so are its data, its checkpoints, and where it goes on from.
_OWN = {
  "live": {"checkpoint_every_steps": 0},
  "recovery": {"donors_max": 0},
}


def join(
  place: str | pathlib.Path,
  params: Any,
  *,
  learner: int | None = None,
  workdir: str | pathlib.Path | None = None,
  syncer: bool = True,
  run_key_file: str | None = None,
  **settings: Any,
) -> "Island":
  """A run's learner, for a `with` block around the loop that trains it.

  The first to come starts the run with its parameters. Whoever joins late gets
  the newest ones as `Island.params`, and from its first `Island.step`; so can a
  loop join any run that trains the same parameters.

  Args:
    place: of the run: a directory, or the URL of its exchange.
    params: what is trained, a pytree of f32 `jax.Array`s, sharded or not.
    learner: its number, the same whenever it comes back; None: a new one.
    workdir: for logs and the report; default: the directory, or, for a URL,
      one of the same name in `runs`.
    syncer: whether to keep a syncer's process beside the loop. Of all that a
      run has, one merges, and another goes on when it is gone.
    run_key_file: see `--run_key_file`.
    **settings: groups of the configuration: `sync={"interval_steps": 50}`. Of
      a run that was started they need not be told again.

  Raises:
    ConfigError: a setting, the place or the parameters cannot work, or are not
      those that the run was started with.
  """
  config = _changed(config_lib.Config(), _DEFAULTS, settings)
  tensors = _tensors(params)
  is_url = "://" in str(place)
  name = str(place).rstrip("/").rpartition("/")[2]
  folder = pathlib.Path(workdir or (f"runs/{name}" if is_url else place))
  folder = folder.absolute()
  url = str(place) if is_url else workdir_lib.exchange_url(folder, "")
  key = None if run_key_file is None else workdir_lib.read_key(run_key_file)
  folder.mkdir(parents=True, exist_ok=True)
  options = workdir_lib.store_options(config.live)
  exchange = workdir_lib.open_exchange(url, key, **options)
  started = workdir_lib.has_run(exchange)
  if started:
    config = _changed(workdir_lib.config_of_run(folder, exchange), settings)
  workdir_lib.check_exchange(exchange, config.live)
  config = workdir_lib.settle_config(folder, config, started=started)
  flags = [f"--workdir={folder}", f"--exchange={url}"]
  if run_key_file is not None:
    flags.append(f"--run_key_file={pathlib.Path(run_key_file).absolute()}")
  own_loop.save(tensors, folder / "cache")
  return Island(
    Setup(config, folder, exchange, threading.Event(), None),
    params,
    learner,
    flags if syncer else None,
  )


def _changed(config: Config, *changes: dict[str, Any]) -> Config:
  """The config with these groups of keys changed; `ConfigError`."""
  values = config.to_dict()
  for groups in changes:
    for name, value in groups.items():
      group = values.get(name)
      nested = isinstance(group, dict) and isinstance(value, dict)
      values[name] = group | value if nested else value
  return config_lib.from_dict(values)


def _tensors(params: Any) -> Tensors:
  """The parameters by their paths; `ConfigError` if one is no array."""
  tensors = dict(named_leaves(params))
  for name, leaf in tensors.items():
    if not isinstance(leaf, jax.Array):
      raise ConfigError(
        f"params has {name!r} as a {type(leaf).__name__}: give the parameters "
        "alone (of a TrainState: state.params), as jax.Arrays."
      )
    if not leaf.is_fully_addressable:
      raise ConfigError(
        f"params has {name!r} on devices of several processes, but a loop of "
        "one's own is one process. Bring the model as a program: see --config."
      )
  return tensors


class _Over(NamedTuple):
  """The learner's life has ended."""

  why: str
  error: BaseException | None = None


class Island:
  """A learner that the caller's loop trains; `join` makes one.

  `tokens` is how many the whole run had trained on at the newest commit: a
  schedule may count them. `over` says why this learner has no part in the run
  any more; it is empty as long as it has.
  """

  def __init__(
    self,
    setup: Setup,
    params: Any,
    learner: int | None,
    syncer: list[str] | None,
  ):
    """Takes what `join` has checked; `syncer`: flags of one to keep, if any."""
    self._setup, self._learner, self._syncer_flags = setup, learner, syncer
    self._structure = jax.tree.structure(params)
    self._tensors = _tensors(params)
    self._names = list(self._tensors)  # as `params` has them
    self._types = [tensor.aval for tensor in self._tensors.values()]
    self._syncer: OwnSyncer | None = None
    self._life: LearnerLife | None = None
    self._driver: Driver | None = None
    self._turns: queue.SimpleQueue[Work | _Over] = queue.SimpleQueue()
    self._step: Work | None = None  # tells the machine of the loop's step
    self._foreign = False  # the loop may begin with other parameters
    self.over, self.tokens = "", 0

  @property
  def params(self) -> Any:
    """The run's parameters: to go on from, and after the block to keep."""
    self._foreign = False
    tensors = [self._tensors[name] for name in self._names]
    return self._structure.unflatten(tensors)

  def step(self, params: Any, tokens: int, loss: Any = None) -> Any:
    """Hands in an inner step; returns the parameters for the next one.

    Nothing here waits for a peer or the syncer, only for the step itself.

    Args:
      params: as the step has left them; they may be donated afterwards.
      tokens: how many it has trained on.
      loss: for the report, if it is to have one.
    """
    if threading.get_ident() != self._thread_id:
      raise RuntimeError(
        "island.step() was called in another thread than the block was entered "
        "in. Steps follow each other: call it where the loop is."
      )
    if self.over:
      raise RuntimeError(
        f"learner {self._learner} has no part in the run any more: "
        f"{self.over}. Leave the loop once island.over is set."
      )
    tensors = self._checked(params)
    if int(tokens) < 1:
      raise ValueError(f"tokens = {tokens}: a step trains on one at least")
    if self._foreign:
      logger.warning(
        "learner %d joined a run that is under way, and made its first step "
        "with parameters of its own: it is left out. Begin with island.params.",
        self._learner,
      )
      return self.params
    # The old ones are freed before any thread is woken: each array that goes
    # lets other threads run first.
    self._tensors = tensors
    turn = self._setup.compute.turn
    turn.tensors, turn.tokens = tensors, int(tokens)
    turn.metrics = {} if loss is None else {"loss": loss}
    self._driver.run_here(self._step)
    self._await_turn()
    return params if self.over or self._tensors is tensors else self.params

  def _checked(self, params: Any) -> Tensors:
    """The parameters by their paths; `ValueError` if they are not the run's."""
    try:  # in every step, so the quick way first
      leaves = self._structure.flatten_up_to(params)
      if (types := [leaf.aval for leaf in leaves]) == self._types:
        self._types = types  # the next step's are the very same objects
        return dict(zip(self._names, leaves, strict=True))
    except (ValueError, AttributeError):
      pass
    tensors = _tensors(params)
    for name in sorted(tensors.keys() | self._shapes.keys()):
      leaf, expected = tensors.get(name), self._shapes.get(name)
      shape = None if leaf is None else (leaf.shape, leaf.dtype)
      if shape != expected:
        raise ValueError(
          f"the step returned {name!r} as {shape or 'absent'}, but the run has "
          f"it as {expected or 'absent'}."
        )
    return tensors

  # --- Entering -------------------------------------------------------------

  def __enter__(self) -> "Island":
    """Joins the run, or starts it; returns when it is the loop's turn."""
    if self._life is not None:
      raise RuntimeError(
        "this block was entered before. Call ddiloco.join again: it goes on "
        "from the run's newest parameters."
      )
    setup, initial = self._setup, self._tensors
    if self._syncer_flags is not None:
      live = setup.config.live
      self._syncer = OwnSyncer(live, setup.workdir, self._syncer_flags)
    try:
      self._begin()
      self._foreign = not all(
        jnp.array_equal(initial[name], tensor)
        for name, tensor in self._tensors.items()
      )
    except BaseException:
      setup.interrupt.set()  # the life, too, may wait for something
      self.__exit__(*sys.exc_info())
      raise
    return self

  def _begin(self) -> None:
    setup, claimed = self._setup, None
    if self._learner is None:
      claimed = free_number.claim(setup.config, setup.exchange)
      self._learner = claimed.learner
    setup.config = _changed(setup.config, _OWN)
    setup.compute = OwnCompute(setup.config, self._learner, dict(self._tensors))
    self._shapes = {n: (x.shape, x.dtype) for n, x in self._tensors.items()}
    place, live = setup.place(machine), setup.config.live
    name = f"learner-{self._learner}"
    self._telemetry = LearnerTelemetry(live, setup.workdir, name)
    observe = self._telemetry.observe
    self._life = LearnerLife(place, self._learner, claimed=claimed)
    self._driver = Driver(
      setup.exchange,
      live,
      setup.interrupt,
      observe=observe,
      compute=self._turns.put,
    )
    self._thread_id = threading.get_ident()
    threading.Thread(target=self._live, daemon=True).start()
    self._await_turn()
    setup.compute.let_go()

  def _live(self) -> None:
    """The learner's life, from its first look around to its farewell."""
    try:
      end = _Over(self._driver.run(self._life).stopping)
    except BaseException as error:  # noqa: BLE001 - raised again by the loop
      end = _Over(f"{type(error).__name__}: {error}", error)
    self._turns.put(end)

  def _await_turn(self) -> None:
    """Takes the parameters for the loop's next step, or learns of the end."""
    while True:
      try:
        turn = self._turns.get(timeout=_LOOK_S)
        break
      except queue.Empty:
        if self._life.actor is None and self._syncer and self._syncer.error:
          self._setup.interrupt.set()  # there is no run to wait for
    if isinstance(turn, _Over):
      self.over = turn.why
      if turn.error is not None:
        raise self._explained(turn.error) from turn.error
    else:
      self._step, handed = turn, self._setup.compute.turn
      self._tensors, self.tokens = handed.tensors, handed.run_tokens

  def _explained(self, error: BaseException) -> BaseException:
    """The error itself, or what to do where a device has no memory left."""
    if "RESOURCE_EXHAUSTED" not in str(error):
      return error
    copies = 1 + self._setup.config.codec.error_feedback
    sizes = [math.prod(shape) * 4 for shape, _ in self._shapes.values()]
    return MemoryError(
      f"no memory is left where learner {self._learner}'s parameters lie. An "
      f"island keeps {copies * sum(sizes) / 2**20:,.0f} MiB there beside what "
      "the loop needs. Use smaller batches, or shard the parameters over more "
      "devices."
    )

  # --- Leaving --------------------------------------------------------------

  def __exit__(self, kind: Any, error: Any, trace: Any) -> None:
    """Offers what was trained, unless the loop has failed; says good-bye."""
    try:
      if self._driver is not None and not self.over:
        self._leave(LEFT if kind is None else f"{kind.__name__} in its loop")
      if kind is None:
        self._tensors = self._merged()
    finally:
      self._close()

  def _leave(self, reason: str) -> None:
    if any(tensor.is_deleted() for tensor in self._tensors.values()):
      reason = "its loop has left within a step"
    self._driver.post(LoopLeft(reason))
    while not self.over:
      self._await_turn()

  def _merged(self) -> Tensors:
    """The run's parameters, once the last answers are merged.

    That is waited for only where nobody else trains: else they will be.
    """
    setup, live = self._setup, self._setup.config.live
    answers = self._life.actor.state.answers
    last = max((answer.round for answer in answers), default=0)
    monitor = Monitor(setup.exchange, setup.config)
    monitor.poll()
    view, begun_s = monitor.view, time.monotonic()
    while view.round < last and not any(
      view.is_live(m) for m in view.members if m != self._learner
    ):
      if time.monotonic() - max(view.commit_s, begun_s) > live.dead_after_s:
        logger.warning("no syncer has merged the last answers yet")
        break
      time.sleep(live.poll_max_s)
      monitor.poll()
    return setup.load_params(setup.wait_for_run().commit)

  def _close(self) -> None:
    if self._syncer is not None:
      self._syncer.close()
    if self._life is not None:
      self._telemetry.close()
      self._setup.compute.close()
    self._setup.exchange.close()
