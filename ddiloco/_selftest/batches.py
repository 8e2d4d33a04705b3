"""Random batches for the built-in model, so that a self-test needs no data."""

import numpy as np

from ddiloco.config import Config
from ddiloco.lm.data import Batch, optional_arrays
from ddiloco.lm.model import CHANNELS
from ddiloco.lm.tokenizer import vocab_size


class RandomBatches:
  """Batches with the shapes of a config's, and the same on every host."""

  def __init__(self, config: Config) -> None:
    """Takes the config of a run of the built-in model."""
    self._config, self._vocabulary = config, vocab_size(config.data)

  def __call__(self, first_sample: int, count: int) -> Batch:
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
