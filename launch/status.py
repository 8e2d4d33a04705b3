"""Shows a run's progress and health, from any machine.

  ddiloco status --exchange=URL [--follow]

It exits with 0 if the run is healthy or finished. Otherwise it prints the
problem and a remedy, and exits with 1.
"""

from absl import flags

from ddiloco.types import Exit

from . import command, common

FOLLOW = flags.DEFINE_boolean("follow", False, "Repeat until the run ends.")


def main() -> int:
  """Looks at the run of --exchange, or of --workdir."""
  from ddiloco.live.watch import Watch
  from ddiloco.report._windows import scope
  from ddiloco.report.formats import percent

  workdir = common.optional_workdir()
  exchange = common.open_exchange(workdir, deadline_s=10.0)
  watch = Watch(exchange)
  print(watch.look(), flush=True)
  while FOLLOW.value and not watch.over:
    print(f"\n{watch.look()}", flush=True)
  goodput, when = scope.goodput(exchange, workdir)
  # When processes were started stands in the workdir.
  apart = "" if common.WORKDIR.value else " (excluding process start-up)"
  print(f"goodput {when}: {percent(goodput)}{apart}")
  return Exit.OK if watch.healthy else Exit.FAILED


if __name__ == "__main__":
  command.run(main)
