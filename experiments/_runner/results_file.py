"""Assembles a study's JSON file: its claims, its settings and its runs."""

import json
import math
import pathlib
from typing import Any

from .. import study
from . import (
  catalogue,
  claims,
  differences,
  kept_runs,
  run_flags,
  study_file,
  verdicts,
)
from . import settings as settings_lib
from .jobs import outputs


def format_json(head: dict[str, Any], runs: list[kept_runs.Record]) -> str:
  """The results as JSON, with a line for each run."""
  first = ",\n".join(f'"{key}": {json.dumps(x)}' for key, x in head.items())
  lines = ",\n".join(map(json.dumps, runs))
  return f'{{{first}, "runs": [\n{lines}\n]}}\n'


def list_fixed_claims(
  name: str,
  of: study.Study,
  wanted: list[study.Run],
  folder: pathlib.Path,
  earlier: kept_runs.Kept,
  reusable: dict[tuple[str, int], kept_runs.Record],
) -> list[dict[str, Any]]:
  """The claims that were stated before their runs could decide them."""
  # Studies that share a folder share runs, so all their claims are noted now.
  for other in () if study_file.is_path(name) else catalogue.names():
    for claim in catalogue.load(other)[0].claims:
      claims.first_stated(folder, other, claim)
  made = outputs.find_finished(folder)
  published = catalogue.published(name) or {}
  finished = [(-math.inf, kept) for kept in earlier.runs]
  for run in wanted:
    if kept := reusable.get((run.told, run.seed)):
      finished.append((-math.inf, kept | {"labels": run.labels}))
    elif workdir := made.get((run.told, run.seed)):
      ended_s = outputs.read(workdir / "study.json")["ended_unix_s"]
      finished.append((ended_s, study.summarize(workdir, run)))
  fixed = []
  for claim in of.claims:
    stated_s = claims.first_stated(folder, study_file.short_name(name), claim)
    known = {"runs": [kept for ended_s, kept in finished if ended_s < stated_s]}
    is_open = verdicts.judge(known, claim)[1] == verdicts.MISSING
    if is_open or claims.is_fixed(published, claim):
      fixed.append(claims.record(claim))
  return fixed


def record_settings(
  of: study.Study,
  wanted: list[study.Run],
  runs: list[kept_runs.Record],
  earlier: kept_runs.Kept,
) -> dict[str, Any]:
  """The settings of each measured point, as its first seed had them."""
  points, seen = [], []
  for kept in runs:
    if (labels := kept["labels"]) in seen:
      continue
    seen.append(labels)
    if old := earlier.outdated.get(tuple(labels.items())):
      points.append((labels, old.config, kept.get("recipe", {})))
      continue
    run = next(
      x
      for x in (*wanted, *earlier.planned)
      if (x.labels, x.seed) == (labels, kept["seed"])
    )
    arguments = run.arguments
    if run.seconds:
      arguments = run_flags.with_budget(arguments, kept["budget"])
    points.append(
      (labels, run_flags.resolve(arguments), kept.get("recipe", {}))
    )
  then = wanted[0].then if of.then else ()
  settings = settings_lib.record(
    points, run_flags.resolve(then) if then else None
  )
  compared = differences.record(of, [point[:2] for point in points])
  for point, more in zip(settings["points"], compared, strict=True):
    point |= more
    if old := earlier.outdated.get(tuple(point["labels"].items())):
      given = point["given"].items()
      special = differences.select_special(point["given"])
      point["given"] = {k: x for k, x in given if k not in special}
      point["given"] |= old.special
  return settings
