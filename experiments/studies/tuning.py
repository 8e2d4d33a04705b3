"""How close can tuning bring four learners to data-parallel training?

The runs start from the config `parity`, with 0.8 M parameters and 6 M tokens.
LR stands for learning rate. The inner LR starts at 4e-3 for the learners, and
at 2e-3 for data-parallel training. Three changes, each on top of the one
before, bring the learners from 2.7% to 0.6% behind the tuned baseline:

- *tuned betas*: Adam's b1 = 0.8 and b2 = 0.99 lower the loss of both methods by
  about 0.5%.
- *low inner LR*: an inner LR of 1.5e-3, with a higher outer LR and momentum,
  halves the remaining gap. This run also uses RDA per row, which helps in
  [open_questions](open_questions.md).
- *long warm-up*: a warm-up of 1 M tokens to a peak of 2e-3, with a higher final
  LR, helps the learners but hurts data-parallel training. [tuned](tuned.md)
  repeats this run with three seeds.

Keeping the steps that commits overwrite (`sync.keep_progress`) does not help
here. Nor does combining it with a still lower inner LR and half the interval.
Data-parallel training is as good at 3e-3 as at 2e-3. It is worse at 1.2e-3, and
with the default betas also at 4e-3 ([inner_rate](inner_rate.md)).

Each run was chosen after seeing the losses of earlier ones, so the best results
may be optimistic. The search had 11 runs with learners and 8 data-parallel
runs. The table leaves out four of the former and two of the latter, none of
which was the best.
"""

from ..study import Study, loss_over

_ALONE = {"variant": "data_parallel", "inner.learning_rate": 2e-3}
_MEANS = {"inner.b1": 0.8, "inner.b2": 0.99}
_SHORT = _MEANS | {"inner.learning_rate": 1.5e-3, "merge.rda_scope": "row"}
_SHORT |= {"outer.learning_rate": 0.6, "outer.momentum": 0.75}
_KEPT = _SHORT | {"sync.keep_progress": True}
_SLOW, _QUICK = ({"inner.learning_rate": rate} for rate in (1.2e-3, 3e-3))
_OFTEN = {"sync.interval_steps": 12, "sync.num_fragments": 12}
_OFTEN |= _SLOW | {"outer.momentum": 0.8}
_WARM = {"inner.warmup": 1_000_000, "inner.final_fraction": 0.15}
_WARM |= {"inner.learning_rate": 2e-3}
_BEST = "data-parallel, other means"
_HOPES = "short steps", "shorter, H = 12", "long warm-up"
RUNS = {
  "data-parallel": _ALONE,
  "data-parallel, b1 = 0.6": _ALONE | {"inner.b1": 0.6},
  _BEST: _ALONE | _MEANS,
  "data-parallel, short steps": _ALONE | _MEANS | _SLOW,
  "data-parallel, long steps": _ALONE | _MEANS | _QUICK,
  "data-parallel, long warm-up": _ALONE | _MEANS | _WARM,
  "as in parity": {},
  "b1 = 0.6": {"inner.b1": 0.6},
  "other means": _MEANS,
  "short steps": _SHORT,
  "short steps, all kept": _KEPT,
  "shorter, H = 12": _KEPT | _OFTEN,
  "long warm-up": _SHORT | _WARM,
}

STUDY = Study(
  paper="Table 14",
  grid={"what": RUNS},
  baseline={"what": _BEST},
  claims=[loss_over("what", what, _BEST, below=1) for what in _HOPES],
  tokens=(6_000_000,),
  seeds=1,
)
