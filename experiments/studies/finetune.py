"""Is a model trained by learners as good a start for fine-tuning?

Each model is fine-tuned in the same data-parallel way, to complete sentences of
the newest speeches. Prompts are not trained on, and the loss is that of
held-out completions.

The gap after a million tokens of pretraining, 6% with four learners, remains
after fine-tuning. The paper's models start level, and our gap is smaller after
more tokens ([token_budget](token_budget.md)).
"""

from ..study import Study, loss_over
from . import BEST_RATE, KINDS, TINY
from ._clusters import failing

_KINDS = KINDS | {"eight, with failures": failing("decoupled", 1_200_000)}

STUDY = Study(
  paper="Table 6",
  grid={"trained": _KINDS},
  keys=TINY | BEST_RATE,
  then=TINY
  | {
    "variant": "data_parallel",
    "data.source": "experiments.finetune.data:replies",
    "data.fields": ("prompt", "text"),
    "data.heldout_documents": 500,
    "inner.learning_rate": 2e-3,
    "inner.warmup": 10_000,
    "tokens": 100_000,
  },
  baseline={"trained": "data-parallel"},
  claims=[
    loss_over("trained", kind, "data-parallel", below=1)
    for kind in list(_KINDS)[1:]
  ],
)
