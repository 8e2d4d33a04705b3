"""Tests the protocol in many small simulations with random faults.

  ddiloco swarm --seeds=1000 [--seed=N] [--output=swarm.json] [--config=...]
  ddiloco swarm --seed=N --until=EVENT   # shows every process at that event

If an invariant is broken, it names the seed and exits with 1.
"""

from absl import flags

from ddiloco import _shipped
from ddiloco.config import ConfigError
from ddiloco.config.types import Exit
from ddiloco.live.run.resolving import cores
from ddiloco.report import folders

from . import command, common

SEED = flags.DEFINE_integer("seed", 0, "The first random seed.", lower_bound=0)
SEEDS = flags.DEFINE_integer("seeds", 100, "Number of seeds.", lower_bound=1)
UNTIL = flags.DEFINE_integer(
  "until",
  0,
  "Stop just before this event of --seed, and show every process's state.",
  lower_bound=0,
)
OUTPUT = command.Output(
  "output",
  "File for the counts, as JSON.",
  folders.match_json("seeds", "first_seed", "events_per_s"),
)


def main() -> int:
  """Runs the seeds, or shows where one stands."""
  for name in ("workdir", "exchange", "run_key_file"):
    if flags.FLAGS[name].present:
      raise ConfigError(
        f"--{name} has no effect on a swarm, which stores no run. Leave it out."
      )
  from ddiloco.checks.swarm import running

  config = None if common.CONFIG.value is None else common.any_config()
  seed, seeds = SEED.value, SEEDS.value
  if UNTIL.value:
    print(running.show(seed, config, UNTIL.value))
    return Exit.OK
  arguments = command.config_flags()
  with _shipped.spawning():
    counts = running.run(
      seed, seeds, config=config, arguments=arguments, cores=cores()
    )
  OUTPUT.write(counts)
  if counts["violations"]:
    return Exit.FAILED
  return Exit.OK if counts["seeds"] == seeds else Exit.STOPPED


if __name__ == "__main__":
  command.run(main)
