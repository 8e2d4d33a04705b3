"""Chooses the published runs of other code that `--extend` keeps.

A cache key covers the code, so such a run is matched by its labels and its
seed instead. The runs of one point of the grid are averaged, so they must all
have the same settings. A point's settings are those that the results record
for its first seed, and a key that they lack has its default.
"""

import dataclasses
import shlex
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from ddiloco.config import Config, keys
from ddiloco.config.spelling import whole_number
from ddiloco.engine.version import code_version

from .. import study
from . import differences, run_flags, settings
from .points import Point, Results

Record = dict[str, Any]  # what the results hold of a run
MARK = "kept"  # the key that marks such a record
# Earlier results do not record all settings whose defaults have changed since.
OLDEST_VERSION = (0, 7, 0)


@dataclasses.dataclass(frozen=True)
class Published:
  """The settings of a published point, compared with today's."""

  config: Config
  # Its special keys that are no part of a config, such as `then`.
  special: Mapping[str, str]
  # For each key that differs, the published value and today's.
  changes: Mapping[str, tuple[str, str]]
  # Whether new runs must not join these. An edited corpus is a reason too.
  is_outdated: bool


@dataclasses.dataclass(frozen=True)
class Kept:
  """The published runs that stay in a study's results."""

  runs: Sequence[Record] = ()
  # What the study would run in their place today.
  planned: Sequence[study.Run] = ()
  outdated: Mapping[Point, Published] = dataclasses.field(default_factory=dict)

  def index(self, wanted: Sequence[study.Run]) -> dict[tuple[str, int], Record]:
    """Returns those that replace wanted runs, by the latter's key and seed."""
    kept = {_place(run): run for run in self.runs}
    places = ((run, (_point(run.labels), run.seed)) for run in wanted)
    return {(x.told, x.seed): kept[at] for x, at in places if at in kept}

  def add_to(self, of: study.Study, runs: Sequence[Record]) -> list[Record]:
    """Returns these runs and the kept ones, in the order of the grid."""
    if not self.runs:
      return list(runs)
    axes = {axis: list(map(str, values)) for axis, values in of.grid.items()}

    def position(run: Record) -> list[int]:
      labels = run["labels"].items()  # Budgets are an axis outside the grid.
      ranks = [axes[k].index(x) if k in axes else int(x) for k, x in labels]
      return [*ranks, run["seed"]]

    merged = {_place(run): run for run in (*self.runs, *runs)}
    return sorted(merged.values(), key=position)


def _point(labels: study.Labels) -> Point:
  return tuple(labels.items())


def _place(run: Record) -> tuple[Point, int]:
  return _point(run["labels"]), run["seed"]


def name_release(run: Record) -> str:
  """Returns the version of the code that made a run, without its digest."""
  return str(run.get("code_version") or "0.1.0").partition("+")[0]


def find_obstacle(of: study.Study, results: Results | None) -> str:
  """Says why no published run can be kept; empty if some may be."""
  if not results:
    return "it has no published runs"
  releases = {name_release(run) for run in results["runs"]}
  oldest = min(tuple(map(int, x.split("."))) for x in releases)
  if oldest < OLDEST_VERSION or "settings" not in results:
    return "its published runs are too old to record all of their settings"
  then = study.runs(of, of.tokens, 1)[0].then if of.then else ()
  today = settings.record_then(run_flags.resolve(then)) if then else None
  if today != results["settings"].get("then"):
    return "the second stage of its runs (`then`) has changed"
  return ""


def plan(
  of: study.Study, tokens: Sequence[int], results: Results
) -> list[study.Run]:
  """Returns today's runs for all seeds of the results."""
  return [
    run
    for seed in sorted({run["seed"] for run in results["runs"]})
    for run in study.runs(of._replace(first_seed=seed), tokens, 1)
  ]


def _find_firsts(results: Results) -> dict[Point, Record]:
  firsts: dict[Point, Record] = {}
  for run in results["runs"]:
    firsts.setdefault(_point(run["labels"]), run)
  return firsts


def compare(
  of: study.Study, planned: Sequence[study.Run], results: Results
) -> dict[Point, Published]:
  """Compares each published point that the study still has with today's."""
  firsts = _find_firsts(results)
  by_place = {(_point(run.labels), run.seed): run for run in planned}
  common, compared = results["settings"]["common"], {}
  for point in results["settings"]["points"]:
    first = firsts[_point(point["labels"])]
    if today := by_place.get(_place(first)):
      compared[_point(today.labels)] = _compare(of, today, first, common, point)
  return compared


def _compare(
  of: study.Study,
  today: study.Run,
  first: Record,
  common: settings.Keys,
  point: differences.Point,
) -> Published:
  arguments = today.arguments
  if today.seconds and "budget" in first:
    arguments = run_flags.with_budget(arguments, first["budget"])
  current = run_flags.resolve(arguments)
  config = settings.restore(current, common, point, first.get("recipe", {}))
  special = differences.select_special(point.get("given", {}))
  given = differences.list_given(of, today.labels)
  old = settings.list_in_effect(config) | special
  new = settings.list_in_effect(current) | differences.select_special(given)
  old["seconds"], new["seconds"] = first.get("seconds", 0), today.seconds
  pairs = {
    key: (settings.shown(old.get(key, "")), settings.shown(new.get(key, "")))
    for key in old | new
    # If only one side has a config key in effect, another key differs too.
    if key not in keys.KEYS or key in old.keys() & new.keys()
  }
  pairs.pop("recipe", None)  # It only chooses the values of other keys.
  pairs.pop("eval.every_rounds", None)  # Evaluations do not affect training.
  changes = {key: pair for key, pair in pairs.items() if pair[0] != pair[1]}
  has_other_inputs = (
    first["code_version"] == code_version() and first["told"] != today.told
  )
  return Published(config, special, changes, bool(changes) or has_other_inputs)


def choose(
  results: Results,
  compared: Mapping[Point, Published],
  wanted: Sequence[study.Run],
  renewed: Collection[tuple[str, int]],
) -> Kept:
  """Returns the published runs that the wanted ones do not replace.

  Args:
    results: the published ones.
    compared: what `compare` returned for them.
    wanted: the runs of this command.
    renewed: the cache keys and seeds of the runs that replace their published
      ones even if the settings are the same.
  """
  replaced = {
    (_point(x.labels), x.seed) for x in wanted if (x.told, x.seed) in renewed
  }
  asked = {_point(run.labels) for run in wanted}
  runs, outdated = [], {}
  for run in results["runs"]:
    point = _point(run["labels"])
    published = compared.get(point)
    if published is None or (published.is_outdated and point in asked):
      continue
    if _place(run) not in replaced:
      is_other = published.is_outdated or run["code_version"] != code_version()
      runs.append(run | {MARK: True} if is_other else run)
      if published.is_outdated:
        outdated[point] = published
  return Kept(runs, outdated=outdated)


def explain(
  results: Results, compared: Mapping[Point, Published], kept: Kept
) -> list[str]:
  """Returns a line on what is kept, and one for each outdated point."""
  releases = " and ".join(sorted(set(map(name_release, kept.runs))))
  count = f"--extend keeps {len(kept.runs)} published run(s), of {releases}."
  lines = [count] if kept.runs else []
  for point in dict.fromkeys(_point(x["labels"]) for x in results["runs"]):
    name = ", ".join(label for _, label in point)
    if point not in compared:
      lines.append(f'"{name}" is dropped, because the study no longer has it.')
    elif compared[point].is_outdated:
      what = "keeps its" if point in kept.outdated else "loses all of its"
      how = describe(compared[point].changes) or "another module or corpus"
      lines.append(f'"{name}" {what} published runs, which had {how}.')
  return lines


def describe(changes: Mapping[str, Sequence[str]]) -> str:
  """Returns published values beside today's, for a page or a message."""
  return ", ".join(
    "other keys in `then`" if key == "then" else f"`{key}={old}` (now {new})"
    for key, (old, new) in changes.items()
  )


def note_changes(of: study.Study, results: Results) -> Results:
  """Adds to each recorded point how it differs from its command's of today.

  The notes are not stored, so a page stays true when a default changes again.
  """
  if "settings" not in results:
    return results
  flags = dict(x.partition("=")[::2] for x in shlex.split(results["command"]))
  budgets = filter(None, flags.get("--tokens", "").split(","))
  firsts = {"runs": list(_find_firsts(results).values())}
  planned = plan(of, [*map(whole_number, budgets)] or of.tokens, firsts)
  changes = {k: x.changes for k, x in compare(of, planned, results).items()}
  points = [
    point | {"changes": changes.get(_point(point["labels"]), {})}
    for point in results["settings"]["points"]
  ]
  return {**results, "settings": results["settings"] | {"points": points}}


def list_changes(results: Results) -> dict[Point, str]:
  """Describes the points for which `note_changes` has found any."""
  points = results.get("settings", {}).get("points", ())
  changed = (point for point in points if point.get("changes"))
  return {_point(x["labels"]): describe(x["changes"]) for x in changed}
