"""What a fragmentation costs, before a run (paper Sec. 3.3, Figs. 9-10).

Sizes are those of one learner's messages without their headers: f32 as the
syncer keeps a fragment, up as its outer gradient travels, down as a learner
fetches it. A step is a global step, of which H make a cycle; an idle one has
no fragment to send, and links sized for the largest step stand still on it.
"""

import dataclasses
import math
from collections.abc import Mapping, Sequence

from ddiloco.algo.fragments import Layout
from ddiloco.protocol.schedule import Schedule
from ddiloco.report.formats import columns, count, size

_NAMES_MAX = 3
_WAYS = ("f32", "up", "down")


@dataclasses.dataclass(frozen=True)
class Piece:
  """A tensor, or a part of one along an axis."""

  tensor: str
  shape: tuple[int, ...]
  bytes: int
  axis: int | None = None  # None: it is whole
  start: int = 0
  stop: int = 0

  def __str__(self) -> str:
    if self.axis is None:
      return self.tensor
    return f"{self.tensor}[{':, ' * self.axis}{self.start}:{self.stop}]"


@dataclasses.dataclass(frozen=True)
class Fragment:
  """What is exchanged at once."""

  fragment: int
  offset: int  # of its steps in a cycle
  bytes: dict[str, int]  # by way
  pieces: list[Piece]


@dataclasses.dataclass(frozen=True)
class Fragmentation:
  """A model's fragments, and what a step of theirs takes."""

  strategy: str
  num_fragments: int
  interval_steps: int
  parameters: int
  tensors: int
  frozen: list[str]
  peak_over_mean: float  # of fragments' sizes
  idle_steps: int
  bytes_per_step: dict[str, dict[str, float]]  # mean and peak, by way
  fragments: list[Fragment]


def describe(
  layout: Layout, schedule: Schedule, *, up: Sequence[int], down: Sequence[int]
) -> Fragmentation:
  """All numbers of a layout; `up` and `down` are bytes of each fragment."""
  fragments = []
  for p in range(layout.num_fragments):
    pieces = [
      Piece(
        layout.tensors[piece.tensor].path,
        shape,
        4 * math.prod(shape),
        *piece[1:],  # where it is, if it is not whole
      )
      for piece, shape in zip(layout.pieces(p), layout.shapes(p), strict=True)
    ]
    ways = {"f32": layout.fragment_bytes(p), "up": up[p], "down": down[p]}
    fragments.append(Fragment(p, schedule.offset(p), ways, pieces))
  f32 = [fragment.bytes["f32"] for fragment in fragments]
  cycle = range(schedule.interval, 2 * schedule.interval)
  steps = [schedule.fragments(t) for t in cycle]
  per_step = {}
  for way in _WAYS:
    sums = [sum(fragments[p].bytes[way] for p in due) for due in steps]
    per_step[way] = {"mean": sum(sums) / len(sums), "peak": max(sums)}
  assigned = zip(layout.tensors, layout.assignment, strict=True)
  return Fragmentation(
    strategy=layout.strategy,
    num_fragments=layout.num_fragments,
    interval_steps=schedule.interval,
    parameters=sum(f32) // 4,
    tensors=len(layout.tensors),
    frozen=[spec.path for spec, entry in assigned if entry is None],
    peak_over_mean=max(f32) / (sum(f32) / len(f32)),
    idle_steps=sum(not due for due in steps),
    bytes_per_step=per_step,
    fragments=fragments,
  )


def text(split: Fragmentation) -> str:
  """One layout for people: a line for each fragment, then the totals."""
  head = ("fragment", "t_p", "pieces", *_WAYS, "tensors")
  rows = [
    (
      item.fragment,
      item.offset,
      len(item.pieces),
      *(size(item.bytes[way]) for way in _WAYS),
      _names(item.pieces),
    )
    for item in split.fragments
  ]
  return "\n".join(
    [
      *columns(head, rows, words=[len(head) - 1]),
      "",
      f"{split.strategy}: {_about(split)}",
      f"largest fragment  {split.peak_over_mean:.3f} x the mean",
      f"idle steps        {split.idle_steps} of {split.interval_steps}",
      *(
        f"a step, {way:<4}      {size(per_step['mean'])} on average, "
        f"{size(per_step['peak'])} at most"
        for way, per_step in split.bytes_per_step.items()
      ),
    ]
  )


def comparison(
  possible: Sequence[Fragmentation], impossible: Mapping[str, str]
) -> str:
  """Strategies side by side; then those that are refused, each with why."""
  head = ("strategy", "pieces", "peak/mean", "idle", "up/step", "up/step peak")
  rows = [
    (
      split.strategy,
      sum(len(item.pieces) for item in split.fragments),
      f"{split.peak_over_mean:.3f}",
      f"{split.idle_steps} of {split.interval_steps}",
      size(split.bytes_per_step["up"]["mean"]),
      size(split.bytes_per_step["up"]["peak"]),
    )
    for split in possible
  ]
  return "\n".join(
    [
      *([_about(possible[0]), ""] if possible else []),
      *columns(head, rows, words=[0]),
      *(f"{name} is impossible: {why}" for name, why in impossible.items()),
    ]
  )


def _about(split: Fragmentation) -> str:
  frozen = len(split.frozen)
  return (
    f"P = {split.num_fragments}, H = {split.interval_steps}, "
    f"{count(split.parameters)} parameters in {split.tensors - frozen} tensors"
    + (f", {frozen} more frozen" if frozen else "")
  )


def _names(pieces: Sequence[Piece]) -> str:
  """The largest pieces by name; neighbours of one tensor as one."""
  joined = list(pieces[:1])
  for piece in pieces[1:]:
    last = joined[-1]
    if (last.tensor, last.stop) == (piece.tensor, piece.start):
      both = last.bytes + piece.bytes
      joined[-1] = dataclasses.replace(last, stop=piece.stop, bytes=both)
    else:
      joined.append(piece)
  joined.sort(key=lambda piece: -piece.bytes)
  names = ", ".join(map(str, joined[:_NAMES_MAX]))
  more = len(joined) - _NAMES_MAX
  return names + (f" and {more} more" if more > 0 else "")
