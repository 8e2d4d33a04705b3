"""How near does tuning bring four learners to data-parallel training?

Parity's model and 6 M tokens. Adam's means (b1 = 0.8, b2 = 0.99) help both
kinds alike. Half of the gap comes from how a step is divided: with a low inner
rate, made up for by the outer rate and momentum, that goes. (That run also has
RDA by row, worth 0.25% in open_questions.) Overwritten steps are no cause here,
and still shorter steps with half the interval bring nothing more.

Data-parallel training has the best and lowest of three rates (inner_rate). Each
run was chosen after those before it, by the loss that is shown here.
"""

from experiments.study import Study, loss_over

_ALONE = {"variant": "data_parallel", "inner.learning_rate": 2e-3}
_MEANS = {"inner.b1": 0.8, "inner.b2": 0.99}
_SHORT = _MEANS | {
  "inner.learning_rate": 1.5e-3,
  "outer.learning_rate": 0.6,
  "outer.momentum": 0.75,
  "merge.rda_scope": "row",
}
_KEPT = _SHORT | {"sync.keep_progress": True}
_OFTEN = {"sync.interval_steps": 12, "sync.num_fragments": 12}
_OFTEN |= {"inner.learning_rate": 1.2e-3, "outer.momentum": 0.8}
_BEST = "data-parallel, other means"

STUDY = Study(
  paper="Table 14",
  grid={
    "what": {
      "data-parallel": _ALONE,
      "data-parallel, b1 = 0.6": _ALONE | {"inner.b1": 0.6},
      _BEST: _ALONE | _MEANS,
      "as in parity": {},
      "b1 = 0.6": {"inner.b1": 0.6},
      "other means": _MEANS,
      "short steps": _SHORT,
      "short steps, all kept": _KEPT,
      "shorter, H = 12": _KEPT | _OFTEN,
    }
  },
  baseline={"what": _BEST},
  claims=[
    loss_over("what", what, _BEST, below=1)
    for what in ("short steps", "shorter, H = 12")
  ],
  tokens=(6_000_000,),
  seeds=1,
)
