"""The manual shows the example extensions as they are tested."""

import pathlib

import pytest

from ddiloco import extensions
from ddiloco.config import _functions
from tests.extensions.examples import INVERSE_SQRT, MEDIAN, ROW_INT8, SIGNUM

ROOT = pathlib.Path(__file__).parents[2]
PAGE = (ROOT / "docs/how-to/extending.md").read_text("utf-8")


@pytest.mark.parametrize("name", [MEDIAN, ROW_INT8, SIGNUM, INVERSE_SQRT])
def test_an_example_is_short_and_shown_in_full(name):
  module = name.partition(":")[0].replace(".", "/")
  source = (ROOT / f"{module}.py").read_text("utf-8")
  assert len(source.splitlines()) < 30
  assert f"```python\n{source}```" in PAGE and f"={name}\n" in PAGE


def test_every_key_and_protocol_is_listed():
  reference = (ROOT / "docs/reference/api.md").read_text("utf-8")
  assert all(f"`{key}`" in PAGE for key in _functions.KEYS)
  assert all(f"| `{name}` |" in reference for name in extensions.__all__)
