"""How close can tuning bring four learners to data-parallel training?

The runs use the config `parity` (0.8 M parameters, 6 M tokens). Adam's b1 = 0.8
and b2 = 0.99 ("other means") help both methods equally. Half of the gap
disappears with a low inner learning rate ("short steps"), compensated by a
higher outer learning rate and momentum. That run also uses RDA by row, which
helps in [open_questions](open_questions.md).

Keeping overwritten steps does not help here, nor does a still lower learning
rate with half the interval. A long warm-up, with a higher peak and a higher
final learning rate, helps only the learners; [tuned](tuned.md) has three seeds
of it. Data-parallel training is as good at 3e-3 as at 2e-3. It is worse at
1.2e-3, and at 4e-3 with the usual betas ([inner_rate](inner_rate.md)).

The search was adaptive and used the loss that is shown here. It had 11
decoupled and 8 data-parallel runs. Four and two of them, none of which was the
best, are not in the table.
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
