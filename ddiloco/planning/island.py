"""An island's real train step on a TPU slice: memory, time, what it moves."""

import dataclasses
import logging
import math
import statistics
from collections.abc import Callable
from typing import Any

import jax

from ddiloco import config as config_lib
from ddiloco.config import Config, ConfigError, island_mesh
from ddiloco.engine import loading
from ddiloco.engine.lowering import lower_exchange
from ddiloco.planning import aot
from ddiloco.planning.aot import Memory
from ddiloco.planning.chips import Roofline, Slice
from ddiloco.planning.hlo import Traffic
from ddiloco.report.formats import count, duration, gib, percent, size
from ddiloco.types import SECOND_NS

_LOGGER = logging.getLogger("ddiloco")
_EXCHANGE = "the exchange's work"  # what did not fit, if not the step
_WIDTH = 19  # of what a line of the report is about
_TRIES = 7  # of a search for the largest batch
_PATIENCE = 3  # refusals
# Times what the line says, where none, one, or two batches were refused.
_BEYOND = (3.0, 1.1, 1.0)
_CLOSE = 0.02  # of the largest found: closer than this nobody need look


@dataclasses.dataclass(frozen=True)
class Found:
  """How a search for the largest batch ended."""

  batch: int  # the largest that fits; 0: none does
  refused: int | None  # the smallest found that does not


@dataclasses.dataclass(frozen=True)
class Speed:
  """What a step computes and moves, and the least time of that."""

  model_flops: float  # of the island
  recomputed_flops: float
  moved: Traffic  # of a chip
  least: Roofline
  utilisation_most: float  # of the chips' peak, in model operations


@dataclasses.dataclass(frozen=True)
class Work:
  """What the exchange does on the chips, for one fragment."""

  work: str  # encode | apply
  fragment: int
  fragment_bytes: int
  stands_for: int  # fragments
  peak_bytes: int
  least_s: float


@dataclasses.dataclass(frozen=True)
class Study:
  """Everything that `launch.compile` reports."""

  topology: str
  chips: int
  mesh: tuple[int, ...]
  parameters: int
  state_bytes: int  # of a chip
  batch: int
  tokens_per_step: int
  memory: Memory
  speed: Speed | None = None  # None: the step does not fit
  exchange: tuple[Work, ...] = ()
  exchange_share: float | None = None  # of a step's time
  largest_batch: Found | None = None  # None: nobody has looked


def on_slice(config: Config, tpu: Slice, batch: int) -> Config:
  """The config with every island on this slice; `ConfigError` if invalid."""
  values = config.to_dict()
  values["learners"] |= {"devices": [tpu.chips], "batch_size": [batch]}
  return config_lib.from_dict(values)


def batch_unit(config: Config, tpu: Slice) -> int:
  """The number that an island's batch size must be a multiple of."""
  mesh = island_mesh(config.with_keys("learners", devices=(tpu.chips,)), 0)
  data, fsdp, _, *expert = mesh
  ways = math.prod((data, fsdp, *expert))
  return ways * -(-config.elastic.slices // ways)  # each slice needs a sample


def study(
  config: Config, tpu: Slice, *, exchange: bool = True, search: bool = True
) -> Study:
  """Compiles the step of a config that is `on_slice`.

  With `exchange` it also compiles the exchange's work; with `search`, further
  steps, to find the largest batch that fits.
  """
  batch = config.learners.batch_size[0]
  program = _program(config, tpu)
  kept = kept_bytes(config, program)
  _LOGGER.info("compiling the train step, %d samples, for %s", batch, tpu)
  memory, moved = aot.compile_lowered(program.lower(), tpu, kept=kept)
  step, speed, works, share = memory, None, (), None
  if memory.fits:
    speed = _speed(program, batch, tpu, moved)
    if exchange:
      _LOGGER.info("compiling what the exchange does on the chips")
      works, refused = _exchange(config, tpu, program)
      if refused:
        memory = dataclasses.replace(refused, kept=kept, what=_EXCHANGE)
      else:
        total_s = sum(work.stands_for * work.least_s for work in works)
        share = total_s / config.sync.interval_steps / speed.least.step_s
  params = program.abstract_params()
  return Study(
    topology=str(tpu),
    chips=tpu.chips,
    mesh=island_mesh(config, 0),
    parameters=sum(leaf.size for leaf in jax.tree.leaves(params)),
    state_bytes=state_bytes(program),
    batch=batch,
    tokens_per_step=batch * config.data.sequence_length,
    memory=memory,
    speed=speed,
    exchange=works,
    exchange_share=share,
    largest_batch=_largest(config, tpu, program, step) if search else None,
  )


def _program(config: Config, tpu: Slice) -> Any:
  devices, program = aot.devices(tpu), None
  if loading.takes(config, "devices"):
    program = loading.load_program(config, 0, "", devices=devices)
  for name in ("lower", "flops_per_sample", "abstract_params"):
    if not hasattr(program, name):
      raise ConfigError(
        f"program = {config.program!r} cannot be compiled for a slice: its "
        "build function needs the argument devices, and what it builds the "
        "methods lower, flops_per_sample and abstract_params (see "
        "ddiloco.engine.ports.Program)."
      )
  return program


def _speed(program: Any, batch: int, tpu: Slice, moved: Traffic) -> Speed:
  flops = program.flops_per_sample()
  least = tpu.generation.least_time(moved, flops=batch * flops.all / tpu.chips)
  peak = tpu.chips * tpu.generation.flops
  return Speed(
    batch * flops.model,
    batch * flops.recomputed,
    moved,
    least,
    batch * flops.model / peak / least.step_s,
  )


def _exchange(
  config: Config, tpu: Slice, program: Any
) -> tuple[tuple[Work, ...], Memory | None]:
  """The exchange's work, estimated from the largest and a median fragment.

  If some of it does not fit: no work, and the memory that it needs.
  """
  params = program.abstract_params()
  layout = loading.lay_out(config, params)
  count = layout.num_fragments
  sizes = [layout.fragment_bytes(p) for p in range(count)]
  largest = sizes.index(max(sizes))
  stands_for = {largest: 1}
  if others := [size for p, size in enumerate(sizes) if p != largest]:
    middling = sizes.index(statistics.median_low(others))
    stands_for[middling] = stands_for.get(middling, 0) + count - 1
  works = []
  for p, times in stands_for.items():
    for name, lowered in lower_exchange(config, layout, params, p).items():
      # With little effort, as the work is little: a third of the time.
      memory, moved = aot.compile_lowered(lowered, tpu, quickly=True)
      if not memory.fits:
        return (), memory
      least_s = tpu.generation.least_time(moved).step_s
      works.append(Work(name, p, sizes[p], times, memory.needed, least_s))
  return tuple(works), None


def _largest(config: Config, tpu: Slice, program: Any, first: Memory) -> Found:
  """Tries batches, compiled with little effort: only memory is asked for."""

  def attempt(samples: int) -> Memory:
    other = _program(on_slice(config, tpu, samples), tpu)
    memory, _ = aot.compile_lowered(
      other.lower(), tpu, kept=first.kept, quickly=True
    )
    fits = "fits" if memory.fits else "does not fit"
    _LOGGER.info("a batch of %d %s", samples, fits)
    return memory

  return largest_batch(
    attempt,
    unit=batch_unit(config, tpu),
    batch=config.learners.batch_size[0],
    first=first,
    fixed_bytes=state_bytes(program) + first.kept,
  )


def largest_batch(
  attempt: Callable[[int], Memory],
  *,
  unit: int,
  batch: int,
  first: Memory,
  fixed_bytes: int,
) -> Found:
  """Finds the largest batch that fits, taking memory as linear in it.

  Batches are multiples of `unit`. `batch` was tried and needed `first`; even
  an empty one would need `fixed_bytes`.
  """
  limit = first.usable
  needed = {0: fixed_bytes, batch // unit: first.needed or 2 * limit}
  low, high = (batch // unit, math.inf) if first.fits else (0, batch // unit)
  refusals = 0  # one after the other
  for _ in range(_TRIES):
    if high - low <= max(1, _CLOSE * low):
      break
    # A batch that does not fit is refused within seconds, one that does takes
    # as long as a compilation: so the limit is approached from above.
    refused = sorted(k for k in needed if k >= high)[:2]
    k0, k1 = refused if len(refused) == 2 else sorted(needed)[-2:]
    slope = max((needed[k1] - needed[k0]) / (k1 - k0), 1.0)
    beyond = _BEYOND[len(refused)]
    guess = int(beyond * (k0 + (limit - needed[k0]) / slope))
    if refusals > _PATIENCE:  # memory follows no line, and the end creeps
      guess = low + (high - low) // 2
    guess = min(max(guess, low + 1), high - 1)
    tried = attempt(guess * unit)
    needed[guess] = tried.needed or 2 * limit
    if tried.fits:
      low, refusals = guess, 0
    else:  # only then has the compiler told what there is
      high, refusals, limit = guess, refusals + 1, tried.usable
  return Found(low * unit, None if high == math.inf else high * unit)


def state_bytes(program: Any) -> int:
  """A chip's bytes of the training state, or of the parameters alone."""
  tree = getattr(program, "abstract_state", program.abstract_params)()
  return sum(map(_share_bytes, jax.tree.leaves(tree)))


def kept_bytes(config: Config, program: Any) -> int:
  """A chip's bytes of anchors and residuals, beside the training state."""
  copies = 1 + (config.codec.error_feedback and config.codec.up != "f32")
  params = program.abstract_params()
  fragments = loading.lay_out(config, params).assignment
  leaves = zip(jax.tree.leaves(params), fragments, strict=True)
  return copies * sum(_share_bytes(x) for x, p in leaves if p is not None)


def _share_bytes(leaf: jax.ShapeDtypeStruct) -> int:
  return leaf.dtype.itemsize * math.prod(leaf.sharding.shard_shape(leaf.shape))


# --- For a terminal ----------------------------------------------------------


def remedies(study: Study, config: Config) -> list[str]:
  """What would make the step fit, the cheapest first; nothing if it does."""
  if study.memory.fits:
    return []
  remedies, searched = [], study.largest_batch
  data, fsdp, tensor, *rest = study.mesh
  if study.memory.what != _EXCHANGE:
    if searched and searched.batch:
      remedies.append(
        f"--config.learners.batch_size='({searched.batch},)' fits"
      )
    if not searched:
      remedies.append(
        "a smaller batch, if one fits; search with --largest_batch"
      )
    if not config.model.remat:
      remedies.append("--config.model.remat=True keeps fewer activations")
  if data > 1:
    split = (1, data * fsdp, tensor, *rest)
    remedies.append(
      f"--config.learners.mesh='{split}', if the model's widths divide by it, "
      f"splits parameters and optimizer state over {data} times as many chips"
    )
  if not searched or not searched.batch:
    beside = study.state_bytes + study.memory.kept
    remedies.append(
      f"a larger slice than {study.topology}: a chip's share of parameters, "
      f"optimizer state, anchors and residuals alone is {gib(beside)}"
    )
  return remedies


def text(study: Study, remedies: list[str]) -> str:
  """The report for a terminal: topics on the left, findings beside them."""
  mesh = " x ".join(map(str, study.mesh))
  head = (
    f"{count(study.parameters)} parameters on {study.topology} ({study.chips} "
    f"chips, mesh {mesh}), {study.batch} sequences, "
    f"{count(study.tokens_per_step)} tokens a step"
  )
  rows = {"memory of a chip": "\n".join([_of_memory(study.memory), *remedies])}
  if largest := study.largest_batch:
    fits = f"none found: even {largest.refused} sequences do not fit"
    if largest.batch:
      more = f"{largest.refused} do not" if largest.refused else "and more may"
      fits = f"{largest.batch} sequences fit, {more} (checked by compiling)"
    rows["largest batch"] = fits
  if study.speed:
    rows |= _of_speed(study.speed, study.chips)
  if study.exchange_share is not None:
    rows["exchange"] = (
      f"{percent(study.exchange_share)} of a step's time, at the same peaks, "
      "to encode updates and apply commits"
    )
  for work in study.exchange:
    rows["exchange"] += (
      f"\n{work.work} fragment {work.fragment} ({size(work.fragment_bytes)}): "
      f"{_s(work.least_s)}, {gib(work.peak_bytes)} at its peak; stands for "
      f"{work.stands_for}"
    )
  lines = [head, ""]
  for about, text in rows.items():
    lines.append(about.ljust(_WIDTH) + text.replace("\n", "\n" + " " * _WIDTH))
  return "\n".join(lines)


def _of_memory(memory: Memory) -> str:
  if memory.fits:
    return (
      f"fits: {gib(memory.needed)} of {gib(memory.usable)} at its peak, "
      f"{gib(memory.kept)} of it anchors and residuals\n"
      f"arguments {gib(memory.arguments)}, temporaries "
      f"{gib(memory.temporaries)} reserved, program {gib(memory.code)}"
    )
  needs = f"more than the {gib(memory.usable)} that a program can use"
  if memory.needed is not None:
    excess = gib(memory.needed - memory.usable)
    needs = f"{gib(memory.needed)}, {excess} {needs}"
  return f"DOES NOT FIT: {memory.what} needs {needs}"


def _of_speed(speed: Speed, chips: int) -> dict[str, str]:
  least, moved = speed.least, speed.moved
  chip = (speed.model_flops + speed.recomputed_flops) / chips
  sent = [
    f"\n{size(item.sent_bytes)} by {item.count:,} {item.kind}"
    + (f" among {item.group}" if item.group > 1 else "")
    for item in moved.collectives
    if item.sent_bytes >= 0.01 * moved.sent_bytes
  ]
  return {
    "operations": (
      f"{speed.model_flops:.3g} a step forward and backward, "
      f"{speed.recomputed_flops:.3g} recomputed; {chip:.3g} a chip"
    ),
    "no step shorter": (
      f"than {_s(least.step_s)}, which {least.bound} takes at published peaks: "
      f"compute {_s(least.compute_s)}, memory {_s(least.memory_s)}, network "
      f"{_s(least.network_s)}\n"
      f"at best {percent(speed.utilisation_most)} of the chips' peak in model "
      "operations"
    ),
    "moved by a chip": (
      f"{size(moved.memory_bytes)} to and from memory, "
      f"{size(moved.sent_bytes)} to other chips{''.join(sent)}"
    ),
  }


def _s(seconds: float) -> str:
  return duration(seconds * SECOND_NS)
