"""Which parts of the recipe suit a short fine-tuning?

Two learners fine-tune SmolLM2-135M on the State of the Union addresses for
about 50 steps, and merge each fragment every six steps. The loss is 0.7063
before fine-tuning. The first run downloads the model, and a run needs 19 GB of
memory, so use `--jobs=1`.

Nothing hurts here. The spectral step lowers the loss by 0.1%, and the momentum
and betas of the rule for pre-training add nothing to that. One seed cannot
establish so small a gain, and the step doubles the syncer's CPU time. The
[recipe](../../docs/how-to/settings.md#the-recipe) therefore leaves it out of
fine-tuning.
"""

from ..study import loss_over
from ._recipe import EVALUATION, SMOLLM2, TINY_STUDY, Axis

_KEYS = {
  "recipe": "none",
  "learners.count": 2,
  "learners.batch_size": (2,),
  "sync.interval_steps": 6,
  "sync.num_fragments": 6,
  "sync.overlap_steps": 1,
  "sync.fragmentation": "balanced_sub_tensor",
  "codec.down": "none",  # as in the config `finetune`, to save memory
  "codec.error_feedback": False,
  "inner.learning_rate": 1e-4,
  "inner.warmup": 1024,
  "eval.sequences": 128,
  "eval.batch_size": 16,
}
_SPECTRAL = {"outer.spectral": True}
_PRETRAINING = {"outer.learning_rate": 1.0, "outer.momentum": 0.405}
_PRETRAINING |= {"inner.b1": 0.5, "inner.b2": 0.995}
_METHODS: Axis = {
  "defaults": {},
  "spectral step": _SPECTRAL,
  "rule for pre-training": _SPECTRAL | _PRETRAINING,
}

STUDY = TINY_STUDY._replace(
  grid={"method": _METHODS},
  defaults=EVALUATION | SMOLLM2 | _KEYS,
  tokens=(12_288,),
  seeds=1,
  baseline={"method": "defaults"},
  claims=[loss_over("method", x, "defaults", below=0) for x in [*_METHODS][1:]],
)
