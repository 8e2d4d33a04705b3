"""What a compiled program moves: to and from memory, and between chips.

Reads the text of an optimised HLO module. XLA's own cost analysis takes the
body of a loop once; here it counts as often as the loop runs it. Syntax that
is not understood raises `ConfigError`, so that it never counts as zero bytes.
"""

import collections
import dataclasses
import math
import re
from collections.abc import Iterator, Mapping

from ddiloco.config import ConfigError

_ARRAY = re.compile(r"([a-z]+)(\d*)\w*\[([\d,]*)\](?:\{([^}]*)\})?")
_INSTRUCTION = re.compile(
  r"\s+(ROOT )?%(\S+) = (\(.*?\)|\S+) ([a-z][\w-]*)\((.*)"
)
# Other lines are tables of source locations, or continue a kernel's metadata.
_ASSIGNMENT = re.compile(r"\s+(ROOT )?%?[\w.-]+ = ")
_COMPUTATION = re.compile(r"(ENTRY )?%(\S+) \(.*\{$")
_CALLED = re.compile(
  r"(?:body|condition|calls|to_apply|_computations?)=(%[\w.-]+|\{[^}]*\})"
)
_NAME = re.compile(r"%([\w.-]+)")
_PARTITIONS = re.compile(r"num_partitions=(\d+)")
_CHANNEL = re.compile(r"channel_id=(\d+)")
_TRIPS = re.compile(r'"known_trip_count":\{"n":"(\d+)"')
_ELSEWHERE = re.compile(r"S\([1-9]\)")  # memory on the chip, not beside it
COLLECTIVES = (
  "all-reduce",
  "all-gather",
  "reduce-scatter",
  "all-to-all",
  "collective-permute",
)
_COMMUNICATES = re.compile(r"(ragged-)?all-|collective-|send$|recv$")
_MESH_GROUPS = re.compile(
  r"replica_groups=mesh\[([^\]]*)\](?:, device_ids=\([^{}]*\))? \{([^}]*)\}"
)
# An axis is 'a' or 'a.0', and 4 of its devices are 'a':(2)4.
_AXIS = re.compile(r"'?([\w.]+)'?(?::\(\d+\)(\d+))?")
_UNNUMBERED_BITS = {"pred": 8, "token": 0, "opaque": 0}
_SLICES = ("dynamic-slice", "slice", "gather")
# They compute nothing.
_FREE = frozenset(
  "parameter constant get-tuple-element tuple bitcast after-all partition-id"
  " replica-id while call conditional opt-barrier".split()
)


@dataclasses.dataclass(frozen=True, eq=False)
class Instruction:
  """One line of a computation."""

  root: bool
  shape: str
  op: str
  rest: str  # operands and attributes, as written
  operands: tuple["Instruction", ...]
  called: Mapping[str, "Computation"]  # by name, as written

  @property
  def kind(self) -> str:
    """Its operation, without the suffix of an asynchronous start."""
    return self.op.removesuffix("-start")


Computation = Mapping[str, Instruction]


@dataclasses.dataclass(frozen=True)
class Collective:
  """All collectives of one kind and group size of a step."""

  kind: str
  group: int  # chips that take part in each
  count: int  # a step
  sent_bytes: int  # a step, by every chip


@dataclasses.dataclass(frozen=True)
class Traffic:
  """The bytes that one chip moves in one step."""

  memory_bytes: int  # read and written
  sent_bytes: int  # to other chips
  collectives: tuple[Collective, ...]
  unknown_loops: int = 0  # of unknown length, whose bodies are counted once


def traffic(text: str) -> Traffic:
  """What the module's entry computation moves, loops and all.

  All branches of a conditional count.
  """
  partitions = _PARTITIONS.search(text.partition("\n")[0])
  everybody = int(partitions[1]) if partitions else 1
  memory, counts, sent = 0.0, collections.Counter(), collections.Counter()
  unknown_loops = 0
  for instruction, times, fusion in _executed(_parse(text), 1):
    unknown_loops += _trips(instruction) is None
    if instruction.kind in COLLECTIVES:
      kind, group, size = _collective(instruction, fusion, everybody)
      counts[kind, group] += times
      sent[kind, group] += times * size
    waits = instruction.op.endswith("-done")
    if not (fusion or waits or instruction.op in _FREE):
      memory += times * _moved(instruction)
  collectives = tuple(
    Collective(kind, group, counts[kind, group], round(sent[kind, group]))
    for kind, group in sorted(counts)
  )
  sent_bytes = sum(item.sent_bytes for item in collectives)
  return Traffic(round(memory), sent_bytes, collectives, unknown_loops)


def _unknown(what: str, text: str) -> ConfigError:
  return ConfigError(
    f"the compiled program has {what} that ddiloco cannot read, so its traffic "
    f"cannot be counted: {text.strip()[:200]!r}. Report this with your version "
    "of JAX; ddiloco plan --nocompile works without it."
  )


def _parse(text: str) -> Computation:
  """The entry computation; in the text, callees stand before callers."""
  computations: dict[str, dict[str, Instruction]] = {}
  current: dict[str, Instruction] = {}
  entry = current
  for line in text.splitlines():
    if match := _COMPUTATION.match(line):
      current = computations[match[2]] = {}
      entry = current if match[1] else entry
    elif match := _INSTRUCTION.match(line):
      root, name, shape, op, rest = match.groups()
      operands = _NAME.findall(rest.partition("), ")[0])
      called = _NAME.findall(" ".join(_CALLED.findall(rest)))
      if set(operands) - current.keys() or set(called) - computations.keys():
        raise _unknown("a reference", line)
      communicates = _COMMUNICATES.match(op) or "replica_groups=" in rest
      is_known = re.sub("-(start|update|done)$", "", op) in COLLECTIVES
      if communicates and not is_known and "is_host_transfer=true" not in rest:
        raise _unknown("a collective", f"{op}({rest}")
      current[name] = Instruction(
        bool(root),
        shape,
        op,
        rest,
        tuple(current[x] for x in operands),
        {x: computations[x] for x in called},
      )
    elif _ASSIGNMENT.match(line):
      raise _unknown("an instruction", line)
  if not entry:
    raise _unknown("an entry computation", text)
  return entry


def _executed(
  computation: Computation,
  times: int,
  fusion: str = "",
  channels: set[str] | None = None,
) -> Iterator[tuple[Instruction, int, str]]:
  """Every instruction that moves something, how often it runs, and its fusion.

  Of a fusion's instructions these are the collectives: what the others read
  and write stays on the chip. A collective that runs beside other work stands
  in three fusions, those of its start, of that work and of its end; it is given
  once, and its channel is among `channels` from then on.
  """
  channels = set() if channels is None else channels
  for instruction in computation.values():
    channel = _CHANNEL.findall(instruction.rest)
    if not fusion:
      yield instruction, times, ""
    elif instruction.kind in COLLECTIVES and channels.isdisjoint(channel):
      channels.update(channel)
      yield instruction, times, fusion
    if instruction.op in ("fusion", "async-start"):
      for name, called in instruction.called.items():
        yield from _executed(called, times, name, channels)
    elif instruction.op in ("while", "call", "conditional"):
      trips = _trips(instruction)
      for called in instruction.called.values():
        yield from _executed(called, times if trips is None else times * trips)


def _trips(instruction: Instruction) -> int | None:
  """How often an instruction runs what it calls; None if that is unknown."""
  if match := _TRIPS.search(instruction.rest):
    return int(match[1])
  if instruction.op == "while":  # it may count from 0 up to a constant
    condition, *_ = instruction.called.values()
    for operand in _root(condition).operands:
      if operand.op == "constant" and re.match(r"[su]\d+\[\]", operand.shape):
        return int(operand.rest.split(")")[0])
    return None
  return 1


def _root(computation: Computation) -> Instruction:
  return next(x for x in computation.values() if x.root)


# --- Between chips ----------------------------------------------------------


def _collective(
  instruction: Instruction, fusion: str, everybody: int
) -> tuple[str, int, float]:
  """A collective's kind, group size, and bytes each member sends (a ring)."""
  # A fused all-reduce of which each chip keeps a part.
  scatters = "all-reduce-scatter" in fusion
  kind = "reduce-scatter" if scatters else instruction.kind
  size = sum(_bytes(operand.shape) for operand in instruction.operands)
  if kind == "collective-permute":  # It has pairs instead of groups.
    return kind, 1, size
  group = _group(instruction.rest, everybody)
  share = {
    "all-reduce": 2 * (group - 1) / group,
    "all-gather": group - 1,
  }.get(kind, (group - 1) / group)
  return kind, group, size * share


def _group(rest: str, everybody: int) -> int:
  """Members of a replica group, in any of the ways that XLA writes them."""
  if "replica_groups={}" in rest:
    return everybody
  if match := re.search(r"replica_groups=\{\{([\d,]*)\}", rest):
    return match[1].count(",") + 1
  if match := re.search(r"replica_groups=\[\d+,(\d+)\]", rest):
    return int(match[1])
  if match := _MESH_GROUPS.search(rest):
    sizes = dict(re.findall(r"([\w.]+)'?=(\d+)", match[1]))
    axes = [_AXIS.fullmatch(x.strip()) for x in match[2].split(",") if x]
    if all(axis and axis[1] in sizes for axis in axes):
      return math.prod(int(axis[2] or sizes[axis[1]]) for axis in axes)
  raise _unknown("replica groups", rest[max(rest.find("replica_"), 0) :])


# --- To and from memory -----------------------------------------------------


def _bytes(shape: str, *, beside: bool = False) -> float:
  """The bytes of all arrays of a shape; `beside`: only of those in HBM."""
  total, arrays = 0.0, _ARRAY.findall(shape)
  if re.search(r"[\[<]", _ARRAY.sub("", shape)):
    raise _unknown("a shape", shape)
  for kind, bits, sides, layout in arrays:
    if not bits and kind not in _UNNUMBERED_BITS:
      raise _unknown("an element type", shape)
    if not (beside and _ELSEWHERE.search(layout)):
      count = math.prod(int(side) for side in sides.split(",") if side)
      total += count * int(bits or _UNNUMBERED_BITS[kind]) / 8
  return total


def _moved(instruction: Instruction) -> float:
  """Bytes read and written by one run of an instruction."""
  op, shape, operands = instruction.op, instruction.shape, instruction.operands
  if op == "dynamic-update-slice":
    return 2 * _bytes(operands[1].shape, beside=True)
  if op in _SLICES:
    return 2 * _bytes(shape, beside=True)
  if op in ("all-gather-start", "collective-permute-start"):
    return _bytes(shape, beside=True)  # (from, to, ...)
  if op == "copy-start":  # (to, from, what to wait for)
    to, source, *_ = _ARRAY.finditer(shape)
    return _bytes(to[0], beside=True) + _bytes(source[0], beside=True)
  read = [_bytes(operand.shape, beside=True) for operand in operands]
  if op != "fusion":
    return sum(read) + _bytes(shape, beside=True)
  fused, *_ = instruction.called.values()
  return _written(shape, fused) + sum(
    whole and min(whole, _used(fused, i, whole)) for i, whole in enumerate(read)
  )


def _used(fused: Computation, number: int, whole: float) -> float:
  """Bytes read of an operand: where only slices of it are used, those."""
  total = 0.0
  names = [
    parameter
    for parameter in fused.values()
    if parameter.op == "parameter" and parameter.rest.startswith(f"{number})")
  ]
  for name in names:  # which grows on the way
    for user in (user for user in fused.values() if name in user.operands):
      if user.op == "bitcast":
        names.append(user)
      elif user.op in _SLICES:
        total += _bytes(user.shape)
      elif user.op == "fusion":
        inner, *_ = user.called.values()
        places = [i for i, x in enumerate(user.operands) if x is name]
        total += sum(_used(inner, i, whole) for i in places)
      elif user.op != "dynamic-update-slice" or user.operands[0] is not name:
        return whole  # else it is written in place
  return total


def _written(shape: str, fused: Computation) -> float:
  """The bytes that a fusion writes; if it updates in place, the update's."""
  root = _root(fused)
  while root.op == "bitcast":
    root = root.operands[0]
  if root.op == "dynamic-update-slice":
    return _bytes(root.operands[1].shape)
  return _bytes(shape, beside=True)
