"""Gives a Slurm task all of its GPUs.

Under Slurm, JAX lets a process use only the GPU with the number SLURM_LOCALID,
unless JAX_LOCAL_DEVICE_IDS names others.
"""

from collections.abc import Mapping

_IDS = "JAX_LOCAL_DEVICE_IDS"


def local_devices(environment: Mapping[str, str], count: int) -> dict[str, str]:
  """The variables to add for a process that is to have `count` devices."""
  if "SLURM_LOCALID" not in environment or environment.get(_IDS):
    return {}
  first = int(environment["SLURM_LOCALID"]) * count
  visible = environment.get("CUDA_VISIBLE_DEVICES")
  if visible and len(visible.split(",")) == count:
    first = 0  # Slurm shows each task only its own GPUs.
  return {_IDS: ",".join(map(str, range(first, first + count)))}
