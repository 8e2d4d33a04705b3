"""How few bits do updates need?

Four learners compress their updates. With the paper's method, they have no
error feedback, and download parameters in f32. With the defaults, they have
error feedback and the recipe's outer step, and download outer steps in int4.
The runs with 16 bits compress nothing further, in either direction.

The paper finds that 4 bits cost almost nothing, and that 2 bits or 1 bit ruin
training. It does not give its formats. Here 4 bits are nearly free too, and no
format ruins training. The defaults lose more from 2 bits than the paper's
method does, but still end with the lower loss.

[table_10](table_10.md) tries two bits without block scales.
"""

from ..study import loss_over
from ._paper import BASE, METHODS, PAPER, claim_for_both
from ._recipe import Axis

_CODECS: Axis = {
  "bf16": {key: x for key, x in PAPER.items() if key.startswith("codec.")},
  **{name: {"codec.up": name} for name in ("int4", "int2", "sign1")},
}
# Without this, the defaults would overwrite steps with bf16 alone, because that
# has no error feedback.
_METHODS: Axis = {**METHODS, "defaults": {"sync.keep_progress": True}}

STUDY = BASE._replace(
  paper="Table 10",
  grid={"method": _METHODS, "codec": _CODECS},
  keys={"learners.count": 4},
  baseline={"codec": "bf16"},
  claims=[
    *claim_for_both("codec", "int4", "bf16", below=0.5),
    *claim_for_both("codec", "int2", "bf16", above=1),
    *claim_for_both("codec", "sign1", "bf16", above=1),
    loss_over("method", "defaults", "paper", {"codec": "int4"}, below=0),
  ],
)
