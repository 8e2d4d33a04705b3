"""The code map follows an update through a few functions that exist."""

import importlib
import operator
import pathlib
import re

PAGE = pathlib.Path(__file__).parents[2] / "docs/explanation/code_map.md"


def test_an_update_is_followed_through_at_most_15_functions():
  row = r"^\| \d+ \| \[`([\w.]+)`\]\(\.\./\.\./([\w/]+)\.py\)"
  steps = re.findall(row, PAGE.read_text(), re.MULTILINE)
  assert 0 < len(steps) <= 15
  for name, path in steps:
    module = importlib.import_module(path.replace("/", "."))
    assert callable(operator.attrgetter(name)(module))
