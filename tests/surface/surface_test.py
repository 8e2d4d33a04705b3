"""Whatever a release offered to programs is still offered."""

import json
import shutil

import pytest

from tests.layering_test import ROOT
from tests.surface import api, interface
from tests.surface.record import RELEASES

RELEASED = {
  path.stem: json.loads(path.read_text("utf-8"))
  for path in sorted(RELEASES.glob("*.json"))
}
REMEDY = "Programs written for {} would break. Keep an alias for:\n  {}"


def assert_no_breaks(version, breaks):
  if found := list(breaks):
    pytest.fail(REMEDY.format(version, "\n  ".join(found)), pytrace=False)


@pytest.mark.parametrize("version", RELEASED)
def test_public_names_and_signatures_are_kept(version):
  # Some tuples grew in 0.3.0, and cannot have the lengths of both releases.
  found = api.breaks(
    RELEASED[version]["api"], ROOT, tuple_lengths=version != "0.2.0"
  )
  assert_no_breaks(version, found)


@pytest.mark.soak
@pytest.mark.parametrize("version", RELEASED)
def test_commands_config_keys_and_results_are_kept(version):
  current = interface.read(ROOT, RELEASED[version])
  assert_no_breaks(version, interface.breaks(RELEASED[version], current))


def test_the_record_of_the_first_checked_release_is_complete():
  first = RELEASED["0.2.0"]
  assert first["commit"] == "8e0dafd"
  assert first["api"]["ddiloco"]["join"].startswith("def(place, params, *")
  assert "build" in first["api"]["experiments.byo_jax.model"]
  assert "config" in first["commands"]["launch.local"]["flags"]
  assert "int4" in first["config_keys"]["codec.up"]["values"]
  assert first["summary_keys"]["eval.loss"] == "number"


@pytest.mark.soak
def test_breaks_in_a_copy_of_the_project_are_found(tmp_path):
  for name in api.PACKAGES:
    shutil.copytree(ROOT / name, tmp_path / name)
  shutil.copy(ROOT / "setup.py", tmp_path)
  (tmp_path / "launch/doctor.py").unlink()
  for path, old, new in [
    ("launch/status.py", '"follow"', '"watch"'),
    ("ddiloco/types.py", "STOPPED = 4", "STOPPED = 14"),
    ("ddiloco/config/schema.py", ', "lockfile"]', "]"),
    ("ddiloco/report/summary.py", '"run_id":', '"id":'),
    ("setup.py", '"cuda":', '"gpu":'),
  ]:
    source = (tmp_path / path).read_text("utf-8")
    assert old in source, path
    (tmp_path / path).write_text(source.replace(old, new), "utf-8")
  released = RELEASED["0.2.0"]
  found = interface.breaks(released, interface.read(tmp_path, released))
  assert sorted(found) == [
    "summary.json's key run_id was removed",
    "the command launch.doctor was removed",
    "the command launch.status: --follow was removed",
    "the config key live.file_locking: no longer allows 'lockfile'",
    "the exit code STOPPED: changed from 4 to 14",
    "the extra cuda was removed",
  ]
