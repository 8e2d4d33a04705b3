r"""Runs a whole run in virtual time.

  ddiloco simulate --config=quickstart --workdir=runs/s --seed=7

trains as `ddiloco local` does and leaves what that leaves; only time is
virtual. With --compute=none it leaves the history alone, within seconds: who
stepped, was counted or died, as in the training of the same seed and script.
"""

import pathlib

from absl import flags

from ddiloco.config import Config, ConfigError
from ddiloco.live import workdir as workdir_lib

from . import command, common, faults

COMPUTE = flags.DEFINE_enum(
  "compute", "jax", ["jax", "none"], "Train, or run the protocol alone."
)
SEED = flags.DEFINE_integer("seed", 0, "Of every chance.", lower_bound=0)


def main() -> int:
  """Trains in virtual time, or runs the protocol alone."""
  workdir = common.workdir()
  config = common.prepare_simulation(common.config(workdir), workdir / "cache")
  return simulate(workdir, config)


def simulate(workdir: pathlib.Path, config: Config) -> int:
  """Makes one run as the flags say, in a process that is prepared for it."""
  script = faults.script(config, live=False)
  from ddiloco.sim import train  # imports JAX

  with workdir_lib.lock(workdir):
    store = common.open_exchange(workdir)
    if workdir_lib.has_run(store):
      raise ConfigError(
        f"{store.url} holds a run already, and a simulation starts a new one: "
        "choose another --workdir."
      )
    workdir_lib.settle_config(workdir, config, started=False)
    return train.simulate(
      config,
      workdir=workdir,
      store=store,
      seed=SEED.value,
      faults=script,
      arrays=COMPUTE.value == "jax",
    )


if __name__ == "__main__":
  from . import _simulate_aliases

  command.run(lambda: _simulate_aliases.main(main, simulate))
