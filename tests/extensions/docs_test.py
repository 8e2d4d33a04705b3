"""The manual shows the example extensions as they are tested."""

import pathlib

import pytest

from ddiloco import extensions
from ddiloco.config import values
from tests.extensions.examples import (
  EAGER,
  INVERSE_SQRT,
  LATE_DISCOUNT,
  MEDIAN,
  POWER_SGD,
  PULL,
  ROW_INT8,
  SIGNUM,
  STALE_DISCOUNT,
)

ROOT = pathlib.Path(__file__).parents[2]
PAGE = (ROOT / "docs/how-to/extending.md").read_text("utf-8")


def read_example(name):
  path = name.partition(":")[0].replace(".", "/") + ".py"
  return path, (ROOT / path).read_text("utf-8")


@pytest.mark.parametrize(
  "name",
  [
    MEDIAN,
    ROW_INT8,
    SIGNUM,
    INVERSE_SQRT,
    LATE_DISCOUNT,
    STALE_DISCOUNT,
    POWER_SGD,
    PULL,
    EAGER,
  ],
)
def test_an_example_is_short_and_has_a_link_and_a_command(name):
  path, source = read_example(name)
  assert len(source.splitlines()) <= 50
  assert f"(../../{path})" in PAGE and f"={name}" in PAGE


def test_the_code_that_is_shown_is_the_code_that_is_tested():
  definition = read_example(MEDIAN)[1].rpartition("\n\n\n")[2]
  first_page = (ROOT / "docs/how-to/try-an-idea.md").read_text("utf-8")
  assert f"\n{definition}```" in first_page


def test_every_key_and_protocol_is_listed():
  reference = (ROOT / "docs/reference/signatures.md").read_text("utf-8")
  assert all(f"`{key}`" in PAGE for key in values.KEYS)
  assert all(f"### `{name}`\n" in reference for name in extensions.__all__)
