"""Does training in bfloat16 end at the loss of float32?

Four learners train a decoder of 0.1 M parameters on the same batches, once with
each `model.compute_dtype`. The parameters, the optimizer's state and all long
sums are float32 in both. A CPU emulates bfloat16, and may keep more digits
between operations than an accelerator does.

Findings:

bfloat16 ends 0.4% above float32 on average. Three seeds cannot show whether it
is behind at all.
"""

from ..study import Study, loss_over
from . import BEST_RATE, TINY

_AXIS = "model.compute_dtype"

STUDY = Study(
  paper="",
  grid={_AXIS: ["float32", "bfloat16"]},
  claims=[loss_over(_AXIS, "bfloat16", "float32", below=0.5)],
  baseline={_AXIS: "float32"},
  keys=TINY | BEST_RATE,
  first_seed=7000,
)
