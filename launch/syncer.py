"""Runs the syncer: `ddiloco syncer --config=... --workdir=...`.

With --standby it waits until one that merges now is gone, on this machine or
another, and goes on from the newest commit. Where the syncer has several shards
(--config.syncer.shards), --shard says which one this is; a standby takes any.
"""

from absl import flags

from ddiloco.config import ConfigError
from ddiloco.live import memory

from . import command, common

STANDBY = flags.DEFINE_bool("standby", False, "Wait for the lease.")
SHARD = flags.DEFINE_integer(
  "shard", None, "Which of the syncer's; default: 0, of a standby any."
)


def main() -> int:
  """Starts or resumes the run and merges until it ends."""
  memory.keep()  # first: to read the config may start threads
  workdir = common.workdir()
  config = common.config(workdir)
  shard = SHARD.value
  if shard is not None and not 0 <= shard < config.syncer.shards:
    raise ConfigError(
      f"--shard={shard}: syncer.shards = {config.syncer.shards}, so they are 0 "
      f"to {config.syncer.shards - 1}."
    )
  common.prepare_role(config, workdir)
  setup = common.open_setup(config, workdir)
  from ddiloco.live.roles import run_syncer

  return run_syncer(setup, standby=STANDBY.value, shard=shard)


if __name__ == "__main__":
  command.run(main)
