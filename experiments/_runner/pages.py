"""The pages of studies: tables, plots and claims, made from results alone."""

import html
import importlib
import json
import math
import pathlib
import re
import statistics
import urllib.parse
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import ddiloco
from ddiloco.planning.goodput import half_width
from ddiloco.report import line_charts, wording

from ..studies._ablations import caveats, findings, machines
from ..study import Claim, Labels, Study
from . import claims as claims_lib
from . import (
  corpora,
  devices,
  differences,
  failures,
  kept_runs,
  overview,
  settings,
  study_file,
)
from . import labels as labels_lib
from . import points as points_lib
from .classes import is_instance
from .paper import effects
from .points import Point as Point
from .points import Results, by_point

_EXPERIMENTS = pathlib.Path(__file__).parents[1]
RESULTS = _EXPERIMENTS / "results"
HOLDS, FAILS, NOISE, MISSING = "holds", "fails", "within noise", "not run"
# Pages and listings show one of these four in place of NOISE.
_TOO_FEW = "too few seeds"
_MEAN_HOLDS = "mean holds, too few seeds"
_MEAN_FAILS = "mean fails, too few seeds"
_NO_BASELINE = "no valid comparison"
_LATE = "bound not recorded in advance"
_UNEQUAL = "the runs also differ in"
CANNOT = "cannot be tested here"
UNTESTED = {  # claims that need billions of parameters, by paper item
  "Tables 2 to 12": "text and vision benchmarks match data-parallel training",
  "Table 12": "a model of 2 B parameters has no gap in long runs",
  "Table 14, Figure 7": "there is no gap at 5 and 9 B parameters",
}
_PAPER = "the [Decoupled DiLoCo paper](https://arxiv.org/abs/2604.21428)"
_OPEN = "Left open"  # as `Study.paper`
_GUIDE = (
  "The [guide to these pages](README.md#how-to-read-the-pages) explains the "
  "symbols, the columns and the hardware.\n"
)
_LARGE_GAP = 900  # percent
TOO_SHORT = caveats.TOO_SHORT
QUICK_NOTE = (
  "**These are quick runs, with one seed, no tuning and mostly 200,000 "
  "tokens.** "
  "Each fragment is then merged about four times, and up to a quarter of a "
  "run is warm-up. "
  "They show that the studies work, and the effects on time and "
  "traffic. They cannot show whether a difference in loss is real, or how "
  "momentum, error feedback, a long interval or a larger model behave in a run "
  "of normal length."
)
_COLUMNS: dict[str, tuple[str, Callable[[float], str]]] = {
  "loss": ("loss", "{:.4f}".format),
  "loss_per_token": ("loss per token", "{:.4f}".format),
  "gain": ("gain", "{:.4f}".format),
  "merged": ("tokens merged", "{:.1%}".format),
  "real_h": ("real H, if the network raised it", "{:.0f}".format),
  "participants": ("updates per round", "{:.2f}".format),
  "rounds": ("rounds", "{:.0f}".format),
  "rounds_per_step": ("rounds per step", "{:.2f}".format),
  "up_bytes": ("upload, MB", lambda value: f"{value / 1e6:.0f}"),
  "down_bytes": ("download, MB", lambda value: f"{value / 1e6:.0f}"),
  "peak_bytes": ("peak upload, kB", lambda value: f"{value / 1e3:.0f}"),
  "memory_bytes": ("peak memory, GB", lambda value: f"{value / 1e9:.1f}"),
  "sequences_per_s": ("sequences per second", "{:.3g}".format),
  "mbps": ("link, Mbit/s", "{:,.1f}".format),
  "tokens": ("tokens, M", lambda value: f"{value / 1e6:.3f}"),
  corpora.KEY: ("passes over the data", "{:,.1f}".format),
  "virtual_s": ("simulated time, s", "{:.0f}".format),
  "goodput": ("goodput", "{:.1%}".format),
  "copy_s": ("one copy of the model, s", "{:.1f}".format),
  "rejoin_s": ("time to rejoin, s", "{:.1f}".format),
  "lost_steps": ("steps lost in rejoining", "{:.1f}".format),
  "refused": ("updates refused", "{:.2%}".format),
  "limited": ("updates scaled down", "{:.2%}".format),
  "dismissed": ("learners restarted", "{:.2g}".format),
  "excluded": ("learners excluded", "{:.2g}".format),
  "named": ("runs that name a learner", "{:.0%}".format),
}
# They are shown only for a study that has a claim about them.
_RARE_COLUMNS = (
  "peak_bytes",
  "refused",
  "limited",
  "dismissed",
  "excluded",
  "named",
)


class Interval(NamedTuple):
  """A mean and its 95% confidence interval, in %; without one if n = 1."""

  mean: float
  low: float
  high: float
  n: int

  def __str__(self) -> str:
    digits = 2 if self.mean < 100 else 0
    mean, low, high = (f"{x:,.{digits}f}" for x in self[:3])
    span = f"{low} to {high}" if self.n > 1 else "one seed"
    return f"{mean}% ({span})"


def _describe_gap(gap: Interval) -> str:
  """A difference in percent, or as a factor if it is very large."""
  if gap.mean < _LARGE_GAP:
    return str(gap)
  mean, low, high = (f"{1 + x / 100:,.0f}" for x in gap[:3])
  span = f"{low} to {high}" if gap.n > 1 else "one seed"
  return f"{mean} times ({span})"


class _Assessment(NamedTuple):
  measured: str
  verdict: str
  mean: float | None = None


def interval(values: Iterable[float]) -> Interval:
  """The mean with its 95% interval (Student's t)."""
  values = list(values)
  mean, half = statistics.fmean(values), half_width(values) or 0.0
  return Interval(mean, mean - half, mean + half, len(values))


def gap_percent(
  values: Mapping[int, float], baseline: Mapping[int, float]
) -> Interval:
  """How much larger `values` are, seed by seed, in percent.

  Both are by seed; the seeds they share count.
  """
  seeds = sorted(values.keys() & baseline.keys())
  if not seeds:
    raise ValueError("no seed has both a variant's run and its baseline's")
  return interval(100 * (values[s] / baseline[s] - 1) for s in seeds)


def load(name: str) -> tuple[Study, str]:
  """A study by its name or its file's path, and its docstring."""
  if study_file.is_path(name):
    study, docstring = study_file.load(name)
  else:
    module = importlib.import_module(f"..studies.{name}", __package__)
    study, docstring = module.STUDY, module.__doc__
  claims = [labels_lib.worded(name, claim) for claim in study.claims]
  return study._replace(claims=claims), docstring


def _load_as_run(name: str, results: Results) -> tuple[Study, str]:
  """As `load`, for results that may be of the user's own config."""
  study, docstring = load(name)
  claims = findings.drop_claims(study.claims, results.get("left_out", ()))
  return study._replace(claims=claims), results.get("description", docstring)


def names() -> list[str]:
  """All studies."""
  return sorted(path.stem for path in _EXPERIMENTS.glob("studies/[!_]*.py"))


def published(name: str) -> Results | None:
  """The results of a study that the project keeps."""
  if study_file.is_path(name):
    return None
  path = RESULTS / f"{name}.json"
  return json.loads(path.read_text("utf-8")) if path.exists() else None


# --- What came of a claim -----------------------------------------------------


def _judge_diverged(
  claim: Claim, ours: Mapping[int, float], others: Sequence[float]
) -> tuple[str, str]:
  """The verdict on a claim of which some runs have diverged."""
  if count := list(ours.values()).count(math.inf):
    shown = f"diverged with {count} of {len(ours)} seeds"
    if claim.what != "loss" or claim.below < math.inf:
      return shown, FAILS
    # The claim only says that the loss is high.
    is_clear = count == len(ours) and math.inf not in others
    return shown, HOLDS if is_clear else _NO_BASELINE
  return "the runs to compare with diverged", _NO_BASELINE


def _other_differences(
  results: Results, what: str, ours: Labels, theirs: Labels
) -> str:
  """What differs between two compared points although the grid does not say."""
  recorded = results.get("settings", {}).get("points", ())
  known = {tuple(x["labels"].items()): x for x in recorded if "given" in x}
  points = [
    points_lib.find_best_point(results, what, x) for x in (ours, theirs)
  ]
  if not all(point in known for point in points):
    return ""
  trained = [by_point(results, "tokens").get(point) for point in points]
  tokens = [statistics.fmean(x.values()) for x in trained if x]
  pair = (known[point] for point in points)
  return differences.describe(*pair, tuple(tokens) if all(trained) else None)


def _claim_differences(results: Results | None, claim: Claim) -> str:
  if not results or claim.over is None:
    return ""
  return _other_differences(results, claim.what, claim.of, claim.over)


def judge(results: Results | None, claim: Claim) -> tuple[str, str]:
  """What was measured for a claim, and whether that bears it out."""
  shown, state, _ = assess(results, claim)
  return shown, state if state in (HOLDS, FAILS, MISSING) else NOISE


def assess(results: Results | None, claim: Claim) -> _Assessment:
  """As `judge`, but says why a claim is undecided, and where its mean lies."""
  results = results or {"runs": []}
  ours = points_lib.select_best(results, claim.what, claim.of)
  theirs = points_lib.select_best(results, claim.what, claim.over or claim.of)
  base = points_lib.select_best(results, claim.what, claim.gap_to or claim.of)
  seeds = sorted(ours.keys() & theirs.keys() & base.keys())
  if is_instance(claim, claims_lib.EqualLossClaim):
    timed = points_lib.select_best(results, "virtual_s", claim.speed_of)
    seeds = [x for x in seeds if x in timed]
  if not seeds:
    return _Assessment("", MISSING)
  others = [*theirs.values()] * (claim.over is not None)
  others += [*base.values()] * (claim.gap_to is not None)
  if math.inf in (*ours.values(), *others):
    return _Assessment(*_judge_diverged(claim, ours, others))
  if claim.over is None:
    value = interval(ours.values())
    shown = _COLUMNS[claim.what][1](value.mean)
  elif is_instance(claim, claims_lib.WorstSeedClaim):
    gaps = {x: 100 * (ours[x] / theirs[x] - 1) for x in seeds}
    if is_instance(claim, claims_lib.BeyondNoiseClaim):
      noise = points_lib.select_best(results, "noise", claim.over)
      gaps = {x: gap - 100 * noise.get(x, 0.0) for x, gap in gaps.items()}
    gap, seed = max((gap, x) for x, gap in gaps.items())
    value, shown = interval([gap]), f"{gap:.2f}% (seed {seed})"
  elif is_instance(claim, claims_lib.MedianGainClaim):
    seeds = [x for x in seeds if theirs[x] < base[x]]
    if not seeds:
      return _Assessment("no gain to compare with", _NO_BASELINE)
    shares = [(ours[x] - base[x]) / (theirs[x] - base[x]) for x in seeds]
    value = interval([100 * statistics.median(shares)])
    count = f"median of {len(seeds)} seeds" if seeds[1:] else "one seed"
    shown = f"{value.mean:.0f}% ({count})"
  elif claim.gap_to is not None:
    if any(theirs[x] <= base[x] for x in seeds):
      return _Assessment("no gap to compare with", _NO_BASELINE)
    if is_instance(claim, claims_lib.EqualLossClaim):
      value = interval(claim.compare_times(results, x) for x in seeds)
    else:
      shares = [(ours[x] - base[x]) / (theirs[x] - base[x]) for x in seeds]
      value = interval([100 * share for share in shares])
    shown = str(value)
  else:
    value = gap_percent(ours, theirs)
    shown = _describe_gap(value)
  return _Assessment(shown, _decide(claim, value), value.mean)


def _decide(claim: Claim, value: Interval) -> str:
  """Returns the verdict on a claim's measured value."""
  if is_instance(claim, effects.Effect):
    if value.n == 1:
      return _TOO_FEW
    if claim.expects_none and not value.low <= 0 <= value.high:
      return FAILS
    if claim.expects_none and value.high - value.mean > effects.HALF_WIDTH_MAX:
      return _TOO_FEW
  if claim.above < value.low and value.high < claim.below:
    return HOLDS
  if value.high <= claim.above or value.low >= claim.below:
    return FAILS
  return _MEAN_HOLDS if claim.above < value.mean < claim.below else _MEAN_FAILS


def _is_late(results: Results | None, claim: Claim) -> bool:
  """Whether a claim's bound may have been fitted to its result."""
  if not results or judge(results, claim)[1] == MISSING:
    return False
  return not claims_lib.is_fixed(results, claim)


def _verdict(results: Results | None, claim: Claim) -> tuple[str, str]:
  """As `assess`, with notes if the claim is late or its runs are unequal."""
  measured, state, mean = assess(results, claim)
  if state == HOLDS and effects.falls_short(claim, mean):
    state = f"{state} {effects.IN_DIRECTION}"
  caveat = measured and results.get(caveats.KEY, {}).get(claim.text)
  if caveat == TOO_SHORT or (measured and results.get("quick")):
    state = TOO_SHORT
  else:
    notes = filter(None, (caveat, _is_late(results, claim) and _LATE))
    state += "".join(f" ({note})" for note in notes)
  if others := _claim_differences(results, claim):
    state = f"{state}; {_UNEQUAL}: {others}"
  return measured, state


def bound(claim: Claim) -> str:
  """The bound of a claim, in words."""
  if is_instance(claim, effects.Effect) and claim.expects_none:
    return "no difference"
  if claim.over and claim.above >= _LARGE_GAP and claim.below == math.inf:
    return f"above {1 + claim.above / 100:g} times"
  show = "{:g}%".format if claim.over is not None else _COLUMNS[claim.what][1]
  return " and ".join(
    f"{side} {show(value)}"
    for side, value in (("above", claim.above), ("below", claim.below))
    if math.isfinite(value)
  )


# --- Pages --------------------------------------------------------------------


def table(head: Sequence[str], rows: Iterable[Sequence[Any]]) -> str:
  """A Markdown table."""
  lines = [head, ["---"] * len(head), *rows]
  return "".join(f"| {' | '.join(map(_cell, line))} |\n" for line in lines)


def _cell(value: Any) -> str:
  return str(value).replace("|", "\\|").replace("\n", " ")


def numbers(study: Study, results: Results) -> str:
  """The table of a study's points: means over the seeds."""
  values = {what: by_point(results, what) for what in _COLUMNS}
  for what in set(_RARE_COLUMNS) - {claim.what for claim in study.claims}:
    del values[what]
  if not corpora.describe_repeats(results):
    del values[corpora.KEY]
  shown = [what for what, points in values.items() if points]
  seeds = by_point(results, "seed")
  head = [*dict(next(iter(seeds))), "seeds", *(_COLUMNS[x][0] for x in shown)]
  losses = points_lib.group_with_diverged(results, "loss")
  releases = kept_runs.list_releases(results)
  rows, unequal = [], []
  for point in seeds:
    ours = losses.get(point, {})
    count = str(len(seeds[point]))
    if diverged := list(ours.values()).count(math.inf):
      count += f" ({diverged} diverged)"
    row: list[Any] = [*(label for _, label in point), count]
    for what in shown:
      known = values[what].get(point, {}).values()
      row.append(_COLUMNS[what][1](statistics.fmean(known)) if known else "")
    if study.baseline:
      others = {axis: x for axis, x in point if axis != study.tuned}
      others |= study.baseline
      theirs = points_lib.select_best(results, "loss", others)
      is_other = points_lib.find_best_point(results, "loss", others) != point
      compared = is_other and theirs.keys() & ours.keys()
      if math.inf in (*ours.values(), *theirs.values()):
        compared = False
      row.append(gap_percent(ours, theirs) if compared else "")
      unequal.append(_other_differences(results, "loss", dict(point), others))
    rows.append(row)
  if study.baseline:
    head.append(f'loss vs. "{labels_lib.described(study.baseline)}"')
  if any(unequal):
    head.append("other differences from it")
    rows = [[*row, x] for row, x in zip(rows, unequal, strict=True)]
  if releases:
    head.append("release")
    rows = [[*row, releases[x]] for row, x in zip(rows, seeds, strict=True)]
  return table(head, rows)


def _releases_note(results: Results) -> str:
  """What a reader must know of runs that different releases have made."""
  text = ""
  if len(_list_versions(results)) > 1:
    text += (
      "\nReleases can differ in rounding and in simulated timing, which adds "
      "to the differences between their runs.\n"
    )
  if changes := kept_runs.list_changes(results):
    rows = [(", ".join(dict(x).values()), how) for x, how in changes.items()]
    text += (
      "\n**These runs had other settings than the command gives them today.**"
      f"\n\n{table(['run', 'measured with'], rows)}"
    )
  return text


def _settings_section(study: Study, results: Results) -> str:
  """What the runs' configs were, and the values that were derived."""
  if "settings" not in results:
    return ""
  common, points = results["settings"]["common"], results["settings"]["points"]
  text = "\n## Settings\n\n"
  rows = {}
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
  rows = []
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


def _time_note(results: Results) -> str:
  """How closely the runs that were given a time kept to it."""
  timed = [run for run in results["runs"] if "seconds" in run]
  used = [run["virtual_s"] / run["seconds"] for run in timed]
  if not used:
    return ""
  times = " or ".join(f"{x:g}" for x in sorted({x["seconds"] for x in timed}))
  return (
    f"Timed runs were given {times} s of simulated time, and took "
    f"{min(used):.1%} to {max(used):.1%} of it. Each one's learning-rate "
    "schedule ends at its own token budget.\n"
  )


def _traffic_note(results: Results) -> str:
  """Names the points that trained without counting their bytes."""
  uncounted = dict.fromkeys(
    f'"{", ".join(run["labels"].values())}"'
    for run in results["runs"]
    if run.get("loss") is not None and run.get("up_bytes", 0) is None
  )
  if not uncounted:
    return ""
  return (
    f"\n**There are no traffic figures for {', '.join(uncounted)}.** A copy of "
    "the plain file does not count its bytes, so the table does not show what "
    "an idea that sends more would cost.\n"
  )


def _seeds_note(results: Results) -> str:
  seeds = sorted({run["seed"] for run in results["runs"]})
  if len(seeds) == 1:
    return f"One seed (seed {seeds[0]}) was run"
  return (
    f"Figures are means over seeds {seeds[0]} to {seeds[-1]}, with 95% "
    "confidence intervals in parentheses"
  )


def _reference(name: str, study: Study) -> str:
  """The line that names the parts of papers that a study refers to."""
  if not study.paper:
    return ""
  if study_file.is_path(name):
    return f"*Reference: {study.paper}*\n"
  if study.paper == _OPEN:
    return f"*This question is left open by {_PAPER}.*\n"
  parts = [
    f"{x} of {_PAPER}" if re.match("Table|Figure|Section|Appendix", x) else x
    for x in study.paper.split("; ")
  ]
  return f"*Compare with {', and with '.join(parts)}.*\n"


def _command(study: Study, results: Results) -> str:
  """The command that repeats a study."""
  command: str = results["command"]
  if study.commit:
    return f"git checkout {study.commit}\n    {command}"
  return command


def _origin_note(name: str, results: Results) -> str:
  """What a reader could get wrong about the runs that a page shows."""
  if left_out := results.get("left_out"):
    return f"\n\n{table(['left out', 'reason'], left_out.items())}".rstrip()
  if "description" in results or not published(name):
    return ""
  if published(name) != results:
    return (
      "\n\n**The text above describes the published runs. The tables below "
      "show your runs.**"
    )
  if _list_versions(results) == [ddiloco.__version__]:
    return ""
  return f"\n\n**These results were measured with {describe_code(results)}.**"


def _machines_section(results: Results) -> str:
  """The data-parallel machines that equal the learners, if that is known."""
  if rows := machines.list_rows(results):
    return f"\n## Machines\n\n{machines.METHOD}\n\n{table(machines.HEAD, rows)}"
  return ""


def page(name: str, results: Results) -> str:
  """The page of a study."""
  study, docstring = _load_as_run(name, results)
  title, _, text = docstring.strip().partition("\n")
  failed = failures.write_section(results)
  if failed and not results["runs"]:
    return f"# {title}\n\n    {_command(study, results)}\n\n{failed}"
  tuned = study.tuned and (
    f"The first seed chooses the best `{study.tuned}`, and later seeds use "
    "only that value. So the losses of rows with different numbers of seeds "
    "are not directly comparable.\n"
  )
  rows = [(x.text, bound(x), *_verdict(results, x)) for x in study.claims]
  claims = table(["claim", "expected", "measured", "verdict"], rows)
  file = urllib.parse.quote(study_file.short_name(name))
  has_own_program = "program" in results.get("settings", {}).get("common", ())
  is_relative = any("held_out" in run for run in results["runs"])
  unit = "" if has_own_program or is_relative else ", in nats per byte"
  unit += wording.mark(*results["runs"])
  loss = f"The loss is measured on held-out data at the end{unit}."
  if _draw_effects(study, results):
    text = f"\n![Each effect with its 95% interval]({file}.svg)\n{text}"
    loss += "\n"
  else:
    loss += (
      " In the plot, a dot is one seed and a bar is the mean.\n\n"
      f"![Losses of every run]({file}.svg)\n"
    )
  text += _origin_note(name, results)
  if results.get("quick"):
    text += f"\n\n{QUICK_NOTE}"
  has_kept = any(kept_runs.MARK in run for run in results["runs"])
  if has_kept or results == published(name):
    results = kept_runs.note_changes(study, results)
  study, results = labels_lib.displayed(name, study, results)
  if timelines(results):  # runs that end sooner have none
    text += (
      "\n\nEach row shows one learner's steps (green) and waits (orange) from "
      "{} to {} s:\n\n![Timelines]({}_timelines.svg)"
    ).format(*study.timeline_s, file)
  if _draw_curves(results):
    text += f"\n\n![The first seed's losses over time]({file}_curves.svg)"
  return (
    f"# {title}\n\n{_reference(name, study)}{text}\n\n"
    f"    {_command(study, results)}\n\n{failed}"
    f"{claims if rows else ''}\n"
    f"{_seeds_note(results)} ([raw results]({file}.json)).\n"
    f"{corpora.describe_repeats(results)}"
    f"{tuned}{_time_note(results)}{devices.describe(results['runs'])}"
    f"{loss if by_point(results, 'loss') else ''}\n{numbers(study, results)}"
    f"{_traffic_note(results)}{_releases_note(results)}"
    f"{_machines_section(results)}{_settings_section(study, results)}"
  )


def plot(results: Results) -> str:
  """A picture of all losses: a line for each point, a dot for each seed."""
  points = by_point(results, "loss")
  every = [loss for values in points.values() for loss in values.values()]
  low, high = min(every), max(every)
  unit = 10.0 ** math.floor(math.log10(max(high - low, 1e-3)))
  ticks = range(math.ceil(low / unit), math.ceil(high / unit))
  longest = max(len(", ".join(label for _, label in x)) for x in points)
  left = min(max(260, round(6.5 * longest) + 12), 460)  # 6.5 px a character
  width, line = 700 - left, 18

  def x(loss: float) -> str:
    return f"{left + width * (loss - low) / max(high - low, 1e-9):.1f}"

  height = line * len(points) + 30
  marks = [
    f'<path d="M{x(tick)} 4V{height - 20}" stroke="#ddd"/><text x="{x(tick)}" '
    f'y="{height - 6}" text-anchor="middle">{tick:.4g}</text>'
    for tick in (unit * i for i in ticks)
  ]
  for i, (point, values) in enumerate(points.items()):
    y = line * i + 14
    name = html.escape(", ".join(label for _, label in point))
    mean = x(statistics.fmean(values.values()))
    marks.append(
      f'<text x="{left - 12}" y="{y + 4}" text-anchor="end">{name}</text>'
      f'<path d="M{mean} {y - 6}v12" stroke="#D55E00" stroke-width="2"/>'
    )
    marks += [
      f'<circle cx="{x(loss)}" cy="{y}" r="3.5" fill="#0072B2" opacity=".6"/>'
      for loss in values.values()
    ]
  return line_charts.wrap(marks, height)


def _draw_effects(study: Study, results: Results) -> str:
  """A picture of the effects whose runs were made; empty if there is none."""

  def measure(claim: Claim) -> Sequence[float] | str:
    if assess(results, claim).mean is None:
      return "diverged"
    arms = claim.of, claim.over
    losses = (points_lib.select_best(results, "loss", x) for x in arms)
    return gap_percent(*losses)[:3]

  claims = [x for x in study.claims if is_instance(x, effects.Effect)]
  rows = [(x, measure(x)) for x in claims if judge(results, x)[1] != MISSING]
  return effects.draw(rows, results.get(caveats.KEY)) if rows else ""


def timelines(results: Results) -> str:
  """A picture of who steps when; empty if no run has kept that."""
  runs = [run for run in results["runs"] if run.get("timeline")]
  marks, y = [], 0
  for run in runs:
    name = html.escape(", ".join(run["labels"].values()))
    marks.append(f'<text x="10" y="{y + 18}">{name}</text>')
    y += 24
    scale = 700 / max(steps[-1][1] for steps in run["timeline"])
    for steps in run["timeline"]:
      marks.append(f'<path d="M10 {y}h700v9H10" fill="#E69F00"/>')
      boxes = "".join(
        f"M{10 + scale * begin:.1f} {y}H{10 + scale * end:.1f}v9"
        f"H{10 + scale * begin:.1f}z"
        for begin, end in steps
      )
      marks.append(f'<path d="{boxes}" fill="#009E73" stroke="#fff"/>')
      y += 11
  return line_charts.wrap(marks, y + 8) if runs else ""


def _draw_curves(results: Results) -> str:
  """The first seed's losses over time; empty if no run has kept them."""
  seed = min((run["seed"] for run in results["runs"]), default=0)
  lines = {
    labels_lib.described(run["labels"]): run["curve"]
    for run in results["runs"]
    if run["seed"] == seed and "curve" in run
  }
  if not lines:
    return ""
  return line_charts.draw_lines(lines, "simulated time, s", "held-out loss")


_HOW_TO_READ = f"""
## How to read the pages

Tables, figures and sections are those of {_PAPER},
unless another paper is named.

**"A" vs. "B"** is the percentage by which A's value exceeds B's, compared seed
by seed. For a loss, a negative figure means that A is better. The **gap** is
that percentage for learners and data-parallel training.

M is the number of learners, and K the quorum. P is the number of fragments, H
the steps between two merges of a fragment, and tau the steps that a round may
take. After a number, M means million. The
[glossary](../../docs/explanation/glossary.md) explains the other terms.

| column | meaning |
| --- | --- |
| tokens merged | The share of the trained tokens that reached the global \
model. |
| updates per round | The mean number of updates that a round merged. |
| rounds per step | The rounds, divided by the most steps of any learner. |
| upload, download | The traffic of all learners together. |
| simulated time | The run's length on the simulated cluster, with start-up. |
| goodput | The share of the chips' time that they spent in inner steps. \
A step on fewer slices counts in proportion. |
| time to rejoin | The time from a learner's restart to its first merge. |
| steps lost in rejoining | That time in steps, less the H steps that the \
paper allows. |
| updates refused | The share of the judged updates that were outliers. |
| core minutes | The CPU time of the whole study. "over" means that some runs \
did not record theirs. |

An empty cell was not recorded or does not apply. The JSON files hold every
run, some under shorter labels than the pages show.

**Data.** Unless a page says otherwise, the models are byte-level decoders that
train on State of the Union addresses. The preset `dense_tiny` has 0.1 M
parameters, and `dense_small` has 0.8 M. Keys such as `model.width` override a
preset. The training text has 11.4 M tokens, so longer runs repeat it.

**The guard.** Runs of releases before 0.11.0 had
[a strict guard](../../docs/explanation/faulty_learners.md#the-strict-guard),
with `sync.outlier_factor=20` and `sync.peer_factor=3`.

**Hardware.** All studies ran on two shared CPU cores, of an AMD EPYC or an
Intel Xeon. Except in [geo](geo.md) and the runs of SmolLM2, time is
simulated, so the machine affects only the core minutes and floating-point
rounding.

**Other studies.** `ddiloco study --list` also names a few studies that have no
published results.
"""


def index() -> str:
  """The page with a row for each study, and a guide to their pages."""
  rows, states, late, single = {}, [], [], []
  for name in filter(published, names()):
    (study, docstring), results = load(name), published(name)
    own = []
    for claim in study.claims:
      measured, state = judge(results, claim)
      own.append(state)
      late += [state] * _is_late(results, claim)
      single += [state] * ("one seed" in measured)
    states += own
    if results:
      link, title = f"[{name}]({name}.md)", docstring.strip().splitlines()[0]
      counts = (own.count(x) or "" for x in (HOLDS, FAILS, NOISE))
      release = ", ".join(_list_versions(results))
      rows[name] = link, title, *counts, cost(results), release
  head = "study", "question", "hold", "fail", "undecided", "core minutes"
  untested = "".join(f"- {item}: {what}.\n" for item, what in UNTESTED.items())
  tables = "".join(
    f"## {question}\n\n{table((*head, 'release'), (rows[x] for x in own))}\n"
    for question, own in overview.group_by_question(rows).items()
  )
  return (
    f"# All studies and their claims\n\n{overview.FINDINGS}\n"
    "These are results for small models on CPUs. To look up a table or figure "
    "of the paper, use [its index](paper.md).\n\n"
    f"{tables}## Claims\n\n"
    f"Of {len(states)} claims, {states.count(HOLDS)} hold, "
    f"{states.count(FAILS)} fail, {states.count(NOISE)} are undecided and "
    f"{states.count(MISSING)} have not been run.\n"
    "Each study's page has its claims and settings, and "
    "`ddiloco study --list NAME` prints them.\n\n"
    "A claim holds if its whole 95% confidence interval meets the bound, and "
    "fails if none of it does. Otherwise it has\ntoo few seeds, and its page "
    "says on which side of the bound the mean lies. That is no evidence of "
    "agreement.\n\n"
    f"Of the claims that hold, {single.count(HOLDS)} compare runs of one seed, "
    "which gives no interval, so they may be due to chance.\n"
    f'The mark "{_LATE}" is on {len(late)} claims, of which '
    f"{late.count(HOLDS)} hold.\nSuch a bound was first written down with its "
    "result or later, so the verdict is weak evidence. So are those of\n"
    "[participation](participation.md), whose bounds were chosen with earlier "
    "results known.\n\n"
    f"These claims of the paper {CANNOT}:\n\n{untested}{_HOW_TO_READ}"
  )


def _register() -> str:
  """The claims of all studies as JSON, whose history a test can follow."""
  studies = []
  for name in names():
    claims = (json.dumps(claims_lib.record(x)) for x in load(name)[0].claims)
    studies.append(f'"{name}": [\n' + ",\n".join(claims) + "\n]")
  return "{" + ",\n".join(studies) + "}\n"


def cost(results: Results | None) -> str:
  """Minutes of a core that a study's runs took, as far as they are known."""
  # A run that several points of the grid share was made only once.
  distinct = {
    (run.get("config_hash") or i, run.get("seed"), run.get("cpu_s"))
    for i, run in enumerate(results["runs"] if results else ())
  }
  times = [seconds for *_, seconds in distinct]
  minutes = sum(filter(None, times)) / 60
  return f"{'over ' * (None in times)}{minutes:.0f}" if minutes else ""


def write(name: str, results: Results, folder: pathlib.Path) -> None:
  """Writes a study's page and pictures."""
  short = study_file.short_name(name)
  (folder / f"{short}.md").write_text(page(name, results), "utf-8")
  _write_pictures(name, results, folder)


def _write_pictures(name: str, results: Results, folder: pathlib.Path) -> None:
  study, _ = _load_as_run(name, results)
  study, results = labels_lib.displayed(name, study, results)
  name = study_file.short_name(name)
  if picture := _draw_effects(study, results):
    (folder / f"{name}.svg").write_text(picture, "utf-8")
  elif by_point(results, "loss"):
    (folder / f"{name}.svg").write_text(plot(results), "utf-8")
  if picture := timelines(results):
    (folder / f"{name}_timelines.svg").write_text(picture, "utf-8")
  if picture := _draw_curves(results):
    (folder / f"{name}_curves.svg").write_text(picture, "utf-8")


def _list_versions(results: Results) -> list[str]:
  """The versions of the code that made the runs, without their digests."""
  return sorted(set(map(kept_runs.name_release, results["runs"])))


def describe_code(results: Results) -> str:
  """Names the releases that made the runs."""
  *others, last = (f"version {x}" for x in _list_versions(results))
  return f"{', '.join(others)} and {last}" if others else last


def write_published_pages(folder: pathlib.Path) -> None:
  """Writes the pages of the published results, except the paper's index."""
  for name in names():
    if results := published(name):
      text = f"{page(name, results)}\n{_GUIDE}"
      (folder / f"{name}.md").write_text(text, "utf-8")
      _write_pictures(name, results, folder)
  (folder / "README.md").write_text(index(), "utf-8")
  (folder / "claims.json").write_text(_register(), "utf-8")
