"""Compiles for TPU slices that are not there (ahead of time).

The `libtpu` wheel has the compiler; no TPU is needed, nor looked for.
"""

import dataclasses
import importlib.util
import os
import re
from collections.abc import Sequence

import jax
from jax.experimental import topologies

from ddiloco.config import ConfigError
from ddiloco.planning import hlo
from ddiloco.planning.chips import GIB, Slice

INSTALL = "pip install 'ddiloco[tpu]'"
# Without these libtpu asks the cloud what machine it is on, and lets only one
# process at a time load it.
_ENVIRONMENT = {
  "TPU_SKIP_MDS_QUERY": "1",
  "TPU_ACCELERATOR_TYPE": "v5p-8",
  "TPU_WORKER_HOSTNAMES": "localhost",
  "TPU_WORKER_ID": "0",
  "ALLOW_MULTIPLE_LIBTPU_LOAD": "1",
}
_TOO_MUCH = "RESOURCE_EXHAUSTED"
_SIZES = re.compile(r"\b(\d[\d.]*)([KMGT])")  # as 81.08G
_UNITS = {"K": 1 << 10, "M": 1 << 20, "G": GIB, "T": GIB << 10}
# A third of the time, and memory within 2% (BUILD_NOTES.md).
_LESS_EFFORT = {"exec_time_optimization_effort": -1.0}


@dataclasses.dataclass(frozen=True)
class Memory:
  """What a program needs of a chip, in bytes."""

  fits: bool
  usable: int  # by a program
  kept: int  # by anchors and residuals, which the compiler knows nothing of
  needed: int | None  # with them, at the peak; None: the compiler does not say
  what: str = "the step"  # that needs it
  arguments: int = 0
  temporaries: int = 0
  code: int = 0


def available() -> bool:
  """Whether the compiler is installed."""
  return importlib.util.find_spec("libtpu") is not None


def devices(tpu: Slice) -> Sequence[jax.Device]:
  """The chips of a slice, to compile for; `ConfigError` without a compiler."""
  if not tpu.generation.is_tpu:
    raise ConfigError(
      f"{tpu} is not a TPU slice, and only TPU slices can be compiled for. "
      "Name one, such as v5p:4x4x4."
    )
  if not available():
    raise ConfigError(
      "compiling for a TPU slice needs libtpu, which is not installed. Run "
      f"{INSTALL} (0.7 GB); no TPU is needed."
    )
  for name, value in _ENVIRONMENT.items():
    os.environ.setdefault(name, value)
  options = {"chips_per_host_bounds": (1, 1, 1)} if tpu.chips == 1 else {}
  try:
    return topologies.get_topology_desc(
      platform="tpu", topology_name=str(tpu), **options
    ).devices
  except (RuntimeError, ValueError) as error:  # XLA's errors are the former
    raise ConfigError(
      f"libtpu cannot describe {tpu}: {str(error).splitlines()[0]}. Its "
      f"version must match jax {jax.__version__}: run {INSTALL}."
    ) from error


def compile_lowered(
  lowered: jax.stages.Lowered,
  tpu: Slice,
  *,
  kept: int = 0,
  quickly: bool = False,
) -> tuple[Memory, hlo.Traffic | None]:
  """Whether a program fits on a slice's chips, and if so what it moves.

  `kept` bytes of each chip are taken already. A program that is compiled
  `quickly`, to see whether it fits, runs more slowly.
  """
  usable = tpu.generation.usable_bytes
  try:
    program = lowered.compile(_LESS_EFFORT if quickly else None)
  except jax.errors.JaxRuntimeError as error:
    if _TOO_MUCH not in str(error) or "hbm" not in str(error).lower():
      raise
    needed, room = _sizes(str(error))
    return Memory(False, room or usable, kept, needed and needed + kept), None
  memory = program.memory_analysis()
  needed = memory.peak_memory_in_bytes + kept
  return Memory(
    needed <= usable,
    usable,
    kept,
    needed,
    arguments=memory.argument_size_in_bytes,
    temporaries=memory.temp_size_in_bytes,
    code=memory.generated_code_size_in_bytes,
  ), hlo.traffic(program.as_text())


def _sizes(message: str) -> tuple[int | None, int | None]:
  """The needed and the available bytes that a compiler's refusal names."""
  sizes = [int(float(n) * _UNITS[unit]) for n, unit in _SIZES.findall(message)]
  return (sizes[0], sizes[1]) if len(sizes) >= 2 else (None, None)
