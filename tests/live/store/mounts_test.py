"""A directory on a FUSE mount gets a warning, and still works."""

import os

import pytest

from ddiloco.live import workdir
from ddiloco.live._loop import place
from ddiloco.live._store import mounts


@pytest.fixture
def mount_as(tmp_path, monkeypatch):
  """Lists the temporary directory's device with another file system."""

  def mount(kind):
    device = tmp_path.stat().st_dev
    table = tmp_path / "mountinfo"
    table.write_bytes(
      b"21 1 999:1 / /mnt/caf\xe9 rw - fuse.rclone remote: rw\n"
      + f"22 1 {os.major(device)}:{os.minor(device)} / /mnt/a\\040-\\040b "
      f"rw,nosuid shared:7 - {kind} runs rw,user_id=0\n".encode()
    )
    monkeypatch.setattr(mounts, "MOUNTS", table)

  return mount


@pytest.mark.parametrize("kind", ["fuse.gcsfuse", "fuse.sshfs", "fuse"])
@pytest.mark.parametrize("scheme", ["", "file://"])
def test_a_fuse_mount_is_warned_of_once(
  mount_as, tmp_path, warnings, kind, scheme
):
  mount_as(kind)
  url = f"{scheme}{tmp_path}/not/yet"
  workdir.open_exchange(url).put("k", b"v")
  assert workdir.open_exchange(url).get("k").value == b"v"
  (warning,) = warnings
  assert f"{tmp_path}/not/yet is on a FUSE mount ({kind})" in warning


def test_a_joined_loop_is_warned(mount_as, tmp_path, warnings):
  mount_as("fuse.gcsfuse")
  place.find(str(tmp_path / "run"), None, None, {})[1].close()
  (warning,) = warnings
  assert f"{tmp_path}/run/exchange is on a FUSE mount" in warning


@pytest.mark.parametrize(
  "kind", ["ext4", "nfs4", "fuseblk", "fusectl", "fuse.fuse-overlayfs"]
)
def test_other_file_systems_get_no_warning(mount_as, tmp_path, warnings, kind):
  mount_as(kind)
  workdir.open_exchange(str(tmp_path)).close()
  assert not warnings


def test_a_system_without_the_table_gets_none(tmp_path, monkeypatch):
  monkeypatch.setattr(mounts, "MOUNTS", tmp_path / "missing")
  assert mounts.find_fuse_type(str(tmp_path)) == ""
