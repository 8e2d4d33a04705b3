"""`byo_jax`'s perceptron on unlike data: learners read four alphabets.

Each alphabet is the text with its bytes rotated, so a learner learns nothing
about the others from its own data. The held-out loss is the mean over all four.
"""

from collections.abc import Mapping

import jax
import numpy as np

from ddiloco.config import Config
from experiments.byo_jax import model

_ALPHABETS = 4
_HELD_OUT_ROWS = 2048


class Program(model.Program):
  """Gives each learner one of the alphabets."""

  def batch(self, first_sample: int, count: int) -> np.ndarray:
    """Returns the learner's rows in its own alphabet."""
    return _rotate(super().batch(first_sample, count), self._learner)

  def evaluate(self, params: Mapping[str, jax.Array]) -> dict[str, float]:
    """Returns the held-out loss in nats per byte."""
    last = len(self._heldout) - model.CONTEXT - 2
    starts = np.linspace(0, last, _HELD_OUT_ROWS).astype(int)
    rows = self._rows(self._heldout, starts)
    losses = [
      model.held_out_loss(params, _rotate(rows, alphabet))
      for alphabet in range(_ALPHABETS)
    ]
    return {"loss": float(np.mean(losses))}


def build(
  config: Config, learner: int | None, *, cache_dir: str | None = None
) -> Program:
  """Returns a learner's program."""
  return Program(config, learner, model.load_corpus(config, cache_dir))


def _rotate(rows: np.ndarray, learner: int) -> np.ndarray:
  distance = model.VOCAB // _ALPHABETS * (learner % _ALPHABETS)
  return ((rows + distance) % model.VOCAB).astype(np.int32)
