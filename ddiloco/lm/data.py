"""What a language model trains and is judged on.

A data set numbers its samples and makes batches of any of them. Which of them a
learner sees, and when, is the same for all data sets: see `partition`.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np

from ddiloco.config import Config
from ddiloco.lm.tokenizer import Tokenizer


class Batch(NamedTuple):
  """Host arrays. Rows that hold no sample have mask 0."""

  tokens: np.ndarray  # [B, L + 1] int32: inputs and, one later, targets
  mask: np.ndarray  # [B] f32, 1 or 0
  images: np.ndarray | None = None  # [B, H, W, 3] uint8, in front of the text
  targets: np.ndarray | None = None  # [B, L] f32, 1 or 0; None: all are 1
  # [B, L] int32: which of a row's documents an input belongs to; None: they
  # see each other.
  documents: np.ndarray | None = None

  @property
  def counts(self) -> Any:
    """[B, L] f32: 1 for each target of the unmasked rows, else 0."""
    targets = self.targets
    if targets is None:
      targets = np.ones((1, self.tokens.shape[1] - 1), np.float32)
    return self.mask[:, None] * targets


def optional_arrays(config: Config) -> tuple[str, ...]:
  """The names of the optional arrays that a config's batches have."""
  images, data = config.model.image_size > 0, config.data
  present = {
    "images": images,
    "targets": images or len(data.fields) > 1,
    "documents": data.separate,
  }
  return tuple(name for name, is_there in present.items() if is_there)


class Samples(Protocol):
  """Samples by number, 0 .. len - 1."""

  def __len__(self) -> int: ...

  def batch(self, samples: Sequence[int], rows: int) -> Batch:
    """These samples in so many rows, of which the last ones may be masked."""


class Labels(NamedTuple):
  """The label of each sample: `names[of_sample[i]]`. Names are sorted."""

  names: tuple[str, ...]
  of_sample: np.ndarray  # [N] int


class Data(NamedTuple):
  """A data set. `data.source = "module:function"` names what makes one."""

  tokenizer: Tokenizer  # one of ours, or what has the same members
  train: Samples
  heldout: Samples
  # Of the training samples, for `data.partition`; None if they have none.
  labels: Callable[[], Labels | None] = lambda: None
