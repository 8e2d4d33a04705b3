"""The manual defines the words that it uses, and needs no source to be read."""

import re

import pytest

from tests.manual.examples import PAGES, SITE, WRITTEN

GLOSSARY = "docs/explanation/glossary.md"
FOR_CONTRIBUTORS = "docs/ci.md", "docs/explanation/code_map.md"
FOR_USERS = [
  page
  for page in WRITTEN
  if page.startswith("docs/") and page not in FOR_CONTRIBUTORS
]


@pytest.mark.parametrize("page", FOR_USERS)
def test_no_page_for_users_links_into_the_package(page):
  private = ("ddiloco/", "tests/", "experiments/_")
  assert not [x for x in SITE["linked"](page) if x.startswith(private)]


def test_other_pages_use_every_term_of_the_glossary():
  _, _, *rows = re.findall(r"^\| (.+?) \|", PAGES[GLOSSARY], re.M)
  terms = [term for row in rows for term in row.split(", ")]
  text = " ".join(" ".join(PAGES[x].split()) for x in PAGES if x != GLOSSARY)
  assert len(terms) > 40
  assert not [x for x in terms if not re.search(rf"(?i)\b{x}", text)]


def test_the_written_manual_has_at_most_40000_words():
  pages = [x for x in WRITTEN if x.startswith("docs/")]
  pages += ["README.md", "CONTRIBUTING.md"]
  assert sum(len(PAGES[x].split()) for x in pages) <= 40_000


@pytest.mark.parametrize("page", WRITTEN)
def test_a_page_has_the_fields_terms_and_no_placeholder_for_the_source(page):
  odd = r"\b(un)?like data|takes? a version|gradient sizes|HOST/PATH"
  assert not re.search(odd, " ".join(PAGES[page].split()))
