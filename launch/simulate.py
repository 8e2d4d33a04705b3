"""Trains a whole run in one process, with a virtual clock.

  ddiloco simulate --config=quickstart --workdir=runs/s --seed=7

It trains like `ddiloco local` and writes the same report. With --compute=none
it skips the training and takes seconds. The report then still shows the steps,
merges and failures that this seed and fault script give.

On a machine with GPUs or TPU chips, the learners take turns on as many as one
of them needs, and the syncer uses the CPU. JAX_PLATFORMS=cpu uses none.
"""

import pathlib
from collections.abc import Callable

from absl import flags

from ddiloco.cluster import devices
from ddiloco.config import Config, ConfigError, files
from ddiloco.live.run import exchanges, resolving, stored_run
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.protocol.messages import Commit

from . import command, common, faults
from ._host_memory import check_memory

COMPUTE = flags.DEFINE_enum(
  "compute",
  "jax",
  ["jax", "none"],
  "jax: train; none: run only the protocol. Or FILE.py: run the protocol, and "
  "train that copy of experiments/plain_diloco.py along its history.",
)


class _ChoiceOrFile(files.Choice):
  def parse(self, argument: str) -> str:
    return argument if argument.endswith(".py") else super().parse(argument)


flags.FLAGS["compute"].parser = _ChoiceOrFile(["jax", "none"])
SEED = flags.DEFINE_integer(
  "seed",
  0,
  "Random seed for simulated timing; config.seed is that of the model and "
  "data.",
  lower_bound=0,
)


def main(read_config: Callable[[pathlib.Path], Config] = common.config) -> int:
  """Trains in virtual time, or runs the protocol alone."""
  workdir = common.workdir()
  config = read_config(workdir)
  devices.take(config, trains=COMPUTE.value != "none")
  return simulate(workdir, common.prepare_simulation(config, workdir / "cache"))


def simulate(
  workdir: pathlib.Path,
  config: Config,
  *,
  on_commit: Callable[[Config, Commit], None] | None = None,
) -> int:
  """Makes one run as the flags say, in a process that is prepared for it."""
  script = faults.script(config, live=False)
  from ddiloco.checks.replay import plain  # imports JAX
  from ddiloco.sim import train

  if COMPUTE.value != "none":
    check_memory(config, workdir, is_simulated=True)
  train_copy = None
  if COMPUTE.value.endswith(".py"):
    train_copy = plain.prepare(COMPUTE.value, config, script, workdir)
  with workdir_lib.lock(workdir):
    store = common.open_exchange(workdir)
    if stored_run.has_run(store):
      raise ConfigError(
        f"{store.url} holds a run already, and a simulation starts a new one: "
        "choose another --workdir."
      )
    exchanges.check_vacant(store)
    workdir_lib.claim(workdir, store, is_simulated=True)
    resolving.settle_config(workdir, config, started=False)
    common.print_recipe(config)
    return train.simulate(
      config,
      workdir=workdir,
      store=store,
      seed=SEED.value,
      faults=script,
      arrays=COMPUTE.value == "jax",
      train_along=train_copy,
      on_commit=on_commit,
    )


if __name__ == "__main__":
  from . import _history

  command.run(lambda: _history.main(main, simulate))
