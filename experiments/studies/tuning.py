"""How near does tuning bring four learners to data-parallel training?"""

from experiments.study import Study, loss_over

_ALONE = {"variant": "data_parallel", "inner.learning_rate": 2e-3}
_MEANS = {"inner.b1": 0.8, "inner.b2": 0.99}
_SHORT = _MEANS | {
  "inner.learning_rate": 1.5e-3,
  "outer.learning_rate": 0.6,
  "outer.momentum": 0.75,
  "merge.rda_scope": "row",
}

STUDY = Study(
  paper="Table 14",
  grid={
    "what": {
      "data-parallel": _ALONE,
      "data-parallel, b1 = 0.6": _ALONE | {"inner.b1": 0.6},
      "data-parallel, other means": _ALONE | _MEANS,
      "as in parity": {},
      "b1 = 0.6": {"inner.b1": 0.6},
      "other means": _MEANS,
      "short steps": _SHORT,
    }
  },
  baseline={"what": "data-parallel"},
  claims=[loss_over("what", "short steps", "data-parallel", below=1)],
  tokens=(6_000_000,),
  seeds=1,
)
