"""The page with a row for each of the paper's tables and figures."""

import functools
import json
import pathlib
from collections.abc import Iterable

from ddiloco.report import _line_charts

from .. import _points, pages
from ..study import Claim
from . import sizes
from .items import (
  HEADLINE,
  ITEMS,
  LARGE_HEADLINE,
  SHORT_RUNS,
  Calculation,
  Conditions,
  Item,
)

FILE, _SIZES_FILE = "paper.md", "paper_sizes.svg"
_LARGE_GAP = 100  # percent
_HEAD = (
  "item",
  "the paper finds",
  "its conditions",
  "our conditions",
  "we measure",
  "bound",
  "verdict",
  "study (core minutes)",
)
_FIGURE = """\
![Loss against time for eight learners and for data-parallel training, with \
and without failures](headline_curves.svg)

"""
_PAGE = """\
# The paper's tables and figures

{figure}We repeat the experiments of the
[Decoupled DiLoCo paper](https://arxiv.org/abs/2604.21428) with small models on
a CPU, and compare held-out losses instead of benchmark scores. This command
draws the small headline's loss curves, in about 15 minutes on two cores:

    ddiloco study headline --seeds=1 --output=runs/paper

H is 24 and tau is 2, unless the conditions say otherwise. Each figure is a mean
over the seeds, with its 95% interval. A claim is undecided if that interval
includes its bound. A study's page has its other claims.
{note}
## The headline, with ddiloco's defaults

{headline}
## The paper's experiments, with its method

That is RDA, Nesterov momentum and 16-bit updates, without the spectral step.
Figures 12, 14 and 15 have our defaults. Data repeats only at 650 tokens per
parameter.

{items}
## Size or error?

![The gap to data-parallel training against model size]({sizes_file})

The [DiLoCo scaling laws](https://arxiv.org/abs/2503.09799) find a gap that
grows as models shrink. Their data and tokenizer differ from ours, so only the
trend compares.{checks}

## Runs that are much shorter than the paper's

{short}
`ddiloco study NAME --output=runs/paper` makes one row. The name `paper` writes
this page for your results. It runs all studies but `headline_1m`, which takes
hours, and `geo`, which needs root. Studies share runs, so together they take
fewer minutes than their sum. Figures 1 to 4 and 11 have no row.
"""


def render(folder: pathlib.Path | None = None) -> str:
  """The index of the results in an output folder, or of the published ones."""

  def tabulate(items: Iterable[Item | Calculation]) -> str:
    rows = [
      _describe_calculation(item, folder)
      if isinstance(item, Calculation)
      else _describe_study(item, folder)
      for item in items
    ]
    return pages.table(_HEAD, rows)

  tables = {
    "headline": tabulate((*LARGE_HEADLINE, *HEADLINE)),
    "items": tabulate(ITEMS),
    "short": tabulate(SHORT_RUNS),
  }
  is_quick = any(pages.TOO_SHORT in table for table in tables.values())
  runs = (_read_results("headline", folder) or {}).get("runs", ())
  return _PAGE.format(
    figure=_FIGURE * any("curve" in run for run in runs),
    note=f"\n{pages.QUICK_NOTE}\n" * is_quick,
    sizes_file=_SIZES_FILE,
    checks=_describe_checks(folder),
    **tables,
  )


def name_output(item: Calculation) -> str:
  """The file of an output folder that holds what a calculation printed."""
  return f"{item.arguments[0]}.txt"


def _describe_calculation(
  item: Calculation, folder: pathlib.Path | None
) -> tuple[str, ...]:
  command = f"`ddiloco {' '.join(item.arguments)}`"
  if folder is None:
    link = f"[{command}](../{item.arguments[0]}/README.md)"
    result = item.figure, "", item.verdict, link
  elif (folder / name_output(item)).exists():
    link = f"[the whole table]({name_output(item)})"
    result = link, "", "not judged", command
  else:
    result = "", "", pages.MISSING, command
  return item.name, item.finding, str(item.conditions), "the same", *result


def _describe_study(item: Item, folder: pathlib.Path | None) -> tuple[str, ...]:
  name, position, _ = item.source
  results = _read_results(name, folder)
  claim = pages.load(name)[0].claims[position]
  figure, verdict, mean = pages.assess(results, claim)
  paper = item.name, item.finding, str(item.conditions)
  if results is None or verdict == pages.MISSING:
    return *paper, "", "", "", pages.MISSING, name
  if "one seed" in figure:
    verdict += " with one seed"
  elif pages.judge(results, claim)[1] == pages.NOISE:
    verdict = "undecided"
  bound = pages.bound(claim)
  if mean is not None and claim.over is not None:
    figure = _describe_gap(results, claim)
    if claim.above >= _LARGE_GAP:
      bound = f"above {_describe_factor(claim.above)}"
  return (
    *paper,
    str(item.live_conditions or _read_conditions(item, results, claim)),
    f"{item.measure} {figure}",
    bound,
    pages.TOO_SHORT if results.get("quick") else verdict,
    f"[{name}]({name}.md) ({pages.cost(results)})",
  )


def _describe_gap(results: pages.Results, claim: Claim) -> str:
  """As in "+1.1% ± 1.5", or as a factor if the difference is large."""
  gap = pages.gap_percent(
    _points.select_best(results, claim.what, claim.of),
    _points.select_best(results, claim.what, claim.over or claim.of),
  )
  if gap.mean >= _LARGE_GAP:
    return _describe_factor(gap.mean)
  return f"{gap.mean:+.1f}%" + f" ± {gap.high - gap.mean:.1f}" * (gap.n > 1)


def _describe_factor(percent: float) -> str:
  rounded = float(f"{1 + percent / 100:.2g}")
  return f"{rounded:g} times"


def _read_conditions(
  item: Item, results: pages.Results, claim: Claim
) -> Conditions | str:
  """The conditions that the results have recorded for a claim's runs."""
  if "settings" not in results:
    return "not recorded"
  keys = results["settings"]["common"] | next(
    point["keys"]
    for point in results["settings"]["points"]
    if claim.of.items() <= point["labels"].items()
  )
  tokens, parameters = keys.get("stop.tokens"), item.source.parameters
  return Conditions(
    item.learners or keys["learners.count"],
    _line_charts.format_count(parameters),
    (tokens or 0) / parameters,
    keys["sync.interval_steps"],
    keys["sync.overlap_steps"],
  )


def _describe_checks(folder: pathlib.Path | None) -> str:
  text = ""
  if _read_results("model_size", folder):
    text += " [model_size](model_size.md) has their tokens per parameter."
  claim = pages.load("reference")[0].claims[0]
  results = _read_results("reference", folder)
  if results and pages.assess(results, claim).mean is not None:
    figure = _describe_gap(results, claim)
    text += (
      "\nIn Table 2's run without failures, our engine's loss differs from "
      f"that of an [independent implementation](reference.md) by {figure}."
    )
  return text


def _read_results(
  name: str, folder: pathlib.Path | None
) -> pages.Results | None:
  if folder is None:
    return pages.published(name)
  path = folder / f"{name}.json"
  return json.loads(path.read_text("utf-8")) if path.exists() else None


def write(folder: pathlib.Path, *, published: bool = False) -> None:
  """Writes the index of a folder's results, or of the published ones."""
  source = None if published else folder
  plot = sizes.draw(functools.partial(_read_results, folder=source))
  (folder / _SIZES_FILE).write_text(plot, "utf-8")
  (folder / FILE).write_text(render(source), "utf-8")


def publish(folder: pathlib.Path) -> None:
  """Writes the pages of all published results, and this index of them."""
  pages.write_published_pages(folder)
  write(folder, published=True)
