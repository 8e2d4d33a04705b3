"""Finds the pages of the manual, and the examples in them."""

import dataclasses
import pathlib
import re
import runpy

ROOT = pathlib.Path(__file__).parents[2]
SITE = runpy.run_path(str(ROOT / "docs" / "pages.py"))
PAGES = {
  path: (ROOT / path).read_text(encoding="utf-8")
  for path in SITE["reached"]()
  if path.endswith(".md") and (ROOT / path).exists()
}
# Programs write these pages, from docstrings and from results.
_GENERATED = re.compile(
  r"docs/reference/(commands|config|metrics|signatures)\.md"
  r"|experiments/(\w+/)?results/.*|experiments/perf/README\.md"
)
WRITTEN = [page for page in PAGES if not _GENERATED.fullmatch(page)]
_EXAMPLE = re.compile(
  r"^(?P<indent> *)```(?P<language>\w*)\n(?P<block>(?s:.*?))^ *```"
  r"|^    (?P<line>(?:.*\\\n)*.*\S)",
  re.MULTILINE,
)


@dataclasses.dataclass(frozen=True)
class Example:
  text: str
  language: str
  line: int


def parse(page: str) -> list[Example]:
  """Each fenced block and each indented line, except for blocks of `text`."""
  found = []
  for match in _EXAMPLE.finditer(page):
    line = page.count("\n", 0, match.start()) + 1
    if match["line"]:
      joined = re.sub(r" *\\\n *", " ", match["line"].strip())
      found.append(Example(joined, "sh", line))
    elif match["language"] != "text":
      block = re.sub(f"(?m)^{match['indent']}", "", match["block"])
      found.append(Example(block, match["language"] or "sh", line))
  return found


def find(page: str, words: str) -> str:
  """The text of a page's only example that has these words."""
  (text,) = {x.text for x in parse(PAGES[page]) if words in x.text}
  return text
