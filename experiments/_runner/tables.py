"""The Markdown tables of a study's measured values and settings."""

import math
import statistics
from collections.abc import Iterable, Sequence
from typing import Any

from ..study import Study
from . import corpora, differences, settings
from . import labels as labels_lib
from . import points as points_lib
from .columns import COLUMNS, MINOR_COLUMNS, RARE_COLUMNS
from .points import Results, by_point
from .verdicts import describe_differences, gap_percent


def table(head: Sequence[str], rows: Iterable[Sequence[Any]]) -> str:
  """A Markdown table."""
  lines = [head, ["---"] * len(head), *rows]
  return "".join(f"| {' | '.join(map(_cell, line))} |\n" for line in lines)


def _cell(value: Any) -> str:
  return str(value).replace("|", "\\|").replace("\n", " ")


def numbers(study: Study, results: Results, *, is_brief: bool = False) -> str:
  """The table of a study's points: means over the seeds.

  A brief one has the main columns, and those that the claims are about.
  """
  values = {what: by_point(results, what) for what in COLUMNS}
  hidden = {*RARE_COLUMNS, *(MINOR_COLUMNS if is_brief else ())}
  for what in hidden - {claim.what for claim in study.claims}:
    del values[what]
  if not corpora.describe_repeats(results):
    del values[corpora.KEY]
  shown = [what for what, points in values.items() if points]
  seeds = by_point(results, "seed")
  head = [*dict(next(iter(seeds))), "seeds", *(COLUMNS[x][0] for x in shown)]
  losses = points_lib.group_with_diverged(results, "loss")
  rows, unequal = [], []
  for point in seeds:
    ours = losses.get(point, {})
    count = str(len(seeds[point]))
    if diverged := list(ours.values()).count(math.inf):
      count += f" ({diverged} diverged)"
    row: list[Any] = [*(label for _, label in point), count]
    for what in shown:
      known = values[what].get(point, {}).values()
      row.append(COLUMNS[what][1](statistics.fmean(known)) if known else "")
    if study.baseline:
      others = {axis: x for axis, x in point if axis != study.tuned}
      others |= study.baseline
      theirs = points_lib.select_best(results, "loss", others)
      is_other = points_lib.find_best_point(results, "loss", others) != point
      compared = is_other and theirs.keys() & ours.keys()
      if math.inf in (*ours.values(), *theirs.values()):
        compared = False
      row.append(gap_percent(ours, theirs) if compared else "")
      unequal.append(describe_differences(results, "loss", dict(point), others))
    rows.append(row)
  if study.baseline:
    head.append(f'loss vs. "{labels_lib.described(study.baseline)}"')
  if any(unequal):
    head.append("other differences from it")
    rows = [[*row, x] for row, x in zip(rows, unequal, strict=True)]
  return table(head, rows)


def write_settings(study: Study, results: Results) -> str:
  """What the runs' configs were, and the values that were derived."""
  if "settings" not in results:
    return ""
  common, points = results["settings"]["common"], results["settings"]["points"]
  text = "\n## Settings\n\n"
  rows: dict[tuple[str, str], None] = {}
  for point in points:
    labels = {k: x for k, x in point["labels"].items() if k != study.tuned}
    if keys := {k: x for k, x in point["keys"].items() if k not in study.grid}:
      rows[", ".join(labels.values()) or "all", settings.listed(keys)] = None
  shared = {key: x for key, x in common.items() if key not in study.grid}
  text += (
    "Every run has the following settings, except where its name, its "
    "algorithm or a table below changes them:\n\n"
    f"{settings.listed(shared)}.\n"
  )
  if rows:
    text += f"\n{table(['run', 'settings that differ'], rows)}"
  if then := results["settings"].get("then"):
    text += f"\nEach run then continues with {settings.listed(then)}.\n"
  for line in differences.list_departures(study, points):
    text += f"\n{line}.\n"
  return text + _derived_table(results)


def _derived_table(results: Results) -> str:
  """The derived values of each point; by seed where seeds differ."""
  runs = [run for run in results["runs"] if run.get("recipe")]
  keys = list(dict.fromkeys(key for run in runs for key in run["recipe"]))
  points: dict[str, dict[int, tuple[str, ...]]] = {}
  for run in runs:
    chosen = run["recipe"]
    cells = (settings.shown(chosen[k]) if k in chosen else "" for k in keys)
    name = ", ".join(run["labels"].values())
    points.setdefault(name, {})[run["seed"]] = tuple(cells)
  rows: list[tuple[str, ...]] = []
  for name, seeds in points.items():
    if len(distinct := set(seeds.values())) == 1:
      rows.append((name, *distinct.pop()))
    elif len(seeds) > 10:
      chosen = list(seeds.values())
      for x in sorted(distinct):
        rows.append((f"{name}, {chosen.count(x)} seeds", *x))
    else:
      rows += [(f"{name}, seed {seed}", *x) for seed, x in seeds.items()]
  head = ["run", *(f"`{key}`" for key in keys)]
  if not rows:
    return ""
  text = f"\nThese values were derived:\n\n{table(head, rows)}"
  if any("" in row[1:] for row in rows):
    text += "\nWhere a cell is empty, the settings above apply instead.\n"
  return text
