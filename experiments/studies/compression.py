"""How few bits do updates and outer steps need?

The paper finds that 4 bits cost almost nothing, and that 2 bits or 1 bit ruin
training. It does not mention error feedback, which adds each encoding's error
to the next update. Here, four learners use error feedback unless a run's name
says "no feedback". The f32 and bf16 runs do not use it either. Only the last
run also compresses the outer steps that learners download.

int4 has no measurable effect on the loss, even in both directions.

Two bits do not ruin training here, even with one scale for a whole tensor. Our
four levels are -3, -1, 1 and 3, so no small value becomes 0. The paper does not
give its two-bit format, so its result cannot be checked. One bit (`sign1`)
raises the loss by 1.4% with error feedback, and by 2.3% without.

`topk` keeps the largest 1/32 of each block of 4,096 values, and raises the loss
by 27%. A run merges each fragment only about 20 times, so a third of all values
or more is never sent, even with error feedback. Keeping a quarter of the values
raises the loss by 1.8%, and takes more bytes than int4.
"""

from ..study import Study, loss_over
from . import DECOUPLED, TINY

_BARE = {"codec.error_feedback": False}
_TOPK = {"codec.up": "topk", "codec.block_size": 4096}  # 1 value in 32
_CODECS = {
  "f32": {"codec.up": "f32", **_BARE},
  "bf16": {"codec.up": "bf16", **_BARE},
  **{
    f"{name}{', no feedback' if keys else ''}": {"codec.up": name, **keys}
    for name in ("int8", "int4", "e3m0", "int2", "sign1")
    for keys in ({}, _BARE)
  },
  "int2, no feedback, one scale": _BARE
  | {"codec.up": "int2", "codec.block_size": 16384},  # more than a tensor has
  "topk": _TOPK,
  "topk, no feedback": _TOPK | _BARE,
  "topk, a quarter": _TOPK | {"codec.topk_fraction": 0.25},
  "int4 both ways": {"codec.up": "int4", "codec.down": "int4"},
}

STUDY = Study(
  paper="Table 10",
  grid={"codec": _CODECS},
  keys=TINY | DECOUPLED,
  baseline={"codec": "f32"},
  claims=[
    loss_over("codec", "int4, no feedback", "f32", below=0.3),
    loss_over("codec", "int4", "f32", below=0.3),
    loss_over("codec", "int4 both ways", "f32", below=0.5),
    loss_over("codec", "int2, no feedback", "f32", above=1),
    loss_over("codec", "int2, no feedback, one scale", "f32", above=1),
    loss_over("codec", "sign1, no feedback", "f32", above=1),
    loss_over("codec", "int2", "f32", below=1),
  ],
)
