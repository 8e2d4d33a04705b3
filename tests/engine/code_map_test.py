"""The code map names functions and subjects that exist."""

import importlib
import operator
import pathlib
import re

from tests import subjects

ROOT = pathlib.Path(__file__).parents[2]
PAGE = (ROOT / "docs/explanation/code_map.md").read_text("utf-8")


def test_an_update_is_followed_through_at_most_15_functions():
  row = r"^\| \d+ \| \[`([\w.]+)`\]\(\.\./\.\./([\w/]+)\.py\)"
  steps = re.findall(row, PAGE, re.MULTILINE)
  assert 0 < len(steps) <= 15
  for name, path in steps:
    module = importlib.import_module(path.replace("/", "."))
    assert callable(operator.attrgetter(name)(module))


def test_the_methods_that_they_call_exist():
  sources = [x.read_text("utf-8") for x in ROOT.glob("ddiloco/**/*.py")]
  calls = re.findall(r"→ `(\w+)\.(\w+)`", PAGE)
  assert calls
  for owner, method in calls:
    # Up to the next class, which begins in the first column.
    definition = rf"^class {owner}\b(?:(?!^class ).)*^  def {method}\("
    assert any(re.search(definition, x, re.M | re.S) for x in sources), owner


def read_subjects():
  """Yields the private packages and the public modules of each row."""
  section = PAGE.partition("## Subjects")[2].partition("\n## ")[0]
  for private, public in re.findall(r"^\|.*\| (`.*) \|(.*)\|$", section, re.M):
    packages, layer = [], ""
    for name in re.findall(r"`([\w/]+)`", private):
      layer = name.rpartition("/")[0] or layer
      packages.append(f"ddiloco.{layer}.{name.rpartition('/')[2]}")
    yield packages, set(re.findall(r"`(\w+)`", public))


def test_the_table_of_subjects_agrees_with_their_docstrings():
  declared, rows = subjects.read(ROOT), list(read_subjects())
  assert sorted(x for packages, _ in rows for x in packages) == sorted(declared)
  for packages, public in rows:
    owned = {x for package in packages for x in declared[package].owns}
    assert public == {x.rpartition(".")[2] for x in owned}, packages
