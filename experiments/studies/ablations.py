"""Which of the paper's ablations appear at 0.27 M parameters?

In the run "base", eight learners use the paper's method, `algorithm=paper`:
AdamW, RDA, Nesterov momentum, 16-bit updates and commits that overwrite steps.
They train on the paper's 13 tokens per parameter, which merges each fragment 70
times. "DP" is data-parallel AdamW with the same batch. The study
`ablations_tuning` chose the learning rates on seed 9.

A claim is the direction that the paper reports, mostly from benchmark scores at
2 B parameters. Its Tables 2 to 4 and 6 have 60 to 200 tokens per parameter.
"No difference" holds if the interval includes zero and is at most ±0.5% wide.
An effect varies by up to 0.5% between seeds, so one seed says little about an
effect below 1%. Every other run changes what its name says.

Findings:

**What appears.** RDA beats the plain average, and by more with 16 learners. A
quorum of one needs the grace window. Failures do not raise the loss, and
neither four bits nor the choice of fragments matters much. Failures and RDA
everywhere even lower it slightly, so their claims of no difference fail.

**What does not appear at this size.** The paper's method stays 2% to 3% behind
data-parallel training, also with experts, after fine-tuning and in long runs.
The loss rises with each doubling of the learners, even a temporary one. It does
not collapse with two bits or one.

**ddiloco's defaults come close to data-parallel AdamW**, but not to Muon, which
improves the data-parallel run and not the learners. Latency costs loss, most of
all in a short run. If a request to the store takes one step, a merged model
arrives five steps after its update, and the commits keep H at 12 or more.

The eight longest runs are published with three seeds. The runs of the defaults,
the short runs and the smaller jobs have seeds 52 to 54, because the adaptive
step and the warm-up were tuned on 50 and 51. The tuning of the warm-up also
used seed 52, and that of `asym2` used seed 53.

Most runs of the paper's method and of data-parallel training are from an
earlier release, whose stricter guard never acted in them. Today's code repeats
seed 50 of each within 0.1%.
"""

import dataclasses

from ..study import Study
from ._ablations import base_run, findings, runs
from ._base_run import METHODS
from ._paper import QUICK_TOKENS


def _make_study(methods: runs.Methods) -> Study:
  return runs.make_study(methods, runs.list_runs(methods))._replace(
    paper="Tables 2 to 12",
    claims=findings.EFFECTS,
    seeds=6,
    first_seed=base_run.FIRST_SEED,
  )


STUDY = _make_study(METHODS)
QUICK = _make_study(
  runs.Methods(dataclasses.replace(METHODS.base, tokens=QUICK_TOKENS))
)
