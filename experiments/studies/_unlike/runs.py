"""The keys of data-parallel training and of four learners on each corpus."""

from typing import NamedTuple

from ..._runner.inputs import Scaled
from ...study import Study
from .._million import LENGTH, TUNING_WIDTH, make_linear_decay, make_model
from .._paper import ALONE
from .._scaled import FREE_SYNC, Keys

_LEARNERS, _STEPS = 4, 490
_TOKENS = _STEPS * 32 * LENGTH


class Corpus(NamedTuple):
  """A function of `corpora`, and how the runs on its documents are sized."""

  function: str
  batch: int  # sequences of all learners together
  heldout_documents: int

  def make_baseline(
    self, rate: float, warmup: float, b1: float, b2: float
  ) -> Keys:
    """Returns the keys of data-parallel AdamW on the mixed data."""
    return {
      **self._make_common(rate, warmup),
      **ALONE,
      **FREE_SYNC,
      "learners.batch_size": (self.batch,),
      "learners.microbatches": (_LEARNERS,),
      "inner.b1": b1,
      "inner.b2": b2,
    }

  def make_learners(self, rate: float, warmup: float) -> Keys:
    """Returns the keys of four learners that each read one part."""
    return {
      **self._make_common(rate, warmup),
      "learners.count": _LEARNERS,
      "learners.batch_size": (self.batch // _LEARNERS,),
      "data.partition": "domain",
    }

  def _make_common(self, rate: float, warmup: float) -> Keys:
    """The warm-up is given as a share of the run."""
    tokens = _STEPS * self.batch * LENGTH
    return {
      **make_linear_decay(tokens),
      "more_tokens": tokens / _TOKENS - 1,
      "inner.learning_rate": rate,
      "inner.warmup": Scaled(round(warmup * tokens)),
      "data.source": f"experiments.studies._unlike.corpora:{self.function}",
      "data.heldout_documents": self.heldout_documents,
    }


CORPORA = {
  "domains": Corpus("read_domains", batch=32, heldout_documents=32),
  "languages": Corpus("read_languages", batch=16, heldout_documents=24),
}
BASE = Study(
  paper="",
  grid={},
  claims=(),
  config="experiments/quickstart/config.py",
  defaults={
    **make_model(TUNING_WIDTH),
    "derived": ("inner",),
    "data.sequence_length": LENGTH,
    "eval.every_rounds": 0,
    "eval.sequences": 1100,  # all that are held out
    "eval.prompt": "",
    "sim.step_s": 0.5,
  },
  tokens=(_TOKENS,),
)
