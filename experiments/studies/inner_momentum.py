"""Does less momentum inside close the gap of parity?

In gap it was the main cause, with a smaller model. Here are parity's model and
6 M tokens, each kind with its best inner rate at b1 = 0.9 (inner_rate). Rates
were not tuned again.
"""

from experiments.study import Study, loss_over

STUDY = Study(
  paper="Table 14",
  grid={
    "kind": {
      "decoupled": {},
      "data-parallel": {
        "variant": "data_parallel",
        "inner.learning_rate": 2e-3,
      },
    },
    "inner.b1": (0.9, 0.6),
  },
  tuned="inner.b1",
  baseline={"kind": "data-parallel"},
  claims=[
    loss_over("inner.b1", 0.6, 0.9, {"kind": "decoupled"}, below=0),
    loss_over("kind", "decoupled", "data-parallel", below=1),
  ],
  tokens=(6_000_000,),
  seeds=1,
)
