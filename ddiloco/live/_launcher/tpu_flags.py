"""Gives the TPU's compiler the flags that suit this machine's generation.

The islands of a run may have different chips, so each learner chooses its own
flags. libtpu reads them before JAX can name a device. The chips are therefore
recognized on the PCI bus, by the same IDs that JAX uses.
"""

import contextlib
import os
import pathlib

from ddiloco.live.log import logger

_VARIABLE = "LIBTPU_INIT_ARGS"
_PCI_DEVICES = pathlib.Path("/sys/bus/pci/devices")
_GOOGLE, _V6E = "0x1ae0", "0x006f"
# Other generations keep the compiler's defaults.
_DEFAULTS = {
  # The vector memory for one operation, as MaxText and Levanter set it.
  (_GOOGLE, _V6E): {"xla_tpu_scoped_vmem_limit_kib": 98304},
}


def add_defaults() -> None:
  """Adds the flags that the user has not set. Call it before using a device."""
  for device in _list_devices():
    for name, value in _DEFAULTS.get(device, {}).items():
      given = os.environ.get(_VARIABLE, "")
      if name not in given and name not in os.environ.get("XLA_FLAGS", ""):
        os.environ[_VARIABLE] = f"--{name}={value} {given}".strip()
        logger.info("added --%s=%s to %s", name, value, _VARIABLE)


def _list_devices() -> list[tuple[str, str]]:
  """The vendor ID and the device ID of everything on the PCI bus."""
  found = []
  for folder in _PCI_DEVICES.glob("*"):
    with contextlib.suppress(OSError):
      vendor, device = ((folder / x).read_text() for x in ("vendor", "device"))
      found.append((vendor.strip(), device.strip()))
  return found
