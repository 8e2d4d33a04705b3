"""The pages of the site: the manual, and all that it links to.

MkDocs calls `on_files`. Every file keeps the path that it has in the
repository, so that a link is good in both.
"""

import pathlib
import posixpath
import re

ROOT = pathlib.Path(__file__).parents[1]
# A Markdown link to another file; its group is the path.
_LINK = re.compile(r"\]\((?!\w+:)([^)#]+)")


def linked(page: str) -> list[str]:
  """What a page of the repository links to, as paths from the root."""
  text = (ROOT / page).read_text(encoding="utf-8")
  folder = posixpath.dirname(page)
  return [
    posixpath.normpath(posixpath.join(folder, path))
    for path in _LINK.findall(text)
  ]


def reached() -> list[str]:
  """The manual's pages and all they link to: pages, figures and sources."""
  paths = ["README.md", "launch/scripts/README.md"]
  paths += sorted(
    page.relative_to(ROOT).as_posix() for page in ROOT.glob("docs/**/*.md")
  )
  for path in paths:  # which grows on the way
    if path.endswith(".md"):
      paths += [new for new in dict.fromkeys(linked(path)) if new not in paths]
  return paths


def on_files(files, config):
  """Replaces what MkDocs finds in docs/ by the pages of the site."""
  from mkdocs.structure.files import File

  for file in list(files):
    if file.src_dir == config.docs_dir:  # others are the theme's
      files.remove(file)
  for path in (*reached(), *config.extra_css, *config.extra["polyfills"]):
    if (ROOT / path).is_file():  # MkDocs names a link that leads nowhere
      files.append(File.generated(config, path, abs_src_path=str(ROOT / path)))
  return files
