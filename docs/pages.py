"""The pages of the site: the manual, its links, and two generated pages.

MkDocs calls `on_files`. Every file keeps the path that it has in the
repository, so that a link is good in both.
"""

import ast
import importlib.util
import pathlib
import posixpath
import re
import textwrap
import typing

from ddiloco import _cli, configs
from ddiloco.config import Config
from ddiloco.config.keys import KEYS, Key, shown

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


def commands() -> str:
  """The page of all commands, from the docstrings of their modules."""
  page = (
    "# Commands\n\n`ddiloco COMMAND --help` lists a command's flags. "
    "`python -m ddiloco COMMAND` is the same as `ddiloco COMMAND`.\n\n"
    "`--config` takes a file or one of the shipped configs: "
    f"{', '.join(f'`{name}`' for name in configs.names())}. A variant may "
    "follow a colon, as in `--config=quickstart:diloco`.\n"
  )
  for purpose, group in _cli.COMMANDS.items():
    page += f"\n## {purpose}\n"
    for name in group:
      path = pathlib.Path(importlib.util.find_spec(_cli.module_of(name)).origin)
      page += f"\n### ddiloco {name}\n\n{_markdown(_docstring(path))}\n"
  page += "\n## Scripts of a checkout\n"
  for path in sorted((ROOT / "experiments").rglob("*.py")):
    module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
    if f"python -m {module}" in (docstring := _docstring(path)):
      page += f"\n### {module}\n\n{_markdown(docstring)}\n"
  return page


def _docstring(path: pathlib.Path) -> str:
  return ast.get_docstring(ast.parse(path.read_text("utf-8"))) or ""


def _markdown(docstring: str) -> str:
  """A docstring whose examples and lists Markdown recognises."""
  paragraphs = re.sub(r"\n(?=  1\. )", "\n\n", docstring).split("\n\n")
  return "\n\n".join(
    textwrap.indent(paragraph, "  ")
    if paragraph.startswith(("  python ", "  ddiloco "))
    else paragraph
    for paragraph in paragraphs
  )


def configuration() -> str:
  """The page of all configuration keys, with a table for each group."""
  page = (
    "# Configuration\n\nEvery key can be set on the command line, as in "
    "`--config.sync.overlap_steps=4`. Those marked * may change when a run is "
    "resumed. In the last column, `x` stands for the value, or for each entry "
    "of a tuple. A key with a condition must keep its default unless that "
    "condition holds. [Choose settings](how-to/settings.md) gives advice.\n"
  )
  groups: dict[str, list[Key]] = {}
  for name, key in KEYS.items():
    groups.setdefault(name.rpartition(".")[0], []).append(key)
  types = typing.get_type_hints(Config)
  for group, keys in groups.items():
    about = types[group].__doc__ if group else Config.__doc__
    page += f"\n## {group or 'run'}\n\n{about}\n\n"
    page += "| key | default | description | allowed values |\n"
    page += "| --- | --- | --- | --- |\n"
    page += "".join(_row(key) for key in keys)
  return page


def _row(key: Key) -> str:
  """The line of a key in its group's table."""
  allowed = f"`{key.bound}`" if key.bound else ""
  if key.choices:
    allowed = ", ".join(f"`{choice}`" for choice in key.choices)
  if key.when:
    allowed += f" only if `{key.when}`"
  name = f"`{key.name}`" + " *" * key.resumable
  cells = (name, f"`{shown(key.default)}`", key.about, allowed)
  return f"| {' | '.join(cells)} |\n"


def on_files(files, config):
  """Replaces what MkDocs finds in docs/ by the pages of the site."""
  from mkdocs.structure.files import File

  for file in list(files):
    if file.src_dir == config.docs_dir:  # others are the theme's
      files.remove(file)
  for path in (*reached(), *config.extra_css):
    if (ROOT / path).is_file():  # MkDocs names a link that leads nowhere
      files.append(File.generated(config, path, abs_src_path=str(ROOT / path)))
  for path, made in MADE.items():
    files.append(File.generated(config, path, content=made()))
  return files


MADE = {"docs/commands.md": commands, "docs/configuration.md": configuration}
