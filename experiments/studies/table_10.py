"""Do block scales hide the collapse of two-bit updates?

The paper's loss rises by 32% with two bits, and [ours hardly
does](paper_compression.md). The paper does not give its format. Our `int2` has
the levels -3, -1, 1 and 3, and a scale for every 64 values. This study also
tries one scale for each tensor, and then the levels -1, 0 and 1 of a symmetric
integer, which round most values to zero. A rise above 10% counts as a collapse.

Eight learners with the paper's method, which has no error feedback, train a
model of 20,000 parameters on 13 tokens for each. Unlike in the paper's table,
no hardware fails.

No format collapses, and block scales are not the reason: without them, `int2`
costs 0.6%. The levels matter more: the format with three levels costs 5%.

Two properties of a small run may limit the damage. With normally distributed
values, three levels keep 8% of a tensor of 1,500 values, but only 0.7% of one
of 10 M. And a rise of 32% would take this run nearly back to the 3.1 nats that
the bytes' frequencies alone give. We have not tested larger tensors.
"""

from ..study import loss_over
from ._paper import PAPER
from ._scaled import BASE, BATCH, PARAMETERS, divide

_ONE_SCALE, _TERNARY = "int2, one scale", "three levels, one scale"
_CODECS = {
  "bf16": PAPER,
  "int2": PAPER | {"codec.up": "int2"},
  # No tensor has more values than this block.
  _ONE_SCALE: PAPER | {"codec.up": "int2", "codec.block_size": 8192},
  _TERNARY: PAPER | {"codec.up": "experiments._paper.literal:Ternary"},
}

STUDY = BASE._replace(
  paper="Table 10",
  grid={"codec": _CODECS},
  keys=divide(BATCH, 8),
  tokens=(13 * PARAMETERS,),
  baseline={"codec": "bf16"},
  claims=[
    loss_over("codec", x, "bf16", above=10)
    for x in (_TERNARY, _ONE_SCALE, "int2")
  ],
)
