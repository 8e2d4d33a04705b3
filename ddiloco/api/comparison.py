"""Compares learners with data-parallel training: `ddiloco.compare`.

The caller's parameters, loss, batches and optimizer become a `Program`. Both
sides of the comparison get the same faults, so that it is fair.

All runs are simulated in the caller's process, because no other can see the
functions that a notebook defines.
"""

import contextlib
import dataclasses
import functools
import io
import itertools
import math
import pathlib
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from ddiloco.api import simulation
from ddiloco.api.simulation import Simulation
from ddiloco.config import (
  Config,
  ConfigError,
  learner_value,
  notices,
  resolver,
  seconds_to_ns,
)
from ddiloco.config import faults as fault_script
from ddiloco.config.faults import Fault
from ddiloco.config.keys import BASELINE_OF
from ddiloco.config.sources import merge
from ddiloco.config.types import SECOND_NS
from ddiloco.live.run import exchanges, resolving
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.loop.place import changed, fit_fragments
from ddiloco.report import svg_charts
from ddiloco.report.workdir import read_evaluations
from ddiloco.sim import train
from ddiloco.sim.clock import EPOCH_NS

_EVALUATIONS = 20
_KINDS = "kill", "pause", "slow"
_FREE_SYNC = {"sim": {"merge_s": 0.0, "delay_s": 0.0}}
# They would make the two sides unequal.
_RESERVED = "algorithm", "program", "options", "stop", "data", "inner", "model"


class Size(NamedTuple):
  """The extent of a comparison."""

  learners: int
  batch_size: int  # of one learner
  steps: int


def make_both(
  size: Size,
  faults: str,
  settings: Mapping[str, Any],
  keys: Mapping[str, Any],
  params: object = None,
) -> dict[str, Config]:
  """Returns the learners' config and the baseline's, by the names to show."""
  is_paper = settings.get("algorithm") == "paper"
  given = settings.keys() - ({"algorithm"} if is_paper else set())
  if reserved := sorted(given & set(_RESERVED)):
    raise ConfigError(
      f"compare sets {', '.join(reserved)} itself. Use its arguments instead."
    )
  batch = size.learners * size.batch_size
  both = {**keys, "eval": {"every_rounds": max(size.steps // _EVALUATIONS, 1)}}
  shared = {
    name: settings[name] for name in ("seed", "sim") if name in settings
  }
  base = merge(
    Config().to_dict(),
    both,
    {
      "learners": {"count": size.learners, "batch_size": (size.batch_size,)},
      "data": {"shards": size.learners},
      "stop": {"rounds": size.steps},
    },
  )
  decoupled = resolver.resolve(base, settings)
  if params is not None:
    decoupled = fit_fragments(decoupled, settings, params)
  script = _read_faults(faults, decoupled)
  stop = {"stop": {"rounds": 0, "tokens": size.steps * batch}}
  variant = resolver.list_variant_keys(base, "data_parallel")
  variant.pop(BASELINE_OF, None)  # The batch is known without asking a program.
  baseline = changed(
    Config(),
    base,
    variant,
    shared,
    _FREE_SYNC,
    stop | {"faults": fault_script.to_text(_hit_whole_job(script))},
  )
  decoupled = changed(
    decoupled, stop | {"faults": fault_script.to_text(script)}
  )
  return {f"{size.learners} learners": decoupled, "data-parallel": baseline}


def make_alone(baseline: Config, size: Size) -> Config:
  """Returns the baseline with one learner's batch, and without failures."""
  return changed(
    baseline,
    {
      "learners": {"batch_size": (size.batch_size,)},
      "stop": {"tokens": size.steps * size.batch_size},
      "faults": "",
    },
  )


def _read_faults(text: str, config: Config) -> list[Fault]:
  """Returns the faults at times, because the two sides' rounds differ."""
  try:
    script = fault_script.parse(text)
  except ValueError as error:
    raise ConfigError(f"faults: {error}") from error
  timed = []
  for fault in script:
    is_learner = fault.learner in range(config.learners.count)
    if not (is_learner and fault.what in _KINDS and fault.for_ns):
      raise ConfigError(
        f"the fault {fault_script.to_text([fault])!r} has no counterpart in "
        f"data-parallel training. Use {', '.join(_KINDS)} on one of the "
        f"{config.learners.count} learners, with a duration."
      )
    if fault.at_round is not None:
      at_ns = seconds_to_ns(
        config.sim.start_s + fault.at_round * config.sim.step_s
      )
      fault = dataclasses.replace(fault, at_round=None, at_ns=at_ns)
    timed.append(fault)
  return timed


def _hit_whole_job(script: Sequence[Fault]) -> Iterator[Fault]:
  """Yields faults that hold one job to the pace of its slowest part."""
  spans = [
    (
      x.at_ns or 0,
      (x.at_ns or 0) + (x.for_ns or 0),
      x.factor_permille or math.inf,
    )
    for x in script
  ]
  times = sorted({time for span in spans for time in span[:2]})

  def find_worst(piece: tuple[int, int]) -> float:
    return max((f for a, b, f in spans if a <= piece[0] < b), default=0)

  for worst, group in itertools.groupby(itertools.pairwise(times), find_worst):
    pieces = list(group)
    begin, length = pieces[0][0], pieces[-1][1] - pieces[0][0]
    if worst == math.inf:
      yield Fault(None, begin, "learner", 0, "pause", length)
    elif worst:
      yield Fault(None, begin, "learner", 0, "slow", length, int(worst))


State = tuple[optax.Params, optax.OptState]


class UserModel:
  """What the user has passed, compiled once for all learners."""

  def __init__(
    self,
    params: optax.Params,
    loss: Callable[[Any, Any], Any],
    batches: Callable[[np.random.Generator, int], Any],
    optimizer: optax.GradientTransformation,
    heldout: object,
    device: Any,
  ) -> None:
    def step(state: State, batch: object) -> tuple[State, dict[str, jax.Array]]:
      value, grads = jax.value_and_grad(loss)(state[0], batch)
      updates, inner = optimizer.update(grads, state[1], state[0])
      return (optax.apply_updates(state[0], updates), inner), {"loss": value}

    def init() -> State:
      own = jax.device_put(params, device, may_alias=False)
      return own, jax.device_put(optimizer.init(own), device)

    self.init, self.step, self.batches = init, jax.jit(step), batches
    heldout = jax.device_put(heldout, device)
    self.evaluate = functools.partial(_evaluate, jax.jit(loss), heldout)


def _evaluate(
  loss: Callable[[Any, Any], Any], heldout: object, params: optax.Params
) -> dict[str, float]:
  return {"loss": float(loss(params, heldout))}


class _Program:
  """One learner's `Program`. An example counts as a token."""

  _imitates_loop = True  # The guard treats it as it treats a joined loop.

  def __init__(self, model: UserModel, config: Config, learner: int) -> None:
    self.init, self.evaluate, self._model = model.init, model.evaluate, model
    self.samples_per_step = learner_value(config.learners.batch_size, learner)
    self._seed = config.seed, learner

  def params(self, state: State) -> optax.Params:
    return state[0]

  def with_params(self, state: State, params: optax.Params) -> State:
    return params, state[1]

  def batch(self, first_sample: int, count: int) -> tuple[object, int]:
    rng = np.random.default_rng((*self._seed, first_sample))
    return self._model.batches(rng, count), count

  def tokens(self, batch: tuple[object, int]) -> int:
    return batch[1]

  def step(
    self, state: State, batch: tuple[object, int], clock: int
  ) -> tuple[State, dict[str, jax.Array]]:
    state, metrics = self._model.step(state, batch[0])
    return state, metrics


_models: dict[int, UserModel] = {}
_numbers = itertools.count()


@contextlib.contextmanager
def register(model: UserModel) -> Iterator[dict[str, object]]:
  """Yields the config keys with which `build` finds the model in this block."""
  _models[number := next(_numbers)] = model
  try:
    yield {"program": f"{__name__}:build", "options": {"model": number}}
  finally:
    del _models[number]


def build(
  config: Config, learner: int | None, *, cache_dir: str | None = None
) -> _Program:
  """Returns the program of a learner, or of another role."""
  return _Program(_models[config.options["model"]], config, learner or 0)


_LAST_LINES = 8  # of a run's messages, for an error


@dataclasses.dataclass(frozen=True, repr=False)
class Comparison:
  """The result of `compare`. It prints as a table; a notebook shows its plot.

  Attributes:
    decoupled: the run of the learners.
    data_parallel: the run with all of their batches in one step.
    plot: an SVG chart of the held-out losses against the simulated time.
    alone: the run of one machine, with one learner's batch and no failures.
  """

  decoupled: Simulation
  data_parallel: Simulation
  plot: str
  alone: Simulation

  def __repr__(self) -> str:
    """Returns a table of the runs."""
    lines = [f"{'':14}{'held-out loss':>14}{'examples':>12}{'seconds':>10}"]
    for name in "decoupled", "data_parallel", "alone":
      run = getattr(self, name)
      tokens, seconds = run.summary["tokens"], run.summary["wall_s"]
      loss = run.heldout.loss[-1]
      lines.append(f"{name:14}{loss:14.4g}{tokens:12,}{seconds:10.1f}")
    return "\n".join(lines)

  def _repr_svg_(self) -> str:
    return self.plot


def compare(
  params: Any,
  loss: Callable[[Any, Any], Any],
  batches: Callable[[np.random.Generator, int], Any],
  optimizer: optax.GradientTransformation,
  *,
  heldout: Any,
  steps: int = 1000,
  batch_size: int = 32,
  learners: int = 8,
  faults: str = "",
  device: Any = None,
  **settings: Any,
) -> Comparison:
  """Simulates your model with learners and data-parallel, on equal terms.

  Both sides get the same global batch, the same number of examples and the same
  failures. The data-parallel job pauses whenever any learner would be down. It
  loses no work by that, and its communication takes no time. A third run
  takes the same steps alone. The learners have the defaults of `ddiloco.join`.

  Args:
    params: the initial parameters, a pytree of float32 arrays.
    loss: `loss(params, batch)` returns the mean loss. It is jitted.
    batches: `batches(rng, count)` draws that many examples with a NumPy
      generator, and returns them as a batch.
    optimizer: the inner optimizer of both sides.
    heldout: a batch that `batches` never draws from.
    steps: the number of data-parallel steps.
    batch_size: the examples in one learner's step.
    learners: their number.
    faults: a fault script in which learners are killed, paused or slowed for a
      duration. A round stands for the time of that many steps.
    device: the JAX device to compute on; default: the CPU.
    **settings: groups of the learners' config: `sync={"interval_steps": 12}`.
      `seed` and `sim` apply to both sides.

  Raises:
    ConfigError: a setting, a fault or the parameters cannot work.
    RuntimeError: a run failed; the message ends with its last output.
  """
  device = device or jax.local_devices(backend="cpu")[0]
  model = UserModel(params, loss, batches, optimizer, heldout, device)
  size = Size(learners, batch_size, steps)
  with register(model) as keys, jax.default_device(device):
    shapes = jax.eval_shape(lambda: params)
    sides = make_both(size, faults, settings, keys, shapes)
    of_learners = next(iter(sides.values()))
    if derived := notices.describe(of_learners):
      print(derived, file=sys.stderr)
    sides["alone"] = make_alone(sides["data-parallel"], size)
    results = {name: simulate_quietly(name, x) for name, x in sides.items()}
  curves = {name: curve for name, (_, curve) in results.items()}
  plot = svg_charts.draw_lines(curves, "simulated time, s", "held-out loss")
  decoupled, data_parallel, alone = (run for run, _ in results.values())
  return Comparison(decoupled, data_parallel, plot, alone)


def simulate_quietly(
  name: str, config: Config
) -> tuple[Simulation, list[tuple[float, float]]]:
  """Returns a run, and its held-out loss against the time."""
  print(f"simulating: {name}", file=sys.stderr)
  with tempfile.TemporaryDirectory(prefix="ddiloco-") as scratch:
    workdir, output = pathlib.Path(scratch), io.StringIO()
    config = resolving.settle_config(workdir, config, started=False)
    store = exchanges.open_exchange(workdir_lib.exchange_url(workdir, ""))
    with (
      contextlib.closing(store),
      contextlib.redirect_stdout(io.StringIO()),
      contextlib.redirect_stderr(output),
    ):
      script = fault_script.parse(config.faults)
      code = train.simulate(
        config, workdir=workdir, store=store, seed=config.seed, faults=script
      )
    if code:
      last = "\n".join(output.getvalue().splitlines()[-_LAST_LINES:])
      raise RuntimeError(f"the run {name!r} has failed:\n{last}")
    curve = list(map(_locate, read_evaluations(workdir, [])))
    return simulation.read_results(workdir, kept=False), curve


def _locate(evaluation: Mapping[str, Any]) -> tuple[float, float]:
  return (evaluation["unix_ns"] - EPOCH_NS) / SECOND_NS, evaluation["loss"]
