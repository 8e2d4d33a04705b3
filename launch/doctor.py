"""Checks whether this machine can take part in a run.

  ddiloco doctor --exchange=URL [--workdir=DIR]

It prints a line each for the devices, the disk, the store, the clock and the
library versions. It exits with 1 if a check fails.
"""

from ddiloco.types import Exit

from . import command, common


def main() -> int:
  """Examines this machine; deletes what it writes to the exchange."""
  from ddiloco.live import doctor

  folder = common.optional_workdir().absolute()
  handles = [common.open_exchange(folder, deadline_s=10.0) for _ in range(2)]
  well = True
  for finding in doctor.examine(*handles, folder):
    mark = "ok  " if finding.well else "MEND"
    print(f"{mark} {finding.what}: {finding.text}")
    well = well and finding.well
  return Exit.OK if well else Exit.FAILED


if __name__ == "__main__":
  command.run(main)
