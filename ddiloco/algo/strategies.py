"""How tensors become fragments (paper Sec. 3.3, Figs. 9-10, Table 7).

A tensor belongs to the layer whose number the layer pattern finds in its path.
Where the pattern matches without a number, the tensor holds all layers, stacked
on one axis (by default the first, as `jax.lax.scan` wants them); its layers
then count as tensors of their own, and a scanned model gets the fragments of
the unrolled one.

Quality does not differ between the strategies beyond noise (Table 7); the
largest transfer does.
"""

import dataclasses
import functools
import heapq
import itertools
import math
import re
from collections.abc import Callable, Sequence
from typing import NamedTuple


class Unit(NamedTuple):
  """What is assigned as one: a tensor, or one layer of a stack of layers."""

  path: str
  layer: int | None  # None: part of no layer
  size: int  # elements


@dataclasses.dataclass(frozen=True, slots=True)
class Cuts:
  """A tensor cut along one axis; piece i ends at `stops[i]`."""

  axis: int
  stops: tuple[int, ...]
  fragments: tuple[int, ...]  # of each piece


Assignment = list[int]  # The fragment of each unit.


def assign(
  strategy: str,
  paths: Sequence[str],
  shapes: Sequence[tuple[int, ...]],
  num_fragments: int,
  layer_pattern: str,
  layer_axis: int = 0,
) -> list[int | Cuts]:
  """The fragment, or the cuts, of each tensor."""
  if strategy != CUT:
    units = split_layers(paths, shapes, layer_pattern, layer_axis)
    # The default has to fit small models too: it cuts what is too few.
    if strategy != "balanced_tensor" or num_fragments <= sum(map(len, units)):
      return [
        dataclasses.replace(entry, axis=layer_axis % len(shape))
        if isinstance(entry, Cuts)
        else entry
        for entry, shape in zip(
          whole(strategy, units, num_fragments), shapes, strict=True
        )
      ]
  return cut_evenly(paths, shapes, num_fragments)


def split_layers(
  paths: Sequence[str],
  shapes: Sequence[tuple[int, ...]],
  layer_pattern: str,
  layer_axis: int = 0,
) -> list[list[Unit]]:
  """The units of every tensor: one, or one for each layer of a stack."""
  pattern = re.compile(layer_pattern)
  units = []
  for path, shape in zip(paths, shapes, strict=True):
    size, match = math.prod(shape), pattern.search(path)
    if match is None:
      units.append([Unit(path, None, size)])
    elif match[1]:
      if not match[1].isdecimal():
        raise ValueError(
          f"layer pattern {layer_pattern!r} finds the layer {match[1]!r} in "
          f"{path!r}: its group must match the layer's number, as in "
          r"'blocks/(\d+)'"
        )
      units.append([Unit(path, int(match[1]), size)])
    else:
      if not shape:
        raise ValueError(
          f"layer pattern {layer_pattern!r} says that {path!r} holds all "
          "layers on its first axis, but it is a scalar: narrow the pattern"
        )
      if not -len(shape) <= layer_axis < len(shape):
        raise ValueError(
          f"layer pattern {layer_pattern!r} says that {path!r} holds all "
          f"layers on axis {layer_axis}, but its shape is {shape}: correct "
          "sync.layer_axis, or narrow the pattern"
        )
      layers, layer_size = shape[layer_axis], size // shape[layer_axis]
      units.append([Unit(path, n, layer_size) for n in range(layers)])
  return units


def whole(
  strategy: str, units: Sequence[Sequence[Unit]], num_fragments: int
) -> list[int | Cuts]:
  """The fragment of each tensor, or of each layer of a stack."""
  flat = list(itertools.chain.from_iterable(units))
  fragments = iter(_WHOLE[strategy](flat, num_fragments))
  entries: list[int | Cuts] = []
  for tensor_units in units:
    of_layers = tuple(itertools.islice(fragments, len(tensor_units)))
    layers = Cuts(0, tuple(range(1, len(of_layers) + 1)), of_layers)
    entries.append(layers if len(of_layers) > 1 else of_layers[0])
  return entries


# --- Whole units ------------------------------------------------------------


def balanced(units: Sequence[Unit], num_fragments: int) -> Assignment:
  """Graham's longest-processing-time rule: the largest unit goes first.

  Every unit goes to the currently smallest fragment, so the largest fragment
  is at most 4/3 - 1/(3P) times as large as it has to be.
  """
  _enough(len(units), num_fragments, "tensors", 0)
  smallest = [(0, p) for p in range(num_fragments)]
  assignment = [0] * len(units)
  order = sorted(
    range(len(units)), key=lambda n: (-units[n].size, units[n].path)
  )
  for n in order:
    size, p = smallest[0]
    assignment[n] = p
    heapq.heapreplace(smallest, (size + units[n].size, p))
  return assignment


def in_order(
  units: Sequence[Unit],
  num_fragments: int,
  *,
  layers: bool = True,
  sequential: bool = False,
) -> Assignment:
  """The paper's "Layer": tensors outside layers first, then whole layers.

  They are strided (layer n in fragment 1 + n mod (P - 1)), or neighbouring
  layers stay together. Without `layers`, their tensors are dealt one by one.
  """
  place = {
    (unit.layer, 0 if layers else n): 0
    for n, unit in enumerate(units)
    if unit.layer is not None
  }
  if not place:
    example = units[len(units) // 2].path
    raise ValueError(
      f"the layer pattern finds no layer in any path, such as {example!r}: "
      "set sync.layer_pattern to a regular expression whose group is the "
      r"layer's number, as in 'blocks/(\d+)', or empty where tensors hold "
      "all layers, as in 'blocks/()'"
    )
  if num_fragments == 1:
    return [0] * len(units)
  outside = int(any(unit.layer is None for unit in units))
  what = "layers" if layers else "tensors"
  _enough(len(place), num_fragments, what, outside)
  for_layers = num_fragments - outside
  for rank, item in enumerate(sorted(place)):
    step = rank * for_layers // len(place) if sequential else rank % for_layers
    place[item] = outside + step
  return [
    place.get((unit.layer, 0 if layers else n), 0)
    for n, unit in enumerate(units)
  ]


def _enough(count: int, num_fragments: int, what: str, outside: int) -> None:
  most = count + outside
  if not 1 <= num_fragments <= most:
    first = (
      ", after a first fragment for the tensors outside the layers"
      if outside
      else ""
    )
    raise ValueError(
      f"{num_fragments} fragments of {count} {what} are impossible: each "
      f"fragment needs at least one of them{first}, so use 1 to {most} "
      "fragments, or the strategy balanced_sub_tensor, which cuts tensors"
    )


# --- Parts of tensors -------------------------------------------------------


def cut_evenly(
  paths: Sequence[str], shapes: Sequence[tuple[int, ...]], num_fragments: int
) -> list[int | Cuts]:
  """McNaughton's wrap-around rule: one after another, cut where one is full.

  The largest tensor goes first. Tensors are cut along their output axis: the
  last one, or the longest if the last has fewer than P entries. A fragment is
  larger than the mean by at most the largest entry (all values with the same
  index on that axis). Returns the fragment, or the cuts, of each tensor.
  """
  axes = [_output_axis(shape, num_fragments) for shape in shapes]
  pairs = zip(shapes, axes, strict=True)
  counts = [shape[axis] if shape else 1 for shape, axis in pairs]
  total_entries = sum(counts)
  if not 1 <= num_fragments <= total_entries:
    raise ValueError(
      f"{num_fragments} fragments of {len(shapes)} tensors with "
      f"{total_entries} entries on their output axes are impossible: use 1 to "
      f"{total_entries} fragments"
    )
  sizes = [math.prod(shape) for shape in shapes]
  order = sorted(range(len(shapes)), key=lambda i: (-sizes[i], paths[i]))
  # Fragment p is the entries bounds[p] to bounds[p + 1].
  runs = [(counts[i], sizes[i] // counts[i]) for i in order]
  bounds = _bounds(runs, num_fragments)
  result: list[int | Cuts] = [0] * len(shapes)
  end = 0
  for i in order:
    start, end = end, end + counts[i]
    parts = [p for p in range(num_fragments) if bounds[p] < end]
    parts = [p for p in parts if bounds[p + 1] > start]
    stops = [min(bounds[p + 1], end) - start for p in parts]
    cuts = Cuts(axes[i], tuple(stops), tuple(parts))
    result[i] = cuts if len(parts) > 1 else parts[0]
  return result


def _bounds(runs: Sequence[tuple[int, int]], num_fragments: int) -> list[int]:
  """Cuts a row of entries, given as runs of (count, size), into P equal parts.

  Nearly equal. Returns where each starts, and the end of the last.
  """
  ends = list(itertools.accumulate(count * size for count, size in runs))
  entries, total = sum(count for count, _ in runs), ends[-1]
  bounds, run, before = [0], 0, 0  # entries in the runs before `run`
  for p in range(1, num_fragments):
    # All in units of 1/P, so that nothing is rounded but the entry.
    goal = p * total
    while ends[run] * num_fragments < goal:
      before, run = before + runs[run][0], run + 1
    count, size = runs[run]
    into = goal - (ends[run] - count * size) * num_fragments
    step = size * num_fragments
    nearest = before + (2 * into + step) // (2 * step)
    latest = entries - (num_fragments - p)
    bounds.append(min(max(nearest, bounds[-1] + 1), latest))
  return [*bounds, entries]


def _output_axis(shape: tuple[int, ...], num_fragments: int) -> int:
  if not shape:
    return 0
  last = len(shape) - 1
  if shape[last] >= num_fragments:
    return last
  return max(range(len(shape)), key=lambda axis: (shape[axis], axis))


_WHOLE: dict[str, Callable[[Sequence[Unit], int], Assignment]] = {
  "balanced_tensor": balanced,
  "tensor": functools.partial(in_order, layers=False),
  "layer_strided": in_order,
  "layer_sequential": functools.partial(in_order, sequential=True),
}
CUT = "balanced_sub_tensor"
STRATEGIES = (*_WHOLE, CUT)
