"""Do two learners fine-tune a released model as well as a standard trainer?

Two learners fine-tune SmolLM2-135M with the config `finetune`, as real
processes. The baseline is PyTorch's AdamW on the batches of both together.
"""

from .._released_model import arms
from ..study import Claim, Study

STUDY = Study(
  paper="",
  grid={"arm": arms.ARMS},
  live="experiments._released_model.arms",
  seeds=1,
  claims=[
    Claim(
      f'gain of "{ours}" as a share of that of "{theirs}"',
      {"arm": ours},
      over={"arm": theirs},
      gap_to={"arm": arms.RELEASED},
      what="gain",
      above=95,
    )
    for ours, theirs in (
      (arms.DEFAULTS, arms.BASELINE),
      (arms.KILLED, arms.BASELINE),
      (arms.OLD_RATE, arms.BASELINE),
      (arms.DEFAULTS, arms.UNROUNDED),
    )
  ],
)
