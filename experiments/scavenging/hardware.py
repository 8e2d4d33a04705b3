"""Describes TPU slices as emulated islands, for config files.

An island's step time is taken to be proportional to its samples divided by the
peak speed of its chips. Put measured speeds into `learners.slowdown` instead
where you have them.
"""

from collections.abc import Sequence

from ddiloco.planning.chips import GENERATIONS


def islands(
  slices: Sequence[tuple[str, int, int]], *, chips_per_device: int = 8
) -> dict[str, object]:
  """Keys of `learners` for islands of (generation, chips, samples per step).

  An emulated device stands for `chips_per_device` chips. Raises `ValueError`
  for a generation it does not know, or chips that fill no whole device.
  """
  seconds = []
  for generation, chips, samples in slices:
    if generation not in GENERATIONS:
      raise ValueError(
        f"generation {generation!r}: known are {', '.join(GENERATIONS)}"
      )
    if chips % chips_per_device:
      raise ValueError(
        f"{chips} chips are no multiple of {chips_per_device}, which is what "
        "an emulated device stands for"
      )
    seconds.append(samples / (chips * GENERATIONS[generation].flops))
  return {
    "count": len(slices),
    "devices": tuple(chips // chips_per_device for _, chips, _ in slices),
    "batch_size": tuple(samples for _, _, samples in slices),
    "slowdown": tuple(round(s / min(seconds), 3) for s in seconds),
  }
