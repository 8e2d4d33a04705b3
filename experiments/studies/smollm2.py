"""Do two learners fine-tune a released model as well as a standard trainer?

Two learners fine-tune SmolLM2-135M with `ddiloco local` and the config
`finetune`, for six intervals of H = 24 steps. They train on 21 State of the
Union addresses since 1994, and seven others are held out. The data-parallel
baseline is PyTorch's AdamW in one process. It has the batch of both learners
together, the same schedule and at least as many tokens. Neither side is tuned.

The learners have `merge.rule=rda` and `sync.warmup_steps=0`, so each merged
update is applied as it is. The study `own_script` has the defaults.

Each export is loaded in `transformers`, and measured on 64 held-out sequences
in float32. The gain is the fall of that loss, in nats per token. The baseline's
weights are not rounded to bfloat16.

A second run has int4 in both directions. Its learner 1 gets SIGKILL at round
60, and rejoins with its peer's reduced optimizer state.

These settings differ from the config's, to suit two CPU cores:
`data.sequence_length=128`, `learners.batch_size=1`, `stop.tokens=36864`,
`inner.decay=36864`, `inner.warmup=1843` and `model.scan_layers=True`. The run's
own evaluator measures only two sequences, at the start and at the end.

The peak memory is the largest sum of the resident memory of a run's processes,
sampled twice a second. The study needs `pip install '.[test,torch]'`.
"""

from ..study import Claim, Study
from ._released_model import arms

STUDY = Study(
  paper="",
  grid={"arm": arms.ARMS},
  live="experiments.studies._released_model.arms",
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
      (arms.LEARNERS, arms.BASELINE),
      (arms.KILLED, arms.BASELINE),
      (arms.LEARNERS, arms.UNROUNDED),
    )
  ],
)
