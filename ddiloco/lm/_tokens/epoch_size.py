"""Counts the tokens of an epoch, which has only the labels that are drawn."""

import math
from collections.abc import Sequence

from ddiloco.engine._data.epochs import Epoch
from ddiloco.lm._tokens import order
from ddiloco.lm._tokens.windows import StoredWindows
from ddiloco.lm.data import Data, Samples

# Where samples differ in their targets, about so many are read for an estimate.
_SAMPLES_MAX = 4096
_LABEL_SAMPLES_MIN = 256


def measure_epoch(data: Data, mixture: str, rows: int) -> Epoch:
  """Reads batches of `rows` samples if it must; raises `ConfigError`."""
  train, weights = data.train, order.parse_mixture(mixture)
  drawn = {label: order.find_samples(data, label) for label in weights}
  total = sum(map(len, drawn.values()))
  if not total:
    return Epoch(0, {})
  tokens = {}
  for label, samples in drawn.items():
    most = max(
      math.ceil(_SAMPLES_MAX * len(samples) / total), _LABEL_SAMPLES_MIN
    )
    tokens[label] = _count_targets(train, samples, most, rows)
  epoch = sum(tokens.values())
  if not (mixture and epoch):
    return Epoch(epoch, {})
  # A weight is a share of the samples, and labels differ in a sample's targets.
  per_turn = sum(x * tokens[k] / len(drawn[k]) for k, x in weights.items())
  turns = epoch / per_turn
  passes = {k: turns * x / len(drawn[k]) for k, x in weights.items()}
  labels = data.labels()
  unused = [x for x in labels.names if x not in weights] if labels else []
  return Epoch(epoch, passes | dict.fromkeys(unused, 0.0))


def _count_targets(
  train: Samples, samples: Sequence[int], most: int, rows: int
) -> int:
  """The targets of these samples, estimated from at most `most` of them."""
  if isinstance(train, StoredWindows):
    if train.targets and len(samples) == len(train):
      return train.targets
    if "targets" not in train.arrays:
      return len(samples) * train.length
  count = min(len(samples), most)
  read = [int(samples[i * len(samples) // count]) for i in range(count)]
  batches = (
    train.batch(read[i : i + rows], rows) for i in range(0, count, rows)
  )
  targets = sum(int((batch.counts != 0).sum()) for batch in batches)
  return targets * len(samples) // count
