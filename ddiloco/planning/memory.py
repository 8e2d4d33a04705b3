"""Counts what a learner holds on each chip, and advises if that does not fit.

`ddiloco compile`, `plan`, `rehearse`, `tpu_vm` and `gke` all use the count of
resident arrays, which leaves out temporaries. It needs neither devices nor a
compiler.

The shardings come from the learner's own code. These arrays are counted:

- training state: parameters and optimizer state.
- anchors: the last merged parameters.
- residuals: the state of a user's codec, and the error feedback of a learner
  whose steps are overwritten.
- open rounds: the updates and new versions of tau steps or, if larger, what is
  held while commits stop: tau updates, and one residual for each open round,
  with round trips of up to tau steps. A round counts as the largest group of
  fragments that a syncer may form. Older updates wait on the host.
- a copy for saving or probing: one copy of the state for a checkpoint, a peer
  or the guard's probe; with snapshots, also of the anchors and residuals.
- a copy for evaluating: the merged model, with `eval.where=islands`.

Whether another mesh or a larger slice helps depends on the program's shardings.
So each is advised only after its arrays have been counted.

The module also compiles every program that a learner runs on its chips besides
its step.

For an emulation on a CPU, it counts the host memory without which the learners
cannot train. That is a lower bound, so that a run that would fit is never
refused.
"""

import collections
import dataclasses
import logging
import math
from collections.abc import Hashable, Iterator, Mapping, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

import jax

from ddiloco.algo.fragments import Layout
from ddiloco.config import Config, ConfigError, island_mesh, learner_value
from ddiloco.config.batches import count_microbatches
from ddiloco.engine import loading
from ddiloco.engine.arrays import size_bytes
from ddiloco.engine.arrays.programs import Program, sum_arrays
from ddiloco.engine.learner.compiling import Inventory, device_bytes
from ddiloco.engine.learner.moments import SizeMeter
from ddiloco.planning import aot, emulation
from ddiloco.planning.chips import Slice
from ddiloco.planning.hlo import Traffic
from ddiloco.protocol import rounds
from ddiloco.protocol.rules import make_rules, rules_without_run
from ddiloco.protocol.schedule import make_schedule
from ddiloco.report.formats import columns, gib, size


class HasParams(Protocol):
  """A program that describes its parameters without allocating them."""

  def abstract_params(self) -> object:
    """A tree of `jax.ShapeDtypeStruct`s with shardings."""


@runtime_checkable
class _HasState(Protocol):
  def abstract_state(self) -> object: ...


class Shapes(NamedTuple):
  """A program's arrays, as trees of sharded `jax.ShapeDtypeStruct`s."""

  params: object
  state: object  # only the parameters, if the program describes no more


@dataclasses.dataclass(frozen=True)
class Resident:
  """The bytes on one chip, by their purpose."""

  state: int  # parameters and optimizer state
  anchors: int
  residuals: int
  open_rounds: int  # updates and new versions, or what an outage holds
  copy: int  # for a checkpoint, a snapshot, a peer or a probe
  evaluated: int = 0  # the merged model, while the island evaluates it
  corrections: int = 0  # of `sync.correction`, with its state

  @property
  def total(self) -> int:
    """All of them together."""
    return sum(dataclasses.astuple(self))

  def __str__(self) -> str:
    evaluated = f", a copy for evaluating {gib(self.evaluated)}"
    corrections = f", corrections {gib(self.corrections)}"
    return (
      f"training state {gib(self.state)}, anchors {gib(self.anchors)}, "
      f"residuals {gib(self.residuals)}, open rounds {gib(self.open_rounds)}, "
      f"a copy for saving or probing {gib(self.copy)}"
      f"{evaluated * bool(self.evaluated)}"
      f"{corrections * bool(self.corrections)}"
    )


def read_shapes(program: HasParams) -> Shapes:
  """The arrays that a program describes."""
  params = program.abstract_params()
  if isinstance(program, _HasState):
    return Shapes(params, program.abstract_state())
  return Shapes(params, params)


def load_shapes(config: Config, learner: int) -> Shapes | None:
  """A learner's arrays; None if its program cannot be built without devices.

  Raises `ConfigError` if the learner's mesh does not divide the model.
  """
  if not loading.takes(config, "abstract"):
    return None
  return read_shapes(loading.load_program(config, learner, "", abstract=True))


def count_resident(config: Config, shapes: Shapes, hosts: int) -> Resident:
  """The resident arrays of an island with that many hosts."""
  layout = loading.lay_out(config, shapes.params)
  inventory = Inventory(config, layout, shapes.params, hosts > 1)
  kept = {name: device_bytes(x) for name, x in inventory.resident().items()}
  whole = sum(map(layout.fragment_bytes, range(layout.num_fragments)))
  in_flight = []
  for p in range(layout.num_fragments):
    sizes = {k: device_bytes(x) for k, x in inventory.in_flight(p).items()}
    if hosts == 1:  # An update is replicated only if several hosts read it.
      sizes["update"] = sizes["update"] * kept["anchors"] // whole
    in_flight.append(sizes)
  state, copy = device_bytes(shapes.state), 0
  has_peers = config.recovery.donors_max > 0 and config.learners.count > 1
  saves = config.live.checkpoint_every_steps or has_peers
  if config.snapshot.every_rounds:  # It keeps arrays that commits replace.
    copy = state + sum(kept.values())
  elif saves or config.sync.outlier_factor:
    copy = state
  open_rounds = _count_open_rounds(
    config, in_flight, _count_round_steps(config, layout)
  )
  evaluated = device_bytes(shapes.params) * (config.eval.where == "islands")
  return Resident(
    state=state, **kept, open_rounds=open_rounds, copy=copy, evaluated=evaluated
  )


def _count_round_steps(config: Config, layout: Layout) -> int:
  """The most global steps that one round may span."""
  up = loading.answer_bytes(layout, loading.make_codec(config))
  rules = make_rules(config, run_id="", layout="", answer_bytes=up)
  return max(
    rounds.list_possible_rounds(t, rules)[-1] - t + 1
    for t in rules.schedule.ahead(0)
  )


def _count_open_rounds(
  config: Config, in_flight: list[dict[str, int]], round_steps: int
) -> int:
  """The bytes of a healthy run or, if more, of one whose commits stop."""
  sync, tau = config.sync, max(config.sync.overlap_steps, 1)
  sizes = [sum(x.values()) for x in in_flight]
  healthy = _count_due(config, sizes, tau - 1 + round_steps)
  if not rules_without_run(config).paced:
    return healthy  # The learner waits, and encodes nothing new.
  # It sends the next round, tau more, and two round trips of up to tau each.
  kept = [x["next residual"] for x in in_flight]
  open_steps = round_steps + 3 * tau
  held = _count_due(config, kept, open_steps)
  updates = [x["update"] for x in in_flight]
  payloads = tau * _count_due(config, updates, round_steps)
  if sync.num_fragments < sync.interval_steps:  # Fewer rounds than steps.
    payloads = min(payloads, _count_due(config, updates, open_steps))
  return max(healthy, held + payloads)


def _count_due(config: Config, fragment_bytes: list[int], window: int) -> int:
  """The most bytes of the fragments that are due within `window` steps."""
  schedule = make_schedule(config.sync)
  steps = range(schedule.interval, 2 * schedule.interval)
  due = [sum(fragment_bytes[p] for p in schedule.fragments(t)) for t in steps]
  window = min(window, len(due))
  twice = due * 2
  return max(sum(twice[t : t + window]) for t in range(len(due)))


SHRINK = (
  "a smaller model, an optimizer with less state, or chips with more memory"
)
# For the tensor axis, which takes the chips that the fsdp axis cannot use.
_TENSOR_FACTORS = 1, 2, 4, 8
_RESIDENT_SHARE = 0.8  # of a chip, if possible; the step needs the rest


class Trial(NamedTuple):
  """The resident arrays of a config on another slice or mesh."""

  hardware: Slice
  mesh: tuple[int, ...] | None  # None if it is the config's own
  arrays: Resident

  def __str__(self) -> str:
    flag = f" with --config.learners.mesh='{self.mesh}'" if self.mesh else ""
    return f"{self.hardware}{flag}"


def list_savings(
  config: Config, hardware: Slice, arrays: Resident
) -> Iterator[Trial]:
  """Yields trials that need ever less memory, beginning on the same slice."""
  _, _, tensor, *expert = island_mesh(_place(config, hardware), 0)
  for larger in _list_doublings(hardware):
    meshes = [(1, -1, tensor * n, *expert) for n in _TENSOR_FACTORS]
    trials = (_count(config, larger, mesh) for mesh in meshes)
    trial = next(filter(None, trials), None)
    if trial is None:  # The model cannot be divided any further.
      return
    if trial.arrays.total < arrays.total:
      arrays = trial.arrays
      yield trial


def _place(config: Config, hardware: Slice) -> Config:
  sizes = {"devices": (hardware.devices,), "processes": (hardware.hosts,)}
  return config.with_keys("learners", **sizes)


def _list_doublings(hardware: Slice) -> Iterator[Slice]:
  """This slice, and those with twice the chips of the one before."""
  generation, chips = hardware.generation, hardware.chips
  slices = [Slice(generation, shape) for shape in generation.topologies]
  yield hardware
  while doubled := [x for x in slices if x.chips == 2 * chips]:
    yield min(doubled, key=lambda x: max(x.shape))
    chips *= 2


def _count(
  config: Config, hardware: Slice, mesh: tuple[int, ...]
) -> Trial | None:
  """Returns None if the mesh does not suit the slice or the model."""
  placed = _place(config, hardware).with_keys("learners", mesh=mesh)
  try:
    sizes = island_mesh(placed, 0)
    shapes = load_shapes(placed, 0)
  except ConfigError:
    return None
  if shapes is None:
    return None
  arrays = count_resident(placed, shapes, hardware.hosts)
  pairs = zip(config.learners.mesh, sizes, strict=True)
  is_own = all(own in (-1, size) for own, size in pairs)
  return Trial(hardware, None if is_own else mesh, arrays)


def find_remedy(config: Config, hardware: Slice, arrays: Resident) -> str:
  """Names a slice and a mesh that have room, or else other ways."""
  usable, best = hardware.generation.usable_bytes, Trial(hardware, None, arrays)
  for trial in list_savings(config, hardware, arrays):
    best = trial
    if best.arrays.total <= _RESIDENT_SHARE * usable:
      break
  size = gib(best.arrays.total)
  if best.arrays.total <= usable:
    return f"{best}, where resident arrays take {size}"
  return (
    f"{SHRINK} (resident arrays take at least {size} on every mesh and slice "
    "that was tried)"
  )


def explain_misfit(config: Config, hardware: Slice, arrays: Resident) -> str:
  """Why a chip cannot hold these arrays, and what to do; empty if it can."""
  usable = hardware.generation.usable_bytes
  if arrays.total <= usable:
    return ""
  return (
    f"{hardware} cannot hold the model: resident arrays alone take "
    f"{gib(arrays.total)} of a chip's {gib(usable)} ({arrays}). Use "
    f"{find_remedy(config, hardware, arrays)}."
  )


_LOGGER = logging.getLogger("ddiloco")
_PROGRESS_EVERY = 5  # programs
# The other programs of a round apply a commit.
SENDING = ("take", "encode", "measure gradients", "eager step")
_PURPOSES = {
  "keep steps": "outage",
  "copy anchors": "probe",
  "copy state": "checkpoint, probe, snapshot",
  "check state": "checkpoint",
  "checksum state": "checkpoint",
  "read block": "snapshot, peer",
  "write block": "loading",
}


@runtime_checkable
class _Initialises(Protocol):
  def lower_init(self) -> Mapping[str, jax.stages.Lowered]: ...


@runtime_checkable
class _Evaluates(Protocol):
  def lower_evaluation(self) -> Mapping[str, jax.stages.Lowered]: ...


class Compiled(NamedTuple):
  """What one program needs of a chip, with the resident arrays."""

  purpose: str
  name: str
  memory: aot.Memory
  moved: Traffic | None  # None: the compiler found no room for it


@dataclasses.dataclass(frozen=True)
class Summary:
  """The largest figures, for one chip, among the programs of one name."""

  purpose: str
  name: str
  variants: int  # for fragments of different shapes
  temporary_bytes: int
  peak_bytes: int | None  # with the resident arrays; None: unknown
  sent_bytes: int | None  # to other chips, by collectives; None: unknown


def list_engine_programs(
  config: Config, shapes: Shapes, hosts: int
) -> Iterator[tuple[Program, tuple[int, ...]]]:
  """Each distinct program, and the fragments whose rounds run it."""
  layout = loading.lay_out(config, shapes.params)
  inventory = Inventory(config, layout, shapes.params, hosts > 1)
  distinct: dict[Hashable, tuple[Program, list[int]]] = {}
  probing: dict[Hashable, Program] = {}
  measuring: Mapping[int, Program] = {}
  if size_bytes.are_sent(config):
    measuring = SizeMeter(layout).list_programs(shapes.state)
  for p in range(layout.num_fragments):
    own = [measuring[p]] if p in measuring else []
    for program in (*inventory.fragment_programs(p), *own):
      distinct.setdefault(program.key, (program, []))[1].append(p)
    probing |= {x.key: x for x in inventory.list_probing_programs(p)}
  for program, fragments in distinct.values():
    yield program, tuple(fragments)
  yield from ((program, ()) for program in probing.values())
  rules = rules_without_run(config)
  if rules.paced and not rules.keeps_progress:
    largest = max(range(layout.num_fragments), key=layout.fragment_bytes)
    yield from ((x, ()) for x in inventory.list_keeping_programs(largest))
  for program in inventory.state_programs(shapes.state):
    yield program, ()
  arrays = jax.tree.leaves(shapes.state)
  yield Program("checksum state", sum_arrays, (arrays,)), ()


def compile_all(
  config: Config, model: HasParams, tpu: Slice, resident_bytes: int
) -> Iterator[Compiled]:
  """Compiles the model's and the engine's programs, one after the other."""
  of_model = {}
  if isinstance(model, _Initialises):
    of_model["initialisation"] = model.lower_init()
  if isinstance(model, _Evaluates):
    of_model["evaluation"] = model.lower_evaluation()
  for purpose, by_name in of_model.items():
    for name, lowered in by_name.items():
      _LOGGER.info("compiling %s (%s)", name, purpose)
      yield Compiled(purpose, name, *_compile(lowered, tpu, resident_bytes))
  shapes = read_shapes(model)
  of_engine = list(list_engine_programs(config, shapes, tpu.hosts))
  for i, (program, fragments) in enumerate(of_engine):
    if i % _PROGRESS_EVERY == 0:
      _LOGGER.info("compiling program %d of %d", i + 1, len(of_engine))
    in_round = "update" if program.name in SENDING else "commit"
    purpose = in_round if fragments else _PURPOSES[program.name]
    memory, moved = _compile(program.lower(), tpu, resident_bytes)
    yield Compiled(purpose, program.name, memory, moved)


def _compile(
  lowered: jax.stages.Lowered, tpu: Slice, resident_bytes: int
) -> tuple[aot.Memory, Traffic | None]:
  """Compiles a program whose arguments and results are resident arrays."""
  memory, moved = aot.compile_lowered(lowered, tpu)
  if moved is None or memory.needed is None:
    return memory, moved
  # libtpu reserves more for temporaries than is ever live at once.
  live = max(memory.needed - memory.arguments, 0)
  temporaries = min(memory.temporaries, live)
  needed = max(resident_bytes + temporaries + memory.code, memory.needed)
  memory = dataclasses.replace(
    memory, fits=needed <= memory.usable, needed=needed, temporaries=temporaries
  )
  return memory, moved


def summarise(compiled: Sequence[Compiled]) -> tuple[Summary, ...]:
  """One entry for each name, grouped by purpose."""
  groups = collections.defaultdict(list)
  purposes = [x.purpose for x in compiled]
  for each in sorted(compiled, key=lambda x: purposes.index(x.purpose)):
    groups[each.purpose, each.name].append(each)
  return tuple(
    Summary(
      purpose,
      name,
      variants=len(group),
      temporary_bytes=max(x.memory.temporaries for x in group),
      peak_bytes=_find_largest([x.memory.needed for x in group]),
      sent_bytes=_find_largest(
        [x.moved.sent_bytes if x.moved else None for x in group]
      ),
    )
    for (purpose, name), group in groups.items()
  )


def _find_largest(values: Sequence[int | None]) -> int | None:
  """The largest value; None if any is unknown."""
  return None if None in values else max(x or 0 for x in values)


def tabulate(summaries: Sequence[Summary]) -> list[str]:
  """The lines of a table for a terminal."""
  rows = [
    (
      x.purpose,
      x.name,
      x.variants,
      "?" if x.sent_bytes is None else size(x.temporary_bytes),
      "?" if x.peak_bytes is None else gib(x.peak_bytes),
      "?" if x.sent_bytes is None else size(x.sent_bytes),
    )
    for x in summaries
  ]
  head = ("for", "program", "variants", "temporaries", "peak", "collectives")
  return columns(head, rows, words=[0, 1])


_PROCESS_BYTES = 128 << 20  # of a live learner with the smallest model
_ACTIVATION_BYTES = 2  # in bf16


def count_emulation_bytes(
  config: Config, cache_dir: str, *, is_simulated: bool
) -> int:
  """The bytes of all learners' states and anchors, and of one step.

  Raises `ConfigError` if a real slice's mesh does not divide the model.
  """
  learners = range(config.learners.count)
  total = 0 if is_simulated else _PROCESS_BYTES * len(learners)
  if not loading.takes(config, "abstract"):
    return total + len(learners) * _count_traced(config, cache_dir)
  real = emulation.undo(config)
  meshes = [(island_mesh(real, i), island_mesh(config, i)) for i in learners]
  for pair in dict.fromkeys(meshes):
    learner, (real_mesh, mesh) = meshes.index(pair), pair
    if real_mesh != mesh:
      load_shapes(real, learner)
    shapes = load_shapes(config, learner)
    # Host devices do not share the arrays that they replicate.
    total += meshes.count(pair) * math.prod(mesh) * device_bytes(shapes)
  return total + max(_count_activations(config, i) for i in learners)


def _count_traced(config: Config, cache_dir: str) -> int:
  """One copy of a program's state and parameters; 0 if it cannot be traced."""
  program = loading.load_program(config, None, cache_dir)
  try:
    state = jax.eval_shape(program.init)
    params = jax.eval_shape(program.params, state)
  except Exception:  # A real failure is raised again when `init` is run.
    return 0
  return sum(
    x.size * x.dtype.itemsize for x in jax.tree.leaves((state, params))
  )


def _count_activations(config: Config, learner: int) -> int:
  """The input of each layer, which even full rematerialisation keeps."""
  if config.program != Config().program:
    return 0
  learners, model = config.learners, config.model
  sequences = learner_value(learners.batch_size, learner)
  sequences //= count_microbatches(config, learner)
  values = sequences * config.data.sequence_length * model.layers * model.width
  return values * _ACTIVATION_BYTES
