"""Finds the file system of a directory, in Linux's table of mounts."""

import os
import pathlib

MOUNTS = pathlib.Path("/proc/self/mountinfo")
# The root of a rootless container. Like `fuseblk`, it is one machine's disk.
_LOCAL = "fuse.fuse-overlayfs"


def find_fuse_type(directory: str) -> str:
  """The type of the FUSE mount that holds a directory, such as `fuse.sshfs`.

  The directory need not exist yet. The result is empty for other file systems,
  and where the table cannot be read.
  """
  path = pathlib.Path(os.path.realpath(directory))
  try:
    device = next(x for x in (path, *path.parents) if x.exists()).stat().st_dev
    lines = MOUNTS.read_text(errors="replace").split("\n")
  except OSError:
    return ""
  number = f"{os.major(device)}:{os.minor(device)}"
  for line in lines:
    # The third field is the device, and the type follows a single hyphen.
    mount, _, file_system = line.partition(" - ")
    if mount.split(" ")[2:3] == [number]:
      kind = file_system.partition(" ")[0]
      return kind if kind.partition(".")[0] == "fuse" and kind != _LOCAL else ""
  return ""
