"""Whatever a release offered to programs is still offered.

A new name is public only if it has been listed on purpose.
"""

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
NEW_NAMES = "tests/surface/new_names.txt"


def assert_no_breaks(version, breaks):
  if found := list(breaks):
    pytest.fail(REMEDY.format(version, "\n  ".join(found)), pytrace=False)


@pytest.mark.slow
@pytest.mark.parametrize("version", RELEASED)
def test_public_names_and_signatures_are_kept(version):
  # Some tuples grew in 0.3.0, and cannot have the lengths of both releases.
  found = api.breaks(
    RELEASED[version]["api"], ROOT, tuple_lengths=version != "0.2.0"
  )
  assert_no_breaks(version, found)


def assert_new_names_are_listed(root, releases):
  new = api.list_names(api.read(root))
  new = new.difference(*map(api.list_names, releases))
  lines = (root / NEW_NAMES).read_text("utf-8").splitlines()
  listed = {line.partition("#")[0].strip() for line in lines} - {""}
  message = []
  if unlisted := sorted(new - listed):
    advice = (
      "These names are new and public, so every later release would have to "
      "keep them. Start each with an underscore, or move it into a private "
      f"package. If it has to be public, add its line to {NEW_NAMES}:"
    )
    message += [advice, *unlisted]
  if stale := sorted(listed - new):
    advice = f"These are not new public names. Remove them from {NEW_NAMES}:"
    message += [advice, *stale]
  if message:
    pytest.fail("\n".join(message), pytrace=False)


@pytest.mark.slow
def test_new_public_names_are_listed():
  assert_new_names_are_listed(ROOT, [x["api"] for x in RELEASED.values()])


@pytest.mark.parametrize(
  "module, source, name",
  [
    ("m", "class A: ...\ndef f(): ...\ndef _g(): ...", "ddiloco.m.f"),
    ("m", "class A:\n  field: int", "ddiloco.m.A.field"),
    ("other", "from ddiloco.m import A", "ddiloco.other"),
    ("__init__", "from ddiloco.m import A", "ddiloco.A"),
  ],
)
def test_a_name_is_listed_until_it_is_released(module, source, name, tmp_path):
  def write(path, text):
    (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / path).write_text(text)

  write("ddiloco/__init__.py", "")
  write("ddiloco/m.py", "class A: ...")
  write(NEW_NAMES, "# A comment.\n")
  releases = [api.read(tmp_path)]
  write(f"ddiloco/{module}.py", source)
  write("ddiloco/_private/m.py", "def f(): ...")
  with pytest.raises(pytest.fail.Exception, match=f"add its line.*\n{name}$"):
    assert_new_names_are_listed(tmp_path, releases)
  write(NEW_NAMES, name)
  assert_new_names_are_listed(tmp_path, releases)
  with pytest.raises(pytest.fail.Exception, match=f"Remove them.*\n{name}$"):
    assert_new_names_are_listed(tmp_path, [*releases, api.read(tmp_path)])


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
