"""The site's search works from the disk, without a request to any host."""

import subprocess
import sys

import pytest

from tests.live.processes import ROOT
from tests.report.browser import start_browser

pytestmark = [pytest.mark.soak, pytest.mark.long]

SEARCH = """
const box = document.querySelector("[data-md-component=search-query]");
box.focus();
box.value = "quorum";
box.dispatchEvent(new KeyboardEvent("keyup"));
return document.querySelectorAll(".md-search-result__link").length;
"""


def test_the_search_finds_a_word(tmp_path):
  pytest.importorskip("material")
  build = [sys.executable, "-m", "mkdocs", "build", "-d", tmp_path / "site"]
  subprocess.run(build, cwd=ROOT, check=True)
  with start_browser(tmp_path) as browser:
    browser.open(tmp_path / "site/index.html")
    assert browser.wait_for("results", SEARCH) > 5
    # No host name resolves in this browser, so a request would be an error.
    assert browser.list_errors() == []
