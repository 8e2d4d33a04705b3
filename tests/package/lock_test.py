"""The lock agrees with setup.py, and installs use it whenever they can."""

import ast
import importlib.metadata
import os
import re
import subprocess
import sys
import sysconfig
import venv
import zipfile

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.layering_test import ROOT, imports

OWN = ("ddiloco", "launch", "experiments", "tests", "docs")
# Modules whose package has another name.
PACKAGES = {
  "PIL": "pillow",
  "absl": "absl-py",
  "google": "google-auth",
  "orbax": "orbax-checkpoint",
  "yaml": "pyyaml",
}


def read_lock():
  lines = (ROOT / "requirements.lock").read_text().splitlines()
  return [Requirement(x) for x in lines if not x.startswith("#")]


def read_declared():
  """The requirements of setup.py, which `make` installs whenever it changes."""
  return [Requirement(x) for x in importlib.metadata.requires("ddiloco")]


def test_the_lock_has_only_names_and_exact_versions():
  locked = read_lock()
  assert len(locked) > 100
  for pin in locked:
    assert pin.url is None and re.fullmatch(r"==[\w.]+", str(pin.specifier))


def test_the_lock_satisfies_the_declared_ranges():
  versions = {
    pin.name: str(pin.specifier).removeprefix("==")
    for pin in read_lock()
    if not pin.marker or pin.marker.evaluate()
  }
  extras = re.search("LOCKED_EXTRAS := (.+)", (ROOT / "Makefile").read_text())
  for wanted in read_declared():
    if not wanted.marker or any(
      wanted.marker.evaluate({"extra": x}) for x in extras[1].split()
    ):
      version = versions.get(canonicalize_name(wanted.name))
      assert version and version in wanted.specifier, f"{wanted}: make lock"


@pytest.mark.slow
def test_every_imported_package_is_declared():
  imported = {
    name.partition(".")[0]
    for folder in OWN
    for path in (ROOT / folder).rglob("*.py")
    for _, name in imports(ast.parse(path.read_text("utf-8")))
  } - {"", *OWN, *sys.stdlib_module_names}
  imported.remove("torchft")  # The Makefile installs it for an older Python.
  needed = {canonicalize_name(PACKAGES.get(x, x)) for x in imported}
  assert "scipy" in needed
  assert needed - {canonicalize_name(x.name) for x in read_declared()} == set()


@pytest.mark.parametrize(
  "path, words",
  [
    ("setup.py", 'python_requires=">={}"'),
    ("README.md", "Python {}"),
    ("Dockerfile", "FROM python:{}-"),
    ("launch/scripts/skypilot.sh", "--python {} "),
    ("launch/scripts/tpu_vm.sh", "--python {} "),
  ],
)
def test_every_install_has_the_same_python(path, words):
  version = (ROOT / ".python-version").read_text().strip()
  assert words.format(version) in (ROOT / path).read_text()


def write_wheel(folder, version):
  info = f"example-{version}.dist-info"
  path = folder / f"example-{version}-py3-none-any.whl"
  with zipfile.ZipFile(path, "w") as wheel:
    metadata = f"Metadata-Version: 2.1\nName: example\nVersion: {version}\n"
    wheel.writestr(f"{info}/METADATA", metadata)
    wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true")
    wheel.writestr(f"{info}/RECORD", "")


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.parametrize(
  "locked, wanted, installed, warned",
  [
    ("1.0", "example", ["1.0"], False),
    ("1.5", "example", ["2.0"], True),
    ("1.0", "absent", [], False),
  ],
)
def test_only_a_missing_version_makes_an_install_leave_the_lock(
  locked, wanted, installed, warned, tmp_path
):
  write_wheel(tmp_path, "1.0")
  write_wheel(tmp_path, "2.0")
  (tmp_path / "lock").write_text(f"example=={locked}\n")
  venv.create(tmp_path / "env", symlinks=True)
  (packages,) = tmp_path.glob("env/lib/*/site-packages")
  (packages / "pip").symlink_to(f"{sysconfig.get_path('purelib')}/pip")
  index = "--no-index", f"--find-links={tmp_path}"
  result = subprocess.run(
    [ROOT / ".ci/install", tmp_path / "env", *index, wanted],
    env=os.environ | {"LOCK": str(tmp_path / "lock")},
    capture_output=True,
    text=True,
  )
  found = importlib.metadata.distributions(path=[str(packages)])
  assert [x.version for x in found] == installed, result.stderr
  assert result.returncode == (0 if installed else 1)
  assert result.stdout == "  pip: packages installed: 1\n" * len(installed)
  assert (f"the locked example=={locked}" in result.stderr) == warned


def run_stages(folder, *stages):
  """Runs `.ci/run` with a `make` that prints its arguments, and fails lint."""
  script = '#!/bin/sh\necho "make $*" >&2\n[ "$1" != lint ]\n'
  (folder / "make").write_text(script)
  (folder / "make").chmod(0o755)
  return subprocess.run(
    [ROOT / ".ci/run", *stages],
    env=os.environ | {"PATH": f"{folder}{os.pathsep}{os.environ['PATH']}"},
    capture_output=True,
    text=True,
  )


def test_ci_shows_the_warnings_of_the_install_beside_lint(tmp_path):
  result = run_stages(tmp_path, "lint", "gpu")
  assert result.stderr.index("/gpu/.installed") < result.stderr.index(
    "test-gpu"
  )
  assert result.returncode == 1
  assert "/gpu/.installed" not in run_stages(tmp_path, "lint").stderr


def test_ci_times_each_stage_and_fails_if_one_does(tmp_path):
  result = run_stages(tmp_path, "lint", "docs")
  rows = re.findall(r"^(\w+) +\d+ s  (\w+)$", result.stdout, re.MULTILINE)
  assert rows == [("lint", "FAILED"), ("docs", "passed")]
  assert result.returncode == 1
  assert run_stages(tmp_path, "docs").returncode == 0
  misspelt = run_stages(tmp_path, "docs", "tset")
  assert (misspelt.returncode, misspelt.stdout) == (2, "")


def test_the_extra_for_pytorch_keeps_the_installed_release():
  extra = re.search(r'"torch": (\[.*\])', (ROOT / "setup.py").read_text())[1]
  assert "torch" in ast.literal_eval(extra)
  assert " torch==" in (ROOT / "Makefile").read_text(), "the tests' is exact"
