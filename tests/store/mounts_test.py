"""A run is refused on a mount on which commits are not safe."""

import contextlib
import os

import pytest

from ddiloco.config import ConfigError, LiveConfig
from ddiloco.live.run import exchanges
from ddiloco.loop import place
from ddiloco.store import settings


@pytest.fixture
def mount_as(tmp_path, monkeypatch):
  """Lists the temporary directory's device with another file system."""

  def mount(kind_and_source):
    device = tmp_path.stat().st_dev
    table = tmp_path / "mountinfo"
    table.write_bytes(
      b"21 1 999:1 / /mnt/caf\xe9 rw - fuse.rclone remote: rw\n"
      + f"22 1 {os.major(device)}:{os.minor(device)} / /mnt/a\\040-\\040b "
      f"rw,nosuid shared:7 - {kind_and_source} rw,user_id=0\n".encode()
    )
    monkeypatch.setattr(settings, "MOUNTS", table)

  return mount


def check(url, locking="os"):
  with contextlib.closing(exchanges.open_exchange(url)) as exchange:
    exchanges.check_exchange(exchange, LiveConfig(file_locking=locking))


@pytest.mark.parametrize("kind", ["fuse.gcsfuse runs", "fuse mountpoint-s3"])
@pytest.mark.parametrize("locking", ["os", "lockfile"])
def test_a_mounted_bucket_can_only_be_read(mount_as, tmp_path, kind, locking):
  url = f"file://{tmp_path}/not/yet"
  mount_as(kind)
  with pytest.raises(ConfigError, match="FUSE mount.*gs:// or s3:// URL"):
    check(url, locking)
  assert not (tmp_path / "not").exists()
  assert exchanges.open_exchange(url).get("k") is None


@pytest.mark.parametrize("kind", ["fuse.sshfs me@host:", "fuse unheard-of"])
def test_other_fuse_mounts_need_lock_files(mount_as, tmp_path, kind):
  mount_as(kind)
  with pytest.raises(ConfigError, match="live.file_locking=lockfile"):
    check(f"{tmp_path}/exchange")
  check(f"{tmp_path}/exchange", "lockfile")


def test_a_joined_loop_is_refused(mount_as, tmp_path):
  mount_as("fuse.gcsfuse runs")
  with pytest.raises(ConfigError, match=r"run/exchange is on a FUSE mount"):
    place.find(str(tmp_path / "run"), None, None, {})


@pytest.mark.parametrize(
  "kind", ["ext4", "nfs4", "fuseblk", "fuse.juicefs", "fuse.fuse-overlayfs"]
)
def test_safe_file_systems_pass(mount_as, tmp_path, warnings, kind):
  mount_as(f"{kind} runs")
  check(f"{tmp_path}/exchange")
  assert not warnings


def test_a_system_without_the_table_passes(tmp_path, monkeypatch, warnings):
  monkeypatch.setattr(settings, "MOUNTS", tmp_path / "missing")
  check(f"{tmp_path}/exchange")
  assert not warnings
