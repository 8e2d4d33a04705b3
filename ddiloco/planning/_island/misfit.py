"""Says what would help if a chip cannot hold its resident arrays.

Whether another mesh or a larger slice helps depends on the program's shardings.
So each is advised only after its arrays have been counted.
"""

from collections.abc import Iterator
from typing import NamedTuple

from ddiloco.config import Config, ConfigError, island_mesh
from ddiloco.planning._island import resident
from ddiloco.planning._island.resident import Resident
from ddiloco.planning.chips import Slice
from ddiloco.report.formats import gib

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
    shapes = resident.load_shapes(placed, 0)
  except ConfigError:
    return None
  if shapes is None:
    return None
  arrays = resident.count(placed, shapes, hardware.hosts)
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


def explain(config: Config, hardware: Slice, arrays: Resident) -> str:
  """Why a chip cannot hold these arrays, and what to do; empty if it can."""
  usable = hardware.generation.usable_bytes
  if arrays.total <= usable:
    return ""
  return (
    f"{hardware} cannot hold the model: resident arrays alone take "
    f"{gib(arrays.total)} of a chip's {gib(usable)} ({arrays}). Use "
    f"{find_remedy(config, hardware, arrays)}."
  )
