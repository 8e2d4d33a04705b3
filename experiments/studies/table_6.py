"""Is a long run of learners as good a start for fine-tuning?

Three models of [table_2](table_2.md), which have 200 tokens for each parameter,
are fine-tuned with the same data-parallel settings. They learn to complete
sentences from speeches that they have not seen. No data repeats. All columns of
the table describe the fine-tuning run.

The gap of pre-training remains: after fine-tuning, the learners' models are
2.1% behind with failures and 2.4% without. After [short
runs](paper_finetune.md), they are 7 to 8% behind.

The published core minutes leave out the learners' pre-training, which `table_2`
had done in the same output folder. In an empty folder, add about 45.
"""

from ..study import Study, loss_over
from . import _scaled, finetune
from ._paper import QUICK_TOKENS
from ._scaled import DATA_PARALLEL, FAILING, SOUND

_THEN = {k: x for k, x in finetune.STUDY.then.items() if k != "model.preset"}


def _build(tokens: int) -> Study:
  runs = _scaled.make_comparison(tokens, _scaled.LONG_PAPER)
  del runs[_scaled.ELASTIC]
  return _scaled.BASE._replace(
    paper="Table 6",
    grid={"pretraining": runs},
    then=_THEN | _scaled.divide(_scaled.BATCH, 1),
    tokens=(tokens,),
    baseline={"pretraining": DATA_PARALLEL},
    claims=[
      loss_over("pretraining", x, DATA_PARALLEL, below=1)
      for x in (FAILING, SOUND)
    ],
  )


STUDY, QUICK = _build(_scaled.TOKENS), _build(QUICK_TOKENS)
