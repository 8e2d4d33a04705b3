"""Chooses the shape that libtpu is told for the chips of one process.

A process gets chips with consecutive numbers. JAX (`test_multiprocess.py`) and
Ray describe two of them as 1 x 2. JAX also notes that a v5e host is the
transpose of a v6e host. On a v5e-4, 1 x 2 was reported to fail with "duplicate
coordinate assignment", and 2 x 1 to work.
"""

import contextlib
import math
import os
import pathlib
import re

VARIABLE = "TPU_CHIPS_PER_PROCESS_BOUNDS"
USUAL = {1: "1,1,1", 2: "1,2,1", 4: "2,2,1", 8: "2,4,1"}  # by number of chips
_V5E = USUAL | {2: "2,1,1"}
_RAY_VARIABLE = "TPU_CHIPS_PER_HOST_BOUNDS"  # libtpu's older name
_PCI_DEVICES = pathlib.Path("/sys/bus/pci/devices")
_V5E_IDS = ["0x1ae0", "0x0063"]  # vendor and device, as in JAX's hardware_utils


def choose(chips: int) -> str:
  """The user's bounds if they hold that many chips, or else the generation's.

  Some machines set the variable for all their chips. That suits no smaller job.
  """
  own = os.environ.get(VARIABLE, "").replace(" ", "")
  is_valid = re.fullmatch(r"[0-9]+,[0-9]+,[0-9]+", own)
  if is_valid and math.prod(map(int, own.split(","))) == chips:
    return own
  return (_V5E if _is_v5e() else USUAL)[chips]


def replace_rays_pair() -> dict[str, str]:
  """The variables for a worker with two chips, which Ray describes as 1 x 2."""
  if os.environ.get(_RAY_VARIABLE) != USUAL[2]:
    return {}
  return dict.fromkeys((VARIABLE, _RAY_VARIABLE), choose(2))


def _is_v5e() -> bool:
  for device in _PCI_DEVICES.glob("*"):
    with contextlib.suppress(OSError):
      ids = [(device / x).read_text().strip() for x in ("vendor", "device")]
      if ids == _V5E_IDS:
        return True
  return False
