"""Compiles every program that a learner runs on its chips besides its step."""

import collections
import dataclasses
import logging
from collections.abc import Hashable, Iterator, Mapping, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

import jax

from ddiloco.algo._kernels import cpu
from ddiloco.config import Config
from ddiloco.engine import loading
from ddiloco.engine._learner.inventory import Inventory
from ddiloco.engine._streaming.device_sums import sum_arrays
from ddiloco.engine._streaming.programs import Program
from ddiloco.planning import aot
from ddiloco.planning._island import resident
from ddiloco.planning.chips import Slice
from ddiloco.planning.hlo import Traffic
from ddiloco.protocol.rules import rules_without_run
from ddiloco.report.formats import columns, gib, size

_LOGGER = logging.getLogger("ddiloco")
_PROGRESS_EVERY = 5  # programs
SENDING = ("take", "encode", "eager step")  # Others of a round apply a commit.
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
  fragments: tuple[int, ...] = ()  # whose rounds run it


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
  config: Config, shapes: resident.Shapes, hosts: int
) -> Iterator[tuple[Program, tuple[int, ...]]]:
  """Each distinct program, and the fragments whose rounds run it."""
  layout = loading.lay_out(config, shapes.params)
  inventory = Inventory(config, layout, shapes.params, hosts > 1)
  distinct: dict[Hashable, tuple[Program, list[int]]] = {}
  probing: dict[Hashable, Program] = {}
  for p in range(layout.num_fragments):
    for program in inventory.fragment_programs(p):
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
  config: Config, model: resident.HasParams, tpu: Slice, resident_bytes: int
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
  shapes = resident.read_shapes(model)
  of_engine = list(list_engine_programs(config, shapes, tpu.hosts))
  round_options = _choose_round_options()
  for i, (program, fragments) in enumerate(of_engine):
    if i % _PROGRESS_EVERY == 0:
      _LOGGER.info("compiling program %d of %d", i + 1, len(of_engine))
    in_round = "update" if program.name in SENDING else "commit"
    purpose = in_round if fragments else _PURPOSES[program.name]
    options = round_options if fragments else None
    memory, moved = _compile(program.lower(), tpu, resident_bytes, options)
    yield Compiled(purpose, program.name, memory, moved, fragments)


def _choose_round_options() -> dict[str, bool]:
  """Returns options that speed up the CPU compiler on a round's programs.

  It splits each all-to-all into one piece per chip, and generates a kernel for
  every piece. Its older code generator does that in a third of the time.
  """
  return {} if aot.available() else cpu.find_quick_options()


def _compile(
  lowered: jax.stages.Lowered,
  tpu: Slice,
  resident_bytes: int,
  cpu_options: Mapping[str, bool] | None = None,
) -> tuple[aot.Memory, Traffic | None]:
  """Compiles a program whose arguments and results are resident arrays."""
  memory, moved = aot.compile_lowered(
    lowered, tpu, quickly=True, cpu_options=cpu_options
  )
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
