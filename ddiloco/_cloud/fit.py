"""Refuses islands that cannot hold their arrays, before they are paid for."""

from collections.abc import Sequence

from ddiloco.config import Config, ConfigError
from ddiloco.planning.chips import Slice
from ddiloco.report.formats import gib

_UNCHECKED = "The chips' memory was not checked"


def check_islands(config: Config, slices: Sequence[Slice]) -> str:
  """Describes the memory of a config whose learners are on these slices.

  Raises:
    ConfigError: A chip has too little, or a mesh does not divide the model.
  """
  from ddiloco.engine import loading  # imports JAX
  from ddiloco.planning._island import misfit, resident

  try:
    if not loading.takes(config, "abstract"):
      return f"{_UNCHECKED}: the program does not take the argument abstract."
    program = loading.load_program(config, None, "", abstract=True)
    loading.lay_out(config, program.abstract_params())
  except ConfigError as error:  # The user's code may be only on the machines.
    return f"{_UNCHECKED}: {error}"
  lines = []
  for hardware in dict.fromkeys(slices):
    shapes = resident.load_shapes(config, slices.index(hardware))
    assert shapes is not None
    arrays = resident.count(config, shapes, hardware.hosts)
    if reason := misfit.explain(config, hardware, arrays):
      raise ConfigError(reason)
    lines.append(
      f"On {hardware}, resident arrays take {gib(arrays.total)} of the "
      f"{gib(hardware.generation.usable_bytes)} on a chip."
    )
  return "\n".join([*lines, "ddiloco compile also counts the temporaries."])
