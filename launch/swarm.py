r"""Tests the protocol in many small worlds in virtual time, under drawn faults.

  python -m launch.swarm --seeds=1000 [--seed=N] [--output=swarm.json] \
    [--config=...]
  python -m launch.swarm --seed=N --until=EVENT   # shows every actor there

Exit code 1: an invariant was broken, and a message says of which seed.
"""

from absl import flags

from ddiloco.config import ConfigError
from ddiloco.live.workdir import cores
from ddiloco.types import Exit

from . import command, common

SEED = flags.DEFINE_integer("seed", 0, "The first.", lower_bound=0)
SEEDS = flags.DEFINE_integer("seeds", 100, "How many.", lower_bound=1)
UNTIL = flags.DEFINE_integer(
  "until",
  0,
  "Stop just before this event of --seed, and show every actor.",
  lower_bound=0,
)
OUTPUT = command.Output("output", "Where the counts are written, as JSON.")


def main() -> int:
  """Runs the seeds, or shows where one stands."""
  from ddiloco.sim import swarm

  for name in ("workdir", "exchange", "run_key_file"):
    if flags.FLAGS[name].present:
      raise ConfigError(f"--{name} means nothing for a swarm: it keeps no run.")
  config = None if common.CONFIG.value is None else common.any_config()
  if UNTIL.value:
    print(swarm.show(SEED.value, config, UNTIL.value))
    return Exit.OK
  counts = swarm.run(
    SEED.value,
    SEEDS.value,
    config=config,
    arguments=command.config_flags(),
    cores=cores(),
  )
  OUTPUT.write(counts)
  if counts["violations"]:
    return Exit.FAILED
  return Exit.OK if counts["seeds"] == SEEDS.value else Exit.STOPPED


if __name__ == "__main__":
  command.run(main)
