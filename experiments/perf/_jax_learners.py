"""The built-in learner, a JAX loop and their peers, for `accelerator`.

Both train the built-in model with its own step, on random tokens.
"""

import contextlib
import functools
import pathlib
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from msgspec.structs import replace

import ddiloco
from ddiloco.config import Config, from_dict
from ddiloco.engine.actor import Actor
from ddiloco.engine.learner.life import LearnerLife
from ddiloco.engine.telemetry import LearnerTelemetry
from ddiloco.live import memory
from ddiloco.live.driver import Driver
from ddiloco.live.run.resolving import settle_config
from ddiloco.live.setup import open_setup
from ddiloco.lm import program as lm_program
from ddiloco.lm.data import Batch
from ddiloco.lm.train_step import State
from ddiloco.protocol import learner as machine
from ddiloco.protocol import timing
from ddiloco.report.workdir import read_config
from experiments.perf._meter import WARMUP_STEPS, Finished, Job, Meter, Shape
from experiments.perf.sleeping import SleepingDevice
from experiments.pretrain import config as pretrain

JOIN_OPTIONS: Mapping[str, Any] = {
  "learner": 0,
  "sync": {"warmup_steps": WARMUP_STEPS},
}
_BATCHES = 16
REPEATS, EPOCHS = 64, 1000  # A trainer's timed steps lie in its first epoch.
_SHARED = (  # members of the built-in program that need no corpus
  "abstract_params",
  "abstract_state",
  "initial_pieces",
  "overwritten",
  "params",
  "samples_per_step",
  "tokens",
  "with_params",
)


@functools.cache
def make_config(shape: Shape) -> Config:
  """Returns the config `pretrain` with this shape, for one learner."""
  config = pretrain.get_config()
  model, data = config.model, config.data
  model.layers, model.width = shape.layers, shape.width
  model.heads = model.kv_heads = shape.heads
  model.head_width, model.hidden = shape.width // shape.heads, shape.hidden
  data.vocab_size, data.sequence_length = shape.vocabulary, shape.length
  config.learners.count, config.learners.batch_size = 1, (shape.rows,)
  config.learners.microbatches = (1,)
  return from_dict(config.to_dict())


@functools.cache
def draw_tokens(shape: Shape) -> np.ndarray:
  """Returns random batches, in which low IDs are frequent, as in text."""
  size = _BATCHES, shape.rows, shape.length + 1
  shares = np.random.default_rng(0).random(size) ** 4
  return (shape.vocabulary * shares).astype(np.int32)


def _make_shrinker(like: Any) -> Callable[[Any], Any]:
  """Returns a step that keeps the shardings, as the built-in one does."""

  def shrink(params: Any) -> Any:
    return jax.tree.map(lambda x: 0.9999 * x - 1e-5, params)

  return jax.jit(shrink, out_shardings=jax.tree.map(lambda x: x.sharding, like))


@jax.jit
def _fill_moments(inner: Any) -> Any:
  def fill(x: jax.Array) -> jax.Array:
    return x + 1e-6 if jnp.issubdtype(x.dtype, jnp.floating) else x + 1

  return jax.tree.map(fill, inner)


class Program:
  """The built-in program without a corpus, and with sleeping steps if asked."""

  def __init__(self, config: Config, learner: int | None, **_: object) -> None:
    """`options.step_s` is that of a `Job`."""
    self.model = lm_program.build(config, learner)
    self.before_step: Callable[[], None] = lambda: None
    self._shape = Shape(**config.options["shape"])
    self._loss: Any = None
    self._shrink = _make_shrinker(self.model.abstract_params())
    self.set_step_s(float(config.options["step_s"]))

  def set_step_s(self, step_s: float) -> None:
    """Makes the steps sleep, as a peer's do even if the run's do not."""
    self._step_s, self._device = step_s, SleepingDevice(step_s)

  def __getattr__(self, name: str) -> Any:
    """Returns a member that is the same as in the built-in program."""
    if name not in _SHARED:
      raise AttributeError(name)
    return getattr(self.model, name)

  def init(self) -> State:
    """Returns the initial state. Sleeping steps keep constant moments."""
    state = self.model.init()
    if self._step_s and self.model.samples_per_step:
      state = state._replace(inner=_fill_moments(state.inner))
    return state

  def batch(self, first_sample: int, count: int) -> Batch:
    """Returns one of the random batches."""
    tokens = draw_tokens(self._shape)[first_sample // count % _BATCHES]
    return Batch(tokens, np.ones(len(tokens), np.float32))

  def step(
    self, state: State, batch: Batch, clock: int
  ) -> tuple[State, dict[str, Any]]:
    """Dispatches a step."""
    self.before_step()
    metrics: dict[str, Any]
    if self._step_s:
      state = state._replace(params=self._shrink(state.params))
      metrics = {"loss": self._device.dispatch()}
    else:
      state, metrics = self.model.step(state, batch, clock)
    self._loss = metrics["loss"]
    return state, metrics

  def wait(self) -> None:
    """Waits for the newest step."""
    jax.block_until_ready(self._loss)


def _make_run_config(job: Job) -> Config:
  values = make_config(job.shape).to_dict()
  shape = {x: getattr(job.shape, x) for x in Shape.__struct_fields__}
  values["program"] = f"{__name__}:Program"
  values["options"] = {"step_s": job.step_s, "shape": shape}
  values["learners"]["count"] = max(job.learners, 1)
  values["sync"]["warmup_steps"] = WARMUP_STEPS
  values["live"]["checkpoint_every_steps"] = 0
  values["eval"]["where"] = "cpu"
  return from_dict(values)


@contextlib.contextmanager
def _keep_syncer(workdir: pathlib.Path) -> Iterator[None]:
  module = "ddiloco._launch.syncer"
  line = [sys.executable, "-m", module, f"--workdir={workdir}"]
  with subprocess.Popen(line, stdin=subprocess.DEVNULL) as syncer:
    try:
      yield
    finally:
      syncer.kill()


def train_built_in(job: Job, meter: Meter) -> None:
  """Trains as `ddiloco learner` does, or else takes the bare steps."""
  memory.keep()
  config = _make_run_config(job)
  if job.learners:
    job.run.mkdir()
    settle_config(job.run, config, started=False)
    with _keep_syncer(job.run):
      _live(job, meter)
  else:
    program = Program(config, 0)
    state = program.init()
    for batch, clock in _list_batches(program, job.shape):
      state, _ = program.step(state, batch, clock)
      meter.count_step(program.wait)


def _list_batches(
  program: Program, shape: Shape
) -> Iterator[tuple[Batch, int]]:
  for first in range(0, sys.maxsize, shape.rows):
    yield program.batch(first, shape.rows), first * shape.length


def _live(job: Job, meter: Meter) -> None:
  config, m = read_config(job.run), job.learner
  setup = open_setup(config, m, workdir=job.run, interrupt=threading.Event())
  program: Any = setup.model.program
  program.set_step_s(job.step_s)
  telemetry = LearnerTelemetry(config.live, job.run, f"learner-{m}")
  state: Any = None

  def observe(actor: Actor, event: object, busy_ns: int) -> None:
    nonlocal state
    telemetry.observe(actor, event, busy_ns)
    state = actor.state

  def count_step() -> None:
    if state is not None:
      interval = timing.compute_own_interval(state, config.sync.interval_steps)
      meter.count_step(program.wait, interval, state.round)

  program.before_step = count_step
  driver = Driver(
    setup.exchange, config.live, observe=observe, begun=setup.compute.let_go
  )
  with contextlib.closing(telemetry), contextlib.closing(setup.exchange):
    driver.run(LearnerLife(setup.place(machine), m))


def count_callback_step(
  job: Job, meter: Meter, wait: Callable[[], object], callback: Any
) -> None:
  """Counts a trainer's step, and after the last one ends any island."""
  if not job.learners:
    meter.count_step(wait)
    return
  island = callback.island
  with contextlib.ExitStack() as stack:
    stack.push(island)
    meter.count_step(wait, island.interval_steps, island.round)
    stack.pop_all()


def train_loop(job: Job, meter: Meter) -> None:
  """Trains in a loop of one's own, which passes its optimizer's state."""
  program = Program(_make_run_config(job), 0)
  state, island = program.init(), None
  with contextlib.ExitStack() as stack:
    if job.learners:
      joining = ddiloco.join(job.run, state.params, **JOIN_OPTIONS)
      island = stack.enter_context(joining)
      state = state._replace(params=island.params)
    for batch, clock in _list_batches(program, job.shape):
      state, metrics = program.step(state, batch, clock)
      loss = metrics["loss"]
      if job.step_s:
        loss = float(loss.block_until_ready())
      if island is None:
        meter.count_step(program.wait)
        continue
      tokens = job.shape.rows * job.shape.length
      params = island.step(state.params, tokens, loss, opt_state=state.inner)
      state = state._replace(params=params)
      meter.count_step(program.wait, island.interval_steps, island.round)


def _train_peer_loop(job: Job, meter: Meter) -> None:
  params = jax.tree.map(jnp.asarray, ddiloco.load_params(job.run))
  state = {"nu": jax.tree.map(lambda x: jnp.full_like(x, 1e-6), params)}
  tokens = job.shape.rows * job.shape.length
  with ddiloco.join(
    job.run, params, learner=job.learner, syncer=False
  ) as island:
    params = island.params
    shrink = _make_shrinker(params)
    while True:
      params = shrink(params)
      meter.fill_step()
      params = island.step(params, tokens, opt_state=state)
      meter.count_step(lambda: None)


def _train_peers(job: Job, train: Callable[[Job, Meter], None]) -> None:
  """Runs each learner but the first in a thread, once the run exists."""

  def run(peer: Job) -> None:
    with contextlib.suppress(Finished):
      train(peer, Meter(peer))

  job.await_learners(1)
  pool = ThreadPoolExecutor(job.learners)
  peers = [replace(job, learner=m, marks=()) for m in range(1, job.learners)]
  futures = [pool.submit(run, peer) for peer in peers]
  for future in wait(futures, return_when=FIRST_EXCEPTION).done:
    future.result()
  pool.shutdown()


def train_built_in_peers(job: Job, _: Meter) -> None:
  """Adds built-in learners to a run."""
  _train_peers(job, _live)


def train_loop_peers(job: Job, _: Meter) -> None:
  """Adds JAX loops to a run of any kind of loop."""
  _train_peers(job, _train_peer_loop)
