r"""Runs one learner, on any machine that can reach the run's exchange.

  ddiloco learner --config=... --workdir=... \
    [--learner=7] [--exchange=URL] [--run_key_file=FILE] \
    [--process=auto | --process=0 --coordinator=HOST:PORT]

It joins the run, or waits for a syncer to create it. SIGTERM stops it cleanly.
Without --config, a new workdir takes the config of the run in --exchange.
Without --learner it takes an unused ID and prints it. With the ID of a learner
that is still training, it replaces that learner.

For a learner with several hosts, run this command on each host with --learner
and --process; --process=auto works on Cloud TPUs, GKE and Slurm. Without
--process, all of its learners.processes are started on this machine.
"""

import os
from collections.abc import Callable
from typing import Any

from absl import flags

from ddiloco.config import Config, ConfigError, check_learner, learner_value
from ddiloco.live import devices as devices_lib
from ddiloco.live import patrol
from ddiloco.live.run import free_number
from ddiloco.live.run.exchanges import store_options

from . import _claims, command, common

LEARNER = flags.DEFINE_integer(
  "learner", None, "The learner's ID; default: an unused one.", lower_bound=0
)
PROCESS = flags.DEFINE_string(
  "process",
  None,
  "Index of this process among the learner's processes, from 0; auto: let JAX "
  "detect it.",
)
COORDINATOR = flags.DEFINE_string(
  "coordinator",
  None,
  "HOST:PORT of the learner's process 0.",
)


def main(adapt: Callable[[Any], Any] = lambda setup: setup) -> int:
  """Joins the run and trains until it ends.

  `adapt` returns the `Setup` to use. A rehearsal passes one that takes longer.
  """
  common.fetch_config()
  workdir, learner, claimed = common.workdir(), LEARNER.value, None
  config = common.config(workdir, waits=True)
  _claims.claim_for_role(workdir)
  if learner is None:
    if PROCESS.value:
      raise ConfigError(
        "--learner is missing: with --process, give every host of the island "
        "the same ID."
      )
    exchange = common.open_exchange(workdir, **store_options(config.live))
    claimed = free_number.claim(config, exchange)
    exchange.close()
    learner = claimed.learner
  check_learner(config, learner)
  common.prepare_role(config, workdir, learner)
  with patrol.guard_role(config.live) as guard:
    island = join_island(config, learner)  # It has its own deadline.
    if island is None or island.leads:  # The leader ends the others too.
      guard.time_start_up()
    setup = adapt(common.open_setup(config, workdir, learner))
    from ddiloco.live.roles import run_learner  # imports JAX

    return run_learner(setup, learner, claimed, island)


def join_island(config: Config, learner: int) -> Any:
  """The links to the island's other processes; None: there are none."""
  processes = learner_value(config.learners.processes, learner)
  which, coordinator = PROCESS.value, COORDINATOR.value
  if which is None and processes == 1:
    return None
  from ddiloco.live.hosts import links  # imports JAX

  devices = learner_value(config.learners.devices, learner)
  if which is not None:
    os.environ.update(
      devices_lib.local_devices(os.environ, devices // processes)
    )
  rest = devices, config.live.start_deadline_s
  if which == "auto":
    return links.join(coordinator, None, None, *rest)
  if which is None:
    return links.start(processes, learner, *rest)
  if not which.isdecimal() or int(which) >= processes or not coordinator:
    raise ConfigError(
      f"--process={which} --coordinator={coordinator}: learners.processes = "
      f"{processes}, so give a number below that, and the HOST:PORT of process "
      "0; or --process=auto."
    )
  return links.join(coordinator, processes, int(which), *rest)


if __name__ == "__main__":
  command.run(main, is_role=True, fetch_config=common.fetch_config)
