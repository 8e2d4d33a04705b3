"""Makes the learners of a config emulate slices with a CPU's devices.

Only the hardware is scaled down. The model, the batches and the method stay
those of a launch on the real slices. The scale is the same on every machine, so
that a seed gives the same bits everywhere.

All slices shrink by the same power of two, but each keeps at least one device.
`ddiloco.config.island_mesh` shrinks their meshes accordingly.

A slice's hosts, memory and links are not emulated. Simulated step times follow
`learners.batch_size`, also for a program with another batch.
"""

import itertools
from collections.abc import Sequence

from ddiloco.config import Config, island_mesh, learner_value, resolver
from ddiloco.config.sources import Source
from ddiloco.planning import speed
from ddiloco.planning.chips import Slice
from ddiloco.report.formats import columns

# Each host device has a thread, and all of an island's meet in each collective.
_DEVICES_MAX, _TOTAL_MAX = 8, 16
_ROWS_MAX = 12


def choose_devices(slices: Sequence[Slice]) -> list[int]:
  """The host devices of each island, which divide its slice's devices."""
  factor = 1
  while True:
    devices = [_shrink(x.devices, factor) for x in slices]
    fits = max(devices) <= _DEVICES_MAX and sum(devices) <= _TOTAL_MAX
    if fits or max(devices) == 1:
      return devices
    factor *= 2


def _shrink(devices: int, factor: int) -> int:
  most = max(devices // factor, 1)
  return next(x for x in range(most, 0, -1) if devices % x == 0)


def _list_speeds(config: Config, slices: Sequence[Slice]) -> list[float]:
  """The speed that a plan assumes of each slice, as a share of the highest."""
  speeds = [
    x.devices * x.generation.flops * speed.assume_mfu(config, x, i)
    for i, x in enumerate(slices)
  ]
  fastest = max(speeds)
  return [x / fastest for x in speeds]


def emulate(
  config: Config, slices: Sequence[Slice], *, is_simulated: bool
) -> Config:
  """The emulation of a config that has been resolved for these slices."""
  devices = choose_devices(slices)
  times = [1 / x for x in _list_speeds(config, slices)]
  if is_simulated:  # A live step grows with its batch by itself.
    batches = config.learners.batch_size
    times = [x * learner_value(batches, i) for i, x in enumerate(times)]
  shortest = min(times)
  keys = {
    "learners.emulates": tuple(map(str, slices)),
    "learners.devices": tuple(devices),
    "learners.processes": (1,),
    "learners.scaled_down": tuple(
      x.devices // count for x, count in zip(slices, devices, strict=True)
    ),
    "learners.slowdown": tuple(round(x / shortest, 3) for x in times),
  }
  return resolver.amend(config, keys, Source.COMMAND)


def undo(config: Config) -> Config:
  """The config with the devices of the slices that it emulates, if any."""
  learners = config.learners
  if not any(learners.emulates):
    return config
  devices = tuple(
    learner_value(learners.devices, i) * learner_value(learners.scaled_down, i)
    for i in range(learners.count)
  )
  return config.with_keys(
    "learners",
    devices=devices,
    emulates=("",),
    scaled_down=(1,),
    slowdown=(1.0,),
  )


def describe(config: Config, slices: Sequence[Slice]) -> str:
  """A table of the emulated islands. Equal neighbours share a row."""
  real, rows = undo(config), []
  speeds = _list_speeds(config, slices)
  islands = [
    (
      str(slice_),
      _compare([slice_.devices], [learner_value(config.learners.devices, i)]),
      _compare(island_mesh(real, i), island_mesh(config, i)),
      str(learner_value(config.learners.batch_size, i)),
      f"{speeds[i]:.3g}",
    )
    for i, slice_ in enumerate(slices)
  ]
  for row, group in itertools.groupby(range(len(slices)), islands.__getitem__):
    first, *others = group
    rows.append((f"{first} to {others[-1]}" if others else str(first), *row))
  title = "Emulating these slices on the CPU."
  if max(config.learners.scaled_down) > 1:
    title += (
      f" They are scaled down to at most {_DEVICES_MAX} devices each and "
      f"{max(_TOTAL_MAX, len(slices))} in all, with the same model and batches."
    )
  head = ("learner", "slice", "devices", "mesh", "batch", "relative speed")
  lines = [title, *columns(head, rows[:_ROWS_MAX], words=[0, 1])]
  return "\n".join(lines + ["..."] * (len(rows) > _ROWS_MAX))


def _compare(real: Sequence[int], emulated: Sequence[int]) -> str:
  before, after = ("x".join(map(str, sizes)) for sizes in (real, emulated))
  return before if before == after else f"{before} -> {after}"
