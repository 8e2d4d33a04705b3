"""Is a model trained by learners as good a start for fine-tuning?

Three models are pretrained: with data-parallel training, with eight learners
and the paper's method, and with eight such learners that lose slices at the
failure rate of a cluster of 1.2 M chips. Each model is then fine-tuned with the
same data-parallel settings, to complete sentences from speeches that it has not
seen. All columns of the table describe the fine-tuning run.

Fine-tuning does not close the gap that [pretraining leaves](paper_failures.md)
at this size: the learners' models end 7 to 8% behind. The failures add nothing
to that.

These runs are short. [table_6](table_6.md) has the paper's tokens for each
parameter.
"""

from ..study import Study, loss_over
from . import finetune
from ._paper import ALONE, BASE, QUICK_TOKENS, TOKENS, make_failing

_ALONE, _SOUND, _FAILING = "data-parallel", "8 learners", "8 with failures"


def _build(tokens: int) -> Study:
  runs = {
    _ALONE: ALONE,
    _SOUND: make_failing(tokens, 8, 0),
    _FAILING: make_failing(tokens, 8, 1_200_000),
  }
  return BASE._replace(
    paper="Table 6",
    grid={"pretraining": runs},
    then={**finetune.STUDY.then, **ALONE},
    tokens=(tokens,),
    baseline={"pretraining": _ALONE},
    claims=[
      loss_over("pretraining", x, _ALONE, below=1) for x in (_SOUND, _FAILING)
    ],
  )


STUDY, QUICK = _build(TOKENS), _build(QUICK_TOKENS)
