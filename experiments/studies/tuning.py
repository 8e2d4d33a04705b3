"""How near does tuning bring four learners to data-parallel training?

Parity's model and 6 M tokens. Adam's means (b1 = 0.8, b2 = 0.99) help both
kinds alike. Half of the gap comes from how a step is divided: with a low inner
rate, made up for by the outer rate and momentum, that goes. (That run also has
RDA by row, which helps in open_questions.) Overwritten steps are no cause
here, and still shorter steps with half the interval bring nothing more. A long
warm-up, to a higher peak and with a higher end, helps the learners alone; tuned
has three seeds of it.

Data-parallel training is as good at 3e-3 as at 2e-3, and worse at 1.2e-3, and
at 4e-3 with the usual means (inner_rate). Each run was chosen after those
before it, by the loss that is shown here. Six more, none of them the best, were
not kept: four of learners, two data-parallel.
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
