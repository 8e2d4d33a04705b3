"""Which of the paper's ablations appear at 0.27 M parameters?

**What appears.** RDA beats the plain average, and by more with 16 learners. A
quorum of one needs the grace window. Failures do not raise the loss, and
neither four bits nor the choice of fragments matters much. Failures and RDA
everywhere even lower it slightly, so their claims of no difference fail.

**What does not appear at this size.** The paper's method stays 2% to 3% behind
data-parallel training, also with experts, after fine-tuning and in long runs.
The loss rises with each doubling of the learners, even a temporary one. It does
not collapse with two bits or one.

**ddiloco's defaults end 0.3% behind data-parallel AdamW**, which equals [7.4 of
eight machines](#machines). After 400 steps they are 0.7% behind. If a request
to the store takes one step, that short run is 5.1% behind: a version then
arrives five steps after its update, and the commits keep H at 12 or more. The
full run is then 1.2% behind, and 2.7% with requests of three steps.

Muon improves the data-parallel run but not the learners. Top-k sends about as
much as one bit, but costs over five times as much loss.

In the run "base", eight learners use the paper's method, `algorithm=paper`:
AdamW, RDA, Nesterov momentum, 16-bit updates and commits that overwrite steps.
They train on the paper's 13 tokens per parameter, which merges each fragment 70
times. "DP" is data-parallel AdamW with the same batch. The learning rates were
[tuned on another seed](ablations_tuning.md). Every other run changes what its
name says:

- Failures follow the paper's elastic model for 1.2 M chips. Live learners
  restart instead.
- "4 to 8 learners" has twice the learners for the middle half of its tokens.
- In the runs that name a quorum K, four learners are 18% slower, and all speeds
  vary by 10%. "K = 1" closes a round at its first update, without pacing.
- Fine-tuning is the same data-parallel run for both models, on 100,000 tokens
  of sentences to complete. Those rows of the tables describe that run.
- Top-k keeps one value in 32. Unlike the runs with 1 to 4 bits, it has error
  feedback. These runs have no failures, although those of Table 10 do. The
  published "2 bits" took its scales from each block's largest value.
- "defaults" has the adaptive step, the warm-up of H, kept steps and `asym2`
  both ways. A codec's name replaces that. Top-k has int4 for the outer steps.
  "slow link" has `sign1` for the updates, `asym2` for the steps and H = 96.
- "Muon" is the inner optimizer, with the rate and the momentum that suit the
  data-parallel run.
- "DP, 4 of 8 machines" takes the same steps with half of the batch.
- Short runs take 400 steps, with the same rates. On seed 50, that of "DP,
  short" was better than half or twice as much.
- Long runs have three times the tokens, where Table 12 has 10 and 50 times.

A claim is the direction that the paper reports, mostly from benchmark scores at
2 B parameters. Its Tables 2 to 4 and 6 have 60 to 200 tokens per parameter.
"No difference" holds if the interval includes zero and is at most ±0.5% wide.
In a pilot with three other seeds, "failures" vs. "base" had a standard
deviation of 0.5%, so one seed says little about an effect below 1%.

The eight runs that take over ten minutes each are published with three seeds,
although the command makes six. The runs of the defaults, the short runs and the
smaller jobs have seeds 52 to 54, because the adaptive step and the warm-up were
tuned on 50 and 51. A first trial of the warm-up also used seed 52, and short
trials of `asym2` used seed 53. The other codecs have only seed 52. A new run
divides a large batch into microbatches, which changes its loss by rounding.

For one ablation, add `--seeds=1 --only=run=base --only='run=4 bits'`.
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
