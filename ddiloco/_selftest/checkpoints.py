"""Saves and restores the whole training state where a run would keep it."""

import contextlib
import pathlib
import time

import jax
import numpy as np
from etils import epath

from ddiloco._selftest.hosts import Hosts
from ddiloco._selftest.record import CheckpointTiming, CheckResult
from ddiloco.config import Config
from ddiloco.engine._run.sizes import tree_bytes
from ddiloco.live.checkpoint import Checkpoints, checksums
from ddiloco.live.workdir import checkpoints_of
from ddiloco.report.formats import size

REMEDY = (
  "Set live.checkpoints to a directory or bucket that has room, and that all "
  "hosts can write and read. A bucket needs 'ddiloco[gcs]'."
)
_POSITION = {"next_sample": 1}
_GRACE_S = 30.0  # that Kubernetes and spot VMs give a process to stop


def folder_of(
  config: Config, learner: int, scratch: pathlib.Path
) -> epath.Path:
  """A folder beside the learner's checkpoints, named as the scratch folder."""
  if not config.live.checkpoints:
    return epath.Path(scratch) / "checkpoints"
  own = checkpoints_of(config.live, scratch, learner)
  return epath.Path(own).parent / scratch.name


def check(
  state: object, folder: epath.Path, hosts: Hosts
) -> tuple[CheckResult, CheckpointTiming | None]:
  """Writes one checkpoint, reads it back and deletes it."""
  try:
    if unusable := _try_folder(folder, hosts):
      return unusable, None
    return _save_and_restore(state, folder, hosts)
  finally:
    if hosts.leads and folder.exists():
      folder.rmtree()


def _try_folder(folder: epath.Path, hosts: Hosts) -> CheckResult | None:
  """Fails early where Orbax would wait for hosts that see another disk."""
  marker, detail = folder / "marker", ""
  try:
    if hosts.leads:
      folder.mkdir(parents=True, exist_ok=True)
      marker.write_text("ddiloco selftest")
  except Exception as error:  # Each file system has errors of its own.
    detail = str(error)
  if not hosts.all(not detail):
    return CheckResult("fail", "their folder cannot be written", REMEDY, detail)
  try:
    is_seen = marker.exists()
  except Exception as error:
    is_seen, detail = False, str(error)
  if not hosts.all(is_seen):
    return CheckResult(
      "fail", "the hosts do not share a folder", REMEDY, detail
    )
  return None


def _save_and_restore(
  state: object, folder: epath.Path, hosts: Hosts
) -> tuple[CheckResult, CheckpointTiming | None]:
  sums = jax.block_until_ready(checksums(state))
  with contextlib.closing(Checkpoints(folder / "state")) as checkpoints:
    begun_s = time.perf_counter()
    checkpoints.save(state, _POSITION, sums)
    hosts.gather("saved")
    saved_s = time.perf_counter()
    restored = checkpoints.restore(state)
    restored_s = time.perf_counter()
  is_same = restored is not None and all(
    map(np.array_equal, checksums(restored.state), sums)
  )
  if not hosts.all(is_same):
    text = "the state was not restored as it was saved; the log says why"
    return CheckResult("fail", text, REMEDY), None
  found = CheckpointTiming(
    tree_bytes(state), saved_s - begun_s, restored_s - saved_s
  )
  text = (
    f"{size(found.bytes)} saved in {found.save_s:.3g} s and restored in "
    f"{found.restore_s:.3g} s"
  )
  if found.save_s <= _GRACE_S:
    return CheckResult("ok", text), found
  remedy = (
    "Give a learner at least that long between SIGTERM and SIGKILL, or it "
    "restarts from an older checkpoint."
  )
  return CheckResult("warn", text, remedy), found
