"""Writes a study's page and figures from its results alone."""

import pathlib
import re
import urllib.parse

import ddiloco
from ddiloco.report import wording

from ..studies._ablations import findings, machines, notes
from ..study import Study
from . import (
  catalogue,
  corpora,
  devices,
  failures,
  figures,
  kept_runs,
  study_file,
  tables,
  verdicts,
)
from . import labels as labels_lib
from .paper import effects
from .points import Results, by_point

PAPER = "the [Decoupled DiLoCo paper](https://arxiv.org/abs/2604.21428)"
_OPEN = "Left open"  # as `Study.paper`
# The rest of a shipped study's docstring is about its published runs.
_FINDINGS = "\nFindings:\n"
_NAMED_RUNS_MAX = 4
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


def _load_as_run(name: str, results: Results) -> tuple[Study, str]:
  """A study and its text, for results that may be of the user's own config."""
  study, docstring = catalogue.load(name)
  claims = findings.drop_claims(study.claims, results.get("left_out", ()))
  claims += effects.compare_the_rest(claims, results)
  return study._replace(claims=claims), results.get("description", docstring)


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
    return f"*This question is left open by {PAPER}.*\n"
  parts = [
    f"{x} of {PAPER}" if re.match("Table|Figure|Section|Appendix", x) else x
    for x in study.paper.split("; ")
  ]
  return f"*Compare with {', and with '.join(parts)}.*\n"


def _command(study: Study, results: Results) -> str:
  """The command that repeats a study."""
  command: str = results["command"]
  if study.commit:
    return f"git checkout {study.commit}\n    {command}"
  return command


def _machines_section(results: Results) -> str:
  """The data-parallel machines that equal the learners, if that is known."""
  if rows := machines.list_rows(results):
    table = tables.table(machines.HEAD, rows)
    return f"\n## Machines\n\n{machines.METHOD}\n\n{table}"
  return ""


def _describe_origin(study: Study, results: Results) -> str:
  """Says which runs an earlier release has made, or had other settings."""
  runs, sentences = results["runs"], []
  releases = [kept_runs.name_release(x) for x in runs if "code_version" in x]
  if earlier := [x for x in releases if x != ddiloco.__version__]:
    sentences.append(
      f"Earlier releases made {len(earlier)} of these {len(runs)} runs, and "
      "the raw results name them."
    )
  changed: dict[str, list[str]] = {}
  noted = kept_runs.note_changes(study, results)
  for point, how in kept_runs.list_changes(noted).items():
    changed.setdefault(how, []).append(f'"{", ".join(dict(point).values())}"')
  for how, names in changed.items():
    is_many = len(names) > _NAMED_RUNS_MAX
    which = f"{len(names)} rows" if is_many else " and ".join(names)
    sentences.append(f"The runs of {which} had {how}.")
  return f"\n{' '.join(sentences)}\n" if sentences else ""


def _write_introduction(
  name: str, text: str, results: Results, *, is_published: bool
) -> str:
  """The method of a study, after its findings if these runs led to them."""
  found = ""
  if not study_file.is_path(name):
    text, _, found = text.partition(_FINDINGS)
  paragraphs = [found * is_published, text]
  if name == "ablations":
    names = (run["labels"]["run"] for run in results["runs"])
    paragraphs.append(notes.explain(names))
  if left_out := results.get("left_out"):
    paragraphs.append(tables.table(["left out", "reason"], left_out.items()))
  if results.get("quick"):
    paragraphs.append(QUICK_NOTE)
  return "".join(f"{x.strip()}\n\n" for x in paragraphs if x.strip())


def _write_claims(study: Study, results: Results) -> str:
  """The table of the claims whose runs were made."""
  rows = []
  for claim in study.claims:
    measured, verdict = verdicts.describe_verdict(results, claim)
    if effects.is_open(claim):
      rows.append((claim.text, "", measured, ""))
    elif measured:
      rows.append((claim.text, verdicts.bound(claim), measured, verdict))
  head = "claim", "expected", "measured", "verdict"
  text = f"{tables.table(head, rows)}\n" if rows else ""
  if missing := len(study.claims) - len(rows):
    text += f"{missing} other claim(s) need runs that have not been made.\n"
  return text


def _describe_loss(results: Results) -> str:
  """The sentence that says what the loss is; empty if no run has one."""
  if not by_point(results, "loss"):
    return ""
  has_own_program = "program" in results.get("settings", {}).get("common", ())
  is_relative = any("held_out" in run for run in results["runs"])
  unit = "" if has_own_program or is_relative else ", in nats per byte"
  unit += wording.mark(*results["runs"])
  return f"The loss is measured on held-out data at the end{unit}.\n"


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
  is_published = results == catalogue.published(name)
  text = _write_introduction(name, text, results, is_published=is_published)
  claims, origin = _write_claims(study, results), ""
  if is_published or any(kept_runs.MARK in run for run in results["runs"]):
    origin = _describe_origin(study, results)
  short = study_file.short_name(name)
  sections = figures.plan(name, study, results)
  study, results = labels_lib.displayed(name, study, results)
  # A published page leaves the details to its raw results.
  numbers = tables.numbers(study, results, is_brief=is_published)
  settings = "" if is_published else tables.write_settings(study, results)
  return (
    f"# {title}\n\n{_reference(name, study)}\n{text}"
    # Directly after a list, Markdown would not show the command as code.
    f"Repeat this with:\n\n    {_command(study, results)}\n\n{failed}"
    f"{figures.show(sections)}{claims}{_seeds_note(results)} "
    f"([raw results]({urllib.parse.quote(short)}.json)).\n"
    f"{corpora.describe_repeats(results)}"
    f"{tuned}{_time_note(results)}{devices.describe(results['runs'])}"
    f"{_describe_loss(results)}\n{numbers}"
    f"{_traffic_note(results)}{origin}{_machines_section(results)}{settings}"
  )


def write(
  name: str, results: Results, folder: pathlib.Path, ending: str = ""
) -> None:
  """Writes a study's page, followed by `ending`, and its figures."""
  short = study_file.short_name(name)
  (folder / f"{short}.md").write_text(page(name, results) + ending, "utf-8")
  study, _ = _load_as_run(name, results)
  figures.write(figures.plan(name, study, results), folder)
