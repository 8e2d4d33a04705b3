"""What launch.doctor finds, on machines and stores that are well or not."""

import importlib.machinery
import importlib.metadata
import sys
import time
import types

import pytest
from msgspec.structs import replace

from ddiloco.checks import doctor
from ddiloco.config import ConfigError
from ddiloco.config.types import Exit
from ddiloco.engine.version import code_version
from ddiloco.live import accelerators
from ddiloco.live.accelerators import Found
from ddiloco.live.run.exchanges import open_exchange
from ddiloco.protocol import keys, tape
from ddiloco.store.sealing import RunKey
from tests.launch.commands import launch
from tests.protocol.tape_test import HEADER
from tests.store import stores


def examine(url, folder, key=None):
  one, other = (open_exchange(str(url), key) for _ in range(2))
  return {x.what: x for x in doctor.examine(one, other, folder)}


@pytest.mark.live
def test_a_machine_that_is_well(tmp_path):
  (tmp_path / "exchange").mkdir()
  code, output, errors = launch("doctor", f"--workdir={tmp_path}")
  assert code == Exit.OK, output + errors
  *checks, last = output.splitlines()
  assert [line.split()[0] for line in checks] == ["ok"] * 5
  assert last.startswith("skip lifecycle rules")
  assert "0.0 s off the store's" in output
  assert not [*tmp_path.rglob("*check-*"), *tmp_path.rglob(".clock*")]


def test_a_store_passes_with_a_run_key_before_the_run_exists(tmp_path):
  finding = examine(tmp_path, tmp_path, RunKey(b"k" * 32, "run.key"))["store"]
  assert finding.well, finding.text
  assert not [*tmp_path.iterdir()]


def test_a_key_that_is_not_the_runs_is_refused(tmp_path):
  key = RunKey(b"k" * 32, "run.key")
  open_exchange(str(tmp_path), key).put(keys.commit(0), b"")
  with pytest.raises(ConfigError, match="another run key than other.key"):
    examine(tmp_path, tmp_path, RunKey(b"o" * 32, "other.key"))


@pytest.mark.slow
def test_what_is_wrong_and_what_to_do(tmp_path, monkeypatch):
  vain = Found(unusable="2 GPUs need pip install '.[cuda]'; ")
  monkeypatch.setattr(accelerators, "find", lambda: vain)
  monkeypatch.setattr(doctor, "_has_pytorch", lambda: False)
  monkeypatch.setattr(doctor, "_DISK_BYTES", 1 << 60)
  now = time.time()
  monkeypatch.setattr(doctor.time, "time", lambda: now + 3600)
  findings = examine(stores.s3_server().url("no-such-bucket"), tmp_path)
  assert not any(finding.well for finding in findings.values())
  assert "pip install" in findings["devices"].text
  assert "Free some" in findings["disk"].text
  assert "NoSuchBucket" in findings["store"].text
  assert "timedatectl" in findings["clock"].text


@pytest.mark.parametrize(
  "device, has_pytorch, is_well, says",
  [
    ("nvidia0", True, True, "For JAX learners only, pip install"),
    ("nvidia0", False, False, "1 GPUs need pip install 'ddiloco[cuda]'"),
    ("accel0", True, False, "pip install 'ddiloco[tpu]'"),
  ],
)
def test_only_jax_learners_need_the_extra(
  tmp_path, monkeypatch, device, has_pytorch, is_well, says
):
  (tmp_path / device).touch()
  for name in "JAX_PLATFORMS", "CUDA_VISIBLE_DEVICES":
    monkeypatch.delenv(name, raising=False)
  monkeypatch.setattr(accelerators, "_is_usable", lambda kind: False)
  found = accelerators.find(tmp_path)
  monkeypatch.setattr(accelerators, "find", lambda: found)
  torch = types.SimpleNamespace(
    __spec__=importlib.machinery.ModuleSpec("torch", None)
  )
  monkeypatch.setitem(sys.modules, "torch", torch if has_pytorch else None)
  finding = next(doctor._machine(tmp_path))
  assert finding.well == is_well and says in finding.text


@pytest.mark.parametrize(
  "changes, says",
  [
    ({}, "the same"),
    ({"code_version": "0.0.1"}, "learner-1 has ddiloco 0.0.1"),
    ({"libraries": (("jax", "0.4"),)}, "learner-1 has jax 0.4. Install"),
  ],
)
def test_versions_are_compared(tmp_path, changes, says):
  jax = ("jax", importlib.metadata.version("jax"))
  values = {"code_version": code_version(), "libraries": (jax,)} | changes
  header = replace(HEADER, actor="learner-1", **values)
  where = "learner-1", 2, 0
  segment = tape.encode_segment(tape.Segment(*where, header, ()))
  open_exchange(str(tmp_path)).put(keys.tape(*where), segment)
  finding = examine(tmp_path, tmp_path)["versions"]
  assert says in finding.text and finding.well == (not changes)
