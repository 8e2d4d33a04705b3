"""Chooses the figures of a study's page, and writes them with their data.

A page needs only their names, so nothing is drawn until they are written.
"""

import csv
import functools
import io
import math
import pathlib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple
from urllib.parse import quote

import numpy as np

from ddiloco.report import svg_charts

from ..studies._ablations import caveats
from ..study import Claim, Study
from . import labels as labels_lib
from . import points as points_lib
from . import study_file, verdicts
from .classes import is_instance
from .paper import effects
from .points import Results

SELECTED = "selected"  # in the results: the labels of the runs of --only
_SECONDS, _LOSS, _TOKENS = range(3)  # the columns of a run's curve
_LOSS_TITLE = "held-out loss"

Curves = Mapping[int, Sequence[Sequence[float]]]  # of one point, by seed


class Section(NamedTuple):
  """Figures that stand side by side, and the files of their data."""

  caption: str
  pictures: Mapping[str, Callable[[], str]]  # by their files' names
  data: Mapping[str, str]  # CSV, likewise


def plan(name: str, study: Study, results: Results) -> list[Section]:
  """Returns the figures for whichever runs the results have."""
  short = study_file.short_name(name)
  study, results = labels_lib.displayed(name, study, results)
  measured = [
    claim
    for claim in study.claims
    if is_instance(claim, effects.Effect) and verdicts.assess(results, claim)[0]
  ]
  sections = []
  if measured:
    sections.append(_plan_effects(short, measured, results))
  elif points_lib.by_point(results, "loss"):
    sections.append(_plan_losses(short, results))
  # If each seed draws another task, their curves have nothing in common.
  if not callable(study.keys.get("variant")):
    sections += _plan_curves(short, measured, results)
  return sections + list(_plan_timelines(short, study, results))


def show(sections: Iterable[Section]) -> str:
  """Returns the Markdown of the figures and their captions."""
  text = ""
  for caption, pictures, data in sections:
    images = (f"![{_describe_file(x)}]({quote(x)})" for x in pictures)
    links = "".join(f" [The data]({quote(x)}) is a CSV file." for x in data)
    text += f"{' '.join(images)}\n\n{caption}{links}\n\n"
  return text


def write(sections: Iterable[Section], folder: pathlib.Path) -> None:
  """Draws the figures, and writes them and their data."""
  for _, pictures, data in sections:
    files = {name: draw() for name, draw in pictures.items()} | dict(data)
    for name, text in files.items():
      (folder / name).write_text(text, "utf-8")


def _describe_file(name: str) -> str:
  kind = name.split(".")[-2]
  return f"Loss over {kind}" if kind in ("tokens", "time") else "Figure"


def _to_csv(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
  file = io.StringIO()
  writer = csv.writer(file, lineterminator="\n")
  writer.writerow(head)
  for row in rows:
    writer.writerow(round(x, 6) if isinstance(x, float) else x for x in row)
  return file.getvalue()


def _list_seeds(
  names: Sequence[str], values: Mapping[int, float]
) -> Iterator[Sequence[object]]:
  """Yields CSV rows. The mean of one seed has no interval."""
  mean, low, high, count = verdicts.interval(values.values())
  ends = (low, high) if count > 1 else ("", "")
  for seed, value in values.items():
    yield *names, seed, value, mean, *ends


def _plan_effects(
  short: str, measured: Sequence[Claim], results: Results
) -> Section:
  rows: list[svg_charts.Row] = []
  data: list[Sequence[object]] = []
  for claim in measured:
    item, label, finding = effects.describe(claim)
    caveat = results.get(caveats.KEY, {}).get(claim.text, "")
    ours, theirs = (
      points_lib.select_best(results, "loss", labels)
      for labels in (claim.of, claim.over or {})
    )
    if math.inf in (*ours.values(), *theirs.values()):
      rows.append(svg_charts.Row(label, "diverged"))
      continue
    gaps = {x: 100 * (ours[x] / theirs[x] - 1) for x in ours if x in theirs}
    gap = verdicts.interval(gaps.values())
    error = f" ± {gap.high - gap.mean:.2f}" if gap.n > 1 else " (one seed)"
    summary = f"{gap.mean:+.2f}{error}"
    rows.append(
      svg_charts.Row(label, summary, [*gaps.values()], gap[:3], caveat)
    )
    data += _list_seeds((label, item, finding, caveat), gaps)
  title = f"change in {_LOSS_TITLE}, %"
  head = "comparison", "item", "finding", "caveat", "seed", "percent"
  return Section(
    "A dot is the mean effect, a bar its 95% interval, and a tick one seed.",
    {
      f"{short}.svg": functools.partial(
        svg_charts.draw_rows, rows, title, marks_zero=True
      )
    },
    {f"{short}.csv": _to_csv((*head, "mean", "low", "high"), data)},
  )


def _plan_losses(short: str, results: Results) -> Section:
  rows: list[svg_charts.Row] = []
  data: list[Sequence[object]] = []
  for point, losses in points_lib.by_point(results, "loss").items():
    label = labels_lib.described(dict(point))
    mean = verdicts.interval(losses.values()).mean
    rows.append(
      svg_charts.Row(label, f"{mean:.4g}", [*losses.values()], [mean] * 3)
    )
    data += _list_seeds([label], losses)
  head = "run", "seed", "loss", "mean", "low", "high"
  return Section(
    "A dot is the mean final loss, and a tick one seed.",
    {
      f"{short}.svg": functools.partial(
        svg_charts.draw_rows, rows, _LOSS_TITLE, marks_zero=False
      )
    },
    {f"{short}.csv": _to_csv(head, data)},
  )


def summarize(curves: Curves) -> list[tuple[float, ...]]:
  """Returns tokens, mean seconds, and the mean, lowest and highest loss.

  Seeds evaluate at slightly different tokens, so all are interpolated at those
  of the first.
  """
  arrays = [np.array(curve, float) for curve in curves.values()]
  tokens = arrays[0][:, _TOKENS]
  seconds, losses = (
    np.stack([np.interp(tokens, x[:, _TOKENS], x[:, column]) for x in arrays])
    for column in (_SECONDS, _LOSS)
  )
  columns = seconds.mean(0), losses.mean(0), losses.min(0), losses.max(0)
  return [tuple(x) for x in np.stack([tokens, *columns], 1).tolist()]


def _group(
  names: Sequence[str], measured: Sequence[Claim]
) -> dict[str, list[str]]:
  """Divides runs among figures, so that compared runs share one."""
  if len(names) <= svg_charts.LINES_MAX:
    return {"": list(names)}
  bundles = [
    (effects.describe(x)[0], [(x.over or {})["run"], x.of["run"]])
    for x in measured
  ] or [("Part", [name]) for name in names]
  parts: dict[str, list[list[str]]] = {}
  for item, bundle in bundles:
    if not set(bundle) <= set(names):  # One curve alone compares nothing.
      continue
    own = parts.setdefault(item, [[]])
    if len({*own[-1], *bundle}) > svg_charts.LINES_MAX:
      own.append([])
    own[-1] += [x for x in bundle if x not in own[-1]]
  return {
    f"{item} {i}" if len(own) > 1 else item: part
    for item, own in parts.items()
    for i, part in enumerate(own, 1)
  }


def _plan_curves(
  short: str, measured: Sequence[Claim], results: Results
) -> Iterator[Section]:
  curves: dict[str, dict[int, Sequence[Sequence[float]]]] = {}
  for run in (x for x in results["runs"] if "curve" in x):
    name = labels_lib.described(run["labels"])
    curves.setdefault(name, {})[run["seed"]] = run["curve"]
  if not curves:
    return
  groups = _group(list(curves), measured)
  selected = map(labels_lib.described, results.get(SELECTED, ()))
  if 1 < len(chosen := [x for x in selected if x in curves]) < len(curves):
    groups = {"Selection": chosen, **groups}
  rows = [
    (name, seed, x[_TOKENS], x[_SECONDS], x[_LOSS])
    for name, seeds in curves.items()
    for seed, curve in seeds.items()
    for x in curve
  ]
  head = "run", "seed", "tokens", "seconds", "loss"
  caption = "A line is the mean over seeds, and its band spans all of them."
  data = {f"{short}.curves.csv": _to_csv(head, rows)}
  for title, names in groups.items():
    stem = ".".join(filter(None, [short, re.sub(r"\W+", "-", title.lower())]))
    lines = {name: summarize(curves[name]) for name in names}
    pictures = {
      f"{stem}.tokens.svg": functools.partial(_draw_over_tokens, lines),
      f"{stem}.time.svg": functools.partial(_draw_over_time, lines),
    }
    shown = re.sub(r"^(ddiloco|Also)\b.*", "Further comparisons", title)
    yield Section(f"{shown and f'{shown}. '}{caption}".strip(), pictures, data)
    caption, data = "", {}


def _draw_over_tokens(lines: Mapping[str, svg_charts.Line]) -> str:
  shown = {
    name: [(tokens / 1e6, *losses) for tokens, _, *losses in line]
    for name, line in lines.items()
  }
  return svg_charts.draw_lines(shown, "tokens, millions", _LOSS_TITLE)


def _draw_over_time(lines: Mapping[str, svg_charts.Line]) -> str:
  shown = {name: [x[1:] for x in line] for name, line in lines.items()}
  return svg_charts.draw_lines(shown, "simulated time, s", _LOSS_TITLE)


def _plan_timelines(
  short: str, study: Study, results: Results
) -> Iterator[Section]:
  """Runs that end before the study's window have no timeline."""
  runs = {
    labels_lib.described(run["labels"]): [
      np.divide(steps_ms, 1e3).tolist() for steps_ms in run["timeline"]
    ]
    for run in results["runs"]
    if run.get("timeline")
  }
  if runs:
    begin_s, end_s = study.timeline_s
    yield Section(
      "Each bar shows one learner's steps (green) and waits (orange) from "
      f"{begin_s} to {end_s} s.",
      {
        f"{short}.timelines.svg": functools.partial(
          svg_charts.draw_timelines, runs
        )
      },
      {},
    )
