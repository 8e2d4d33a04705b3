"""Writes the published pages, with a list of all studies and a guide."""

import json
import pathlib

from . import catalogue, pages, tables
from . import claims as claims_lib
from .verdicts import FAILS, HOLDS, LATE, MISSING, NOISE, is_late, judge

CANNOT = "cannot be tested here"
UNTESTED = {  # claims that need billions of parameters, by paper item
  "Tables 2 to 12": "text and vision benchmarks match data-parallel training",
  "Table 12": "a model of 2 B parameters has no gap in long runs",
  "Table 14, Figure 7": "there is no gap at 5 and 9 B parameters",
}
_GUIDE = (
  "\nThe [guide to these pages](README.md#how-to-read-the-pages) explains the "
  "symbols, the columns and the hardware.\n"
)
_INTRODUCTION = """\
These are results for small models on CPUs. Each page opens with its findings.
To look up a table or figure of the paper, use [its index](paper.md).
[The benchmarks](../perf/README.md) compare speed and memory with torchft, and
[the flagship](../flagship/README.md) rehearses a run of 12 B parameters.
"""
_HOW_TO_READ = f"""
## How to read the pages

Tables, figures and sections are those of {pages.PAPER},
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
| upload | The traffic of all learners together. |
| simulated time | The run's length on the simulated cluster, with start-up. |
| goodput | The share of the chips' time that they spent in inner steps. \
A step on fewer slices counts in proportion. |
| time to rejoin | The time from a learner's restart to its first merge. |
| steps lost in rejoining | That time in steps, less the H steps that the \
paper allows. |
| core minutes | The CPU time of the whole study. |

An empty cell was not recorded or does not apply. The raw results hold every run
and its settings, some under shorter labels than the pages show. Learners have
ddiloco's defaults unless a page says otherwise.

**Data.** Unless a page says otherwise, the models are byte-level decoders that
train on State of the Union addresses. The preset `dense_tiny` has 0.1 M
parameters, and `dense_small` has 0.8 M. Keys such as `model.width` override a
preset. The training text has 11.4 M tokens, so longer runs repeat it.

**Hardware.** All studies ran on two shared CPU cores, of an AMD EPYC or an
Intel Xeon. Except in the runs of SmolLM2, time is simulated, so the machine
affects only the core minutes and floating-point rounding.
"""


def index() -> str:
  """The page with a row for each study, and a guide to their pages."""
  rows, states, late, single = [], [], [], []
  for name in filter(catalogue.published, catalogue.names()):
    (study, docstring), results = (
      catalogue.load(name),
      catalogue.published(name),
    )
    own = []
    for claim in study.claims:
      measured, state = judge(results, claim)
      own.append(state)
      late += [state] * is_late(results, claim)
      single += [state] * ("one seed" in measured)
    states += own
    link, title = f"[{name}]({name}.md)", docstring.strip().splitlines()[0]
    counts = (own.count(x) or "" for x in (HOLDS, FAILS, NOISE))
    rows.append((link, title, *counts, catalogue.cost(results)))
  head = "study", "question", "hold", "fail", "undecided", "core minutes"
  untested = "".join(f"- {item}: {what}.\n" for item, what in UNTESTED.items())
  return (
    f"# All studies and their claims\n\n{_INTRODUCTION}\n"
    f"{tables.table(head, rows)}\n## Claims\n\n"
    f"Of {len(states)} claims, {states.count(HOLDS)} hold, "
    f"{states.count(FAILS)} fail, {states.count(NOISE)} are undecided and "
    f"{states.count(MISSING)} have not been run.\n"
    "Each study's page has its claims, and "
    "`ddiloco study --list NAME` prints them.\n\n"
    "A claim holds if its whole 95% confidence interval meets the bound, and "
    "fails if none of it does. Otherwise it has\ntoo few seeds, and its page "
    "says on which side of the bound the mean lies. That is no evidence of "
    "agreement.\n\n"
    f"Of the claims that hold, {single.count(HOLDS)} compare runs of one seed, "
    "which gives no interval, so they may be due to chance.\n"
    f'A bound that was not fixed before its runs is marked "{LATE}", as on '
    f"{len(late)} claims.\n\n"
    f"These claims of the paper {CANNOT}:\n\n{untested}{_HOW_TO_READ}"
  )


def _register() -> str:
  """The claims of all studies as JSON, whose history a test can follow."""
  studies = []
  for name in catalogue.names():
    study, _ = catalogue.load(name)
    claims = (json.dumps(claims_lib.record(x)) for x in study.claims)
    studies.append(f'"{name}": [\n' + ",\n".join(claims) + "\n]")
  return "{" + ",\n".join(studies) + "}\n"


def write_published_pages(folder: pathlib.Path) -> None:
  """Writes the pages of the published results, except the paper's index."""
  for name in catalogue.names():
    if results := catalogue.published(name):
      pages.write(name, results, folder, _GUIDE)
  (folder / "README.md").write_text(index(), "utf-8")
  (folder / "claims.json").write_text(_register(), "utf-8")
