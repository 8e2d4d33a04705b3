"""Says whether this machine can take part in a run, and what is missing.

  ddiloco doctor --exchange=URL [--workdir=DIR]

Devices, disk, the store's promises, clock and versions, a line each. Exit code
0: all is well; 1: something must be done.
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
