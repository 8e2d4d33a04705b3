"""Is a model that learners have trained as good a start for fine-tuning?

Each is then trained in the same way, data-parallel, to finish sentences of the
newest speeches, from prompts that are not trained on. The loss is that of
held-out replies. What is behind after a million tokens (learners) stays behind;
the paper's models begin level, and ours nearer with more (token_budget).
"""

from ..study import Study, loss_over
from . import BEST_RATE, KINDS, TINY
from .failures import failing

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
