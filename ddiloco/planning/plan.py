"""What a run on a set of islands would come to: speed, exchange, failures."""

import dataclasses
import functools
import math
import statistics
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
from scipy.special import bdtrc

from ddiloco import config as config_lib
from ddiloco.algo import spectral
from ddiloco.algo.fragments import Layout
from ddiloco.config import (
  Config,
  ConfigError,
  derived,
  island_mesh,
  learner_value,
)
from ddiloco.config.schema import list_meshes
from ddiloco.engine import loading
from ddiloco.engine.arrays import size_bytes
from ddiloco.engine.learner.compiling import device_bytes
from ddiloco.planning import gpus, memory, speed
from ddiloco.planning import rounds as rounds_lib
from ddiloco.planning.assumptions import SYNCER_CORES_MAX, Assumptions
from ddiloco.planning.bandwidth import Traffic
from ddiloco.planning.chips import Slice
from ddiloco.planning.goodput import Cluster, Row, describe, simulate
from ddiloco.planning.island import batch_unit, on_slice
from ddiloco.protocol.cores import speedup
from ddiloco.protocol.schedule import make_schedule

_DAY_S = 86_400.0
_BITS = 8
_BF16_BITS = 16  # of a gradient's number between data-parallel sites
_HOURS = 24 * 90  # of failures: an island of 64 chips fails every few days
_SEEDS = range(10)
# What a core takes for each value of an answer, and for each parameter of the
# outer step. With four answers that is 17 ns a parameter.
VALUE_NS, STEP_NS = 1.5, 11.0
WEIGHING_NS = 2.6  # more for each value, to weigh it by its gradient's size
# The spectral step copies each value of a matrix, and multiplies blocks.
# experiments.perf.cores measures a whole round, which includes all five costs.
_SPECTRAL_COPY_NS, _SPECTRAL_FLOP_NS = 4.3, 0.029
_TOTAL_WITHIN = 1.5  # of the config's, for batches that fit the meshes
# A host needs about this long to launch a step and to follow the protocol.
SHORTEST_STEP_S = 0.01
_ADAMW_BYTES = 16  # parameters, two moments and anchors, in f32
_RESIDUAL_BYTES = 4  # of a learner whose steps are overwritten, or corrected


class Island(NamedTuple):
  """One learner's slice, its batch, and what that gives."""

  slice: Slice
  batch: int
  batch_unit: int  # batches are multiples of it
  step_s: float
  state_bytes: int  # of a chip: all resident arrays
  compiled: bool  # whether a compiler's roofline was asked


class Model(NamedTuple):
  """What the plan needs of a config's model."""

  params: Any  # `jax.ShapeDtypeStruct`s
  flops_per_sample: int  # model operations

  @property
  def parameters(self) -> int:
    """The number of parameters."""
    return sum(leaf.size for leaf in jax.tree.leaves(self.params))


@dataclasses.dataclass(frozen=True)
class Exchange:
  """A round of the largest and of a middling fragment, in s and bytes."""

  up_bytes: int  # of an island's largest answer
  down_bytes: int
  send_s: float
  merge_s: float
  fetch_s: float
  latency_s: float  # of all operations of a round
  usual_s: float  # of a round with a middling fragment
  serial_s: float  # of it, before the syncer can commit another one
  between_s: float  # rounds, at the pace of the fastest island
  mean_gbps: float  # of an island's busier direction, all steps together
  slack_s: float  # what tau steps leave, in a round with the largest
  grace_s: float
  round_s: float  # from an answer to its commit, fetched
  syncer_s: float = 0.0  # of it, to read the answers and store the new version


@dataclasses.dataclass(frozen=True)
class Setting:
  """A config on some islands: all that an exchange depends on."""

  config: Config
  model: Model
  islands: Sequence[Island]
  assumed: Assumptions
  # The sharded arrays on each kind of slice, if the program describes them.
  shapes: Mapping[Slice, memory.Shapes] = dataclasses.field(
    default_factory=dict
  )
  # The H of a stage of the warm-up, whose step times are those of global steps.
  warmup_interval: int = 0

  @functools.cached_property
  def residents(self) -> dict[Slice, memory.Resident]:
    """A chip's resident arrays with this config, for the slices of `shapes`."""
    return {
      slice_: memory.count_resident(self.config, shapes, slice_.hosts)
      for slice_, shapes in self.shapes.items()
    }

  @property
  def step_s(self) -> float:
    """An inner step of the fastest island."""
    return min(island.step_s for island in self.islands)

  def with_batches(self, batches: Sequence[int]) -> "Setting":
    """This setting with other batches, and step times in proportion."""
    islands = []
    for island, batch in zip(self.islands, batches, strict=True):
      step_s = max(island.step_s / island.batch * batch, SHORTEST_STEP_S)
      islands.append(island._replace(batch=batch, step_s=step_s))
    return dataclasses.replace(self, islands=islands)

  def as_configured(self) -> "Setting":
    """This setting with the config's own batches."""
    return self.with_batches(_own_batches(self.config, len(self.islands)))

  @functools.cached_property
  def merging_core_s(self) -> float:
    """How long one core computes to merge every fragment once."""
    layout = loading.lay_out(self.config, self.model.params)
    fragments = range(layout.num_fragments)
    return _merging_s(self.config, layout, fragments, len(self.islands))

  @property
  def merging_wall_s(self) -> float:
    """How long the planned syncer takes to merge every fragment once."""
    return self._on_all_cores(self.merging_core_s)

  def _on_all_cores(self, core_s: float) -> float:
    cores = self.assumed.syncer_cores or SYNCER_CORES_MAX
    return core_s / speedup(cores, self.assumed.syncer_serial_share)

  @functools.cached_property
  def rounds(self) -> list[rounds_lib.Round]:
    """The rounds of an interval; `ConfigError` if the model cannot be cut."""
    config, count = self.config, len(self.islands)
    layout = loading.lay_out(config, self.model.params)
    up, down = loading.traffic_bytes(config, layout)
    full = [layout.fragment_bytes(p) for p in range(layout.num_fragments)]
    inline = rounds_lib.count_inline_bytes(config, self.model.params, full)

    def predict(groups: rounds_lib.Groups) -> list[rounds_lib.Round]:
      predictor = rounds_lib.Stages(
        config,
        self.assumed,
        learners=count,
        step_s=self.step_s,
        model_bytes=sum(full),
        rounds=len(groups),
      )
      rounds = []
      for due in groups:
        core_s = _merging_s(config, layout, due, count)
        sizes = sum(up[p] for p in due), sum(down[p] for p in due)
        state, wall_s = sum(inline[p] for p in due), self._on_all_cores(core_s)
        rounds.append(predictor.predict(*sizes, state, wall_s))
      return rounds

    largest = loading.answer_bytes(layout, loading.make_codec(config))
    return rounds_lib.predict_rounds(
      config, largest, self.step_s, predict, self.warmup_interval
    )

  @functools.cached_property
  def exchange(self) -> Exchange:
    """What rounds take; `ConfigError` where the model cannot be cut so."""
    sync, step_s, rounds = self.config.sync, self.step_s, self.rounds
    usual, longest = statistics.median_low(rounds), max(rounds)
    up, down = [x.up_bytes for x in rounds], [x.down_bytes for x in rounds]
    round_s, cycle_s = longest.total_s, sync.interval_steps * step_s
    slack_s = sync.overlap_steps * step_s - round_s
    grace_s = min(max(sync.grace_margin * slack_s, 0.0), step_s)
    return Exchange(
      up_bytes=longest.up_bytes,
      down_bytes=longest.down_bytes,
      send_s=longest.send_s,
      merge_s=longest.merge_s,
      fetch_s=longest.fetch_s,
      latency_s=longest.latency_s,
      usual_s=usual.total_s,
      serial_s=usual.serial_s,
      between_s=cycle_s / len(rounds),
      mean_gbps=max(sum(up), sum(down)) * _BITS / 1e9 / cycle_s,
      slack_s=slack_s,
      grace_s=grace_s if sync.grace else 0.0,
      round_s=round_s,
      syncer_s=longest.syncer_s,
    )


def _merging_s(
  config: Config, layout: Layout, fragments: Sequence[int], answers: int
) -> float:
  """How long one core takes to merge these fragments, and for their steps."""
  values = sum(map(layout.fragment_bytes, fragments)) / 4
  is_weighed = answers > 1 and size_bytes.are_sent(config)
  value_ns = answers * (VALUE_NS + is_weighed * WEIGHING_NS) + STEP_NS
  return values * value_ns / 1e9 + _spectral_s(config, layout, fragments)


def _spectral_s(
  config: Config, layout: Layout, fragments: Sequence[int]
) -> float:
  """How long one core takes for the spectral step of these fragments."""
  nanoseconds = sum(
    math.prod(x.shape) * _SPECTRAL_COPY_NS
    + spectral.flops(x) * _SPECTRAL_FLOP_NS
    for p in fragments
    for x in spectral.of_fragment(config, layout, p)
    if x is not None
  )
  return nanoseconds / 1e9


def model_of(config: Config) -> Model:
  """A config's model, without arrays; `ConfigError` if flops are unknown."""
  program = loading.load_program(config, None, "")
  if not hasattr(program, "flops_per_sample"):
    raise ConfigError(
      f"program = {config.program!r} does not report the FLOPs of a step: it "
      "needs the method flops_per_sample (see ddiloco.engine.ports.Program)."
    )
  return Model(
    loading.abstract_params(program), program.flops_per_sample().model
  )


def _own_batches(config: Config, islands: int) -> list[int]:
  sizes = config.learners.batch_size
  return [learner_value(sizes, i) for i in range(islands)]


def balance(
  config: Config,
  slices: Sequence[Slice],
  model: Model,
  assumed: Assumptions,
  floors_s: Mapping[str, float],
) -> Setting:
  """Islands whose steps end together, with about the config's samples in all.

  `floors_s` are least seconds per sample by slice, where it was compiled. An
  entry such as "island 2" is for that island alone.
  """
  setting = Setting(config, model, [], assumed, _shapes(config, slices))
  islands = []  # each with a batch of one, to begin with
  for i, slice_ in enumerate(slices):
    peak = slice_.devices * slice_.generation.flops
    flops = model.flops_per_sample * _effort(config, i)
    if not assumed.mfu:  # A measured one has paid for these already.
      flops += gpus.count_masked_flops(derived.for_learner(config, i), slice_)
    mfu = assumed.mfu or speed.assume_mfu(config, slice_, i)
    step_s = flops / (peak * mfu)
    floor_s = floors_s.get(f"island {i}", floors_s.get(str(slice_)))
    step_s = max(step_s, floor_s or 0.0)
    unit, state = (
      batch_unit(config, slice_, i),
      _state_bytes(setting, slice_, i),
    )
    islands.append(Island(slice_, 1, unit, step_s, state, floor_s is not None))
  total = config.learners.global_batch
  batches = _batches(
    total or sum(_own_batches(config, len(slices))),
    [island.batch_unit for island in islands],
    [island.step_s for island in islands],
  )
  return dataclasses.replace(setting, islands=islands).with_batches(batches)


def _batches(
  total: int, units: Sequence[int], sample_s: Sequence[float]
) -> list[int]:
  """Batches, in multiples of units, that end together near this total."""
  speed = sum(1 / s for s in sample_s)
  best = None
  for i, unit in enumerate(units):
    ideal = total / sample_s[i] / speed / unit
    fewest, most = ideal / _TOTAL_WITHIN, ideal * _TOTAL_WITHIN
    for k in range(max(int(fewest), 1), max(int(most), 1) + 1):
      step_s = k * unit * sample_s[i]
      batches = [
        max(round(step_s / s / u), 1) * u
        for u, s in zip(units, sample_s, strict=True)
      ]
      steps_s = [b * s for b, s in zip(batches, sample_s, strict=True)]
      spread = round(max(steps_s) / min(steps_s), 2)
      off = abs(math.log(sum(batches) / total))
      best = min(best or (math.inf,), (spread, off, batches))
  return best[-1]


def _shapes(
  config: Config, slices: Sequence[Slice]
) -> dict[Slice, memory.Shapes]:
  """`Setting.shapes`; `ConfigError` where a mesh does not fit the model.

  Of equal slices with different meshes, the one that needs most memory counts.
  """
  meshes = list_meshes(config.learners.mesh)
  kinds = {(x, learner_value(meshes, i)): i for i, x in enumerate(slices)}
  found = []
  for (slice_, _), i in kinds.items():
    placed = on_slice(config, slice_, batch_unit(config, slice_, i), i)
    if shapes := memory.load_shapes(placed, 0):
      found.append((slice_, shapes))
  return dict(sorted(found, key=lambda pair: device_bytes(pair[1].state)))


def _state_bytes(setting: Setting, slice_: Slice, learner: int) -> int:
  """A chip's resident bytes; estimated if the program does not tell them."""
  if slice_ in setting.residents:
    return setting.residents[slice_].total
  config = setting.config.with_keys("learners", devices=(slice_.devices,))
  _, *ways = island_mesh(config, learner)
  each = _ADAMW_BYTES + _RESIDUAL_BYTES * (not derived.is_kept(config))
  each += _RESIDUAL_BYTES * bool(config.sync.correction)
  return math.ceil(each * setting.model.parameters / math.prod(ways))


def _effort(config: Config, learner: int) -> float:
  """The operations with a learner's remat and kernel, relative to `model`'s."""
  own = derived.for_learner(config, learner)
  if own.model == config.model:
    return 1.0
  its, usual = (loading.load_program(x, None, "") for x in (own, config))
  return its.flops_per_sample().all / usual.flops_per_sample().all


def failures(setting: Setting) -> tuple[Row, Row]:
  """Goodput and uptime: of these islands, and of them as one data-parallel run.

  Islands are taken to be of the same size, and each to be one slice, which
  stops when a chip of it fails.
  """
  islands, assumed = setting.islands, setting.assumed
  count = len(islands)
  chips = sum(island.slice.chips for island in islands)
  cluster = Cluster(
    chips=chips - chips % count,
    learners=count,
    slices=count,
    mtbi_years=assumed.mtbi_years,
    step_s=max(island.step_s for island in islands),
    upscale_s=assumed.restart_s,
  )
  one = dataclasses.replace(
    cluster, learners=1, elastic=False, restart_s=assumed.restart_s
  )
  return tuple(
    describe(simulate(each, hours=_HOURS, seeds=_SEEDS))
    for each in (cluster, one)
  )


def quorum_up(count: int, quorum: int, share: float) -> float:
  """How likely `quorum` of `count` islands are up, each for `share`."""
  return float(bdtrc(quorum - 1, count, share))


@dataclasses.dataclass(frozen=True)
class Budget:
  """The days and chip-hours that a number of tokens takes."""

  tokens: int  # 0: there is no budget
  tokens_per_day: float
  days: float
  chip_hours: float


def budget(setting: Setting, goodput: float) -> Budget:
  """The budget of these islands, which train for `goodput` of the time."""
  tokens, islands = setting.config.stop.tokens, setting.islands
  length = setting.config.data.sequence_length
  per_s = sum(island.batch * length / island.step_s for island in islands)
  days = tokens / (per_s * goodput * _DAY_S)
  chips = sum(island.slice.chips for island in islands)
  return Budget(tokens, per_s * goodput * _DAY_S, days, days * 24 * chips)


def traffic(
  config: Config, sites: int, codec: str | None
) -> dict[str, Traffic]:
  """What sites send each other, in data-parallel training and in this run.

  A `codec` replaces the config's codec of answers.
  """
  if codec is not None:
    values = config.to_dict()
    values["codec"]["up"] = codec
    config = config_lib.from_dict(values)
  params = loading.abstract_params(loading.load_program(config, None, ""))
  up, _ = loading.traffic_bytes(config, loading.lay_out(config, params))
  numbers = sum(leaf.size for leaf in jax.tree.leaves(params))
  return {
    "data_parallel, bf16": Traffic((numbers * _BF16_BITS,), sites=sites),
    f"{config.algorithm}, {config.codec.up}": Traffic(
      [_BITS * size for size in up], make_schedule(config.sync), sites
    ),
  }
