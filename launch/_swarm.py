"""Runs a swarm, for the commands `swarm` and `simulate --seeds`."""

from ddiloco import _shipped
from ddiloco.live.workdir import cores
from ddiloco.types import Exit

from . import command, common


def run(seed: int, seeds: int, until: int, output: command.Output) -> int:
  """Runs the seeds, or shows the state of the first before event `until`."""
  from ddiloco.sim import swarm

  config = None if common.CONFIG.value is None else common.any_config()
  if until:
    print(swarm.show(seed, config, until))
    return Exit.OK
  arguments = command.config_flags()
  with _shipped.spawning():
    counts = swarm.run(
      seed, seeds, config=config, arguments=arguments, cores=cores()
    )
  output.write(counts)
  if counts["violations"]:
    return Exit.FAILED
  return Exit.OK if counts["seeds"] == seeds else Exit.STOPPED
