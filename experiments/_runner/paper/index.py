"""The page that says what repeats each of the paper's tables and figures."""

import collections
import json
import pathlib
from collections.abc import Sequence

from ...study import Claim
from .. import catalogue, overview, pages, tables, verdicts
from ..points import Results
from . import effects
from .items import ITEMS, Calculation, Item

FILE = "paper.md"
_HEAD = "item", "the paper finds", "command", "result"
_VERDICTS = {
  verdicts.HOLDS: "holding",
  verdicts.FAILS: "failing",
  verdicts.NOISE: "undecided",
  verdicts.MISSING: "not run",
}
_PAGE = """\
# The paper's tables and figures

We repeat the experiments of the
[Decoupled DiLoCo paper](https://arxiv.org/abs/2604.21428) with small models on
a CPU, and compare held-out losses instead of benchmark scores. So an ablation's
claim tests only the sign of an effect. It holds "only in direction" if the
paper gives a loss too, and our effect is less than half as large.
{note}
{table}
Add `--output=runs/paper` to a study's command. The name `paper` runs all of
these but `geo`, which needs root, and writes this page for your results.

Expect a larger gap to data-parallel training than the paper's models have. For
eight learners, the [DiLoCo scaling laws](https://arxiv.org/abs/2503.09799) find
1.1% at 2.4 B parameters, and 3.9% at 35 M.
"""


def render(folder: pathlib.Path | None = None) -> str:
  """The index of the results in an output folder, or of the published ones."""
  rows = []
  for item in ITEMS:
    if isinstance(item, Calculation):
      command = " ".join(item.arguments)
      result = _describe_calculation(item, folder)
    else:
      command, result = f"study {item.study}", _describe_study(item, folder)
    rows.append((item.name, item.finding, f"`ddiloco {command}`", result))
  table = tables.table(_HEAD, rows)
  note = f"\n{pages.QUICK_NOTE}\n" * (verdicts.TOO_SHORT in table)
  return _PAGE.format(note=note, table=table)


def name_output(item: Calculation) -> str:
  """The file of an output folder that holds what a calculation printed."""
  return f"{item.arguments[0]}.txt"


def _describe_calculation(
  item: Calculation, folder: pathlib.Path | None
) -> str:
  if folder is None:
    return f"[{item.result}](../{item.arguments[0]}/README.md)"
  if (folder / name_output(item)).exists():
    return f"[the whole table]({name_output(item)})"
  return verdicts.MISSING


def _describe_study(item: Item, folder: pathlib.Path | None) -> str:
  if folder is None and not (catalogue.RESULTS / f"{item.study}.md").exists():
    return "no published page"
  path = (folder or catalogue.RESULTS) / f"{item.study}.json"
  if not path.exists():
    return verdicts.MISSING
  results = json.loads(path.read_text("utf-8"))
  if results.get("quick"):
    return f"[{verdicts.TOO_SHORT}]({item.study}.md)"
  claims = catalogue.load(item.study)[0].claims
  counted = _count(results, [x for x in claims if not effects.is_ours(x)])
  if ours := _count(results, [x for x in claims if effects.is_ours(x)]):
    return f"[the paper's claims: {counted}]({item.study}.md); our own: {ours}"
  return f"[claims: {counted}]({item.study}.md)"


def _count(results: Results, claims: Sequence[Claim]) -> str:
  """Counts the claims by their verdicts; empty if there are none."""
  counts = collections.Counter(verdicts.judge(results, x)[1] for x in claims)
  parts = {x: f"{counts[x]} {word}" for x, word in _VERDICTS.items()}
  assessed = ((claim, verdicts.assess(results, claim)) for claim in claims)
  if short := sum(
    x.verdict == verdicts.HOLDS and effects.falls_short(claim, x.mean)
    for claim, x in assessed
  ):
    parts[verdicts.HOLDS] += f" ({short} of them {effects.IN_DIRECTION})"
  return ", ".join(text for verdict, text in parts.items() if counts[verdict])


def write(folder: pathlib.Path) -> None:
  """Writes the index of a folder's results."""
  (folder / FILE).write_text(render(folder), "utf-8")


def publish(folder: pathlib.Path) -> None:
  """Writes the pages of all published results, and this index of them."""
  overview.write_published_pages(folder)
  (folder / FILE).write_text(render(), "utf-8")
