"""Each page's examples work in their order. `-s` shows the commands."""

import contextlib

import pytest

from tests.manual import examples, steps
from tests.manual.pages import STEPS
from tests.manual.session import Session

pytestmark = [pytest.mark.live, pytest.mark.soak, pytest.mark.long]
RUNNABLE = [
  page
  for page, entries in STEPS.items()
  if any(isinstance(entry, steps.Run) for entry in entries)
]


@pytest.fixture(name="session")
def session_fixture(tmp_path):
  with contextlib.closing(Session(tmp_path)) as session:
    yield session


@pytest.mark.parametrize("page", RUNNABLE)
def test_the_examples_work(page, session):
  found = examples.parse(examples.PAGES[page])
  steps.perform(steps.pair(STEPS[page], found), session)


def test_a_failure_or_an_address_without_a_mock_ends_a_page(session):
  with pytest.raises(AssertionError, match="exit code 1 from false"):
    session.run("false; true")
  with pytest.raises(AssertionError, match="ZeroDivisionError"):
    session.execute("1 / 0")
  with pytest.raises(AssertionError, match="no mock"):
    session.run("echo s3://bucket/run")
  assert session.run("echo gs://BUCKET/run").strip() == session.cloud.exchange
