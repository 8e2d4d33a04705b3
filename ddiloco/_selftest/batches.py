"""Random batches for the built-in model, so that a self-test needs no data."""

import numpy as np

from ddiloco.config import Config
from ddiloco.engine.ports import Program
from ddiloco.lm.data import Batch, optional_arrays
from ddiloco.lm.model import CHANNELS
from ddiloco.lm.tokenizer import vocab_size


class WithRandomBatches:
  """A program whose batches are random, and the same on every host."""

  def __init__(self, program: Program, config: Config) -> None:
    """Takes the built-in model and its config."""
    self._program = program
    self._config, self._vocabulary = config, vocab_size(config.data)

  def __getattr__(self, name: str) -> object:
    return getattr(self._program, name)

  def batch(self, first_sample: int, count: int) -> Batch:
    """See `Program.batch`."""
    random = np.random.default_rng(first_sample)
    length = self._config.data.sequence_length
    side = self._config.model.image_size
    optional = {
      "images": random.integers(0, 256, (count, side, side, CHANNELS), "u1"),
      "targets": np.ones((count, length), np.float32),
      "documents": np.zeros((count, length), np.int32),
    }
    return Batch(
      random.integers(0, self._vocabulary, (count, length + 1), np.int32),
      np.ones(count, np.float32),
      **{name: optional[name] for name in optional_arrays(self._config)},
    )
