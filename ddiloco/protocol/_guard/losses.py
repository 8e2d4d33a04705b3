"""Keeps the figures of each learner's loss, and says what a clear rise is.

A loss may have any sign and unit. The margin is a tenth of the loss, or a
twentieth of its fall in the run so far if that is more. The second part is for
a loss near zero, which varies by large factors.
"""

import heapq
import math
import statistics
from collections.abc import Iterable

from msgspec.structs import replace

from ddiloco.protocol._guard.scales import LOSS_UNIT, to_integer
from ddiloco.protocol.messages import Conduct, Health, Training

_LOSS_PERCENT, _PROGRESS_PERCENT = 10, 5
_MEMORY_INTERVALS = 2
_PEER_LOSSES_MIN = 4  # Fewer do not show whether a loss rises.
_RISE_FACTOR = 10
_RELAPSE_DIVISOR = 4


def is_known(record: Conduct) -> bool:
  """Whether a learner has reported a loss. Format 11 kept no count."""
  return record.loss_count > 0 or record.loss > 0


def compute_margin(loss: int, health: Health) -> int:
  """Returns by how much a loss must rise to have risen clearly."""
  firsts = [x.first_loss for x in health.learners if x.loss_count]
  progress = max(firsts, default=loss) - loss
  return max(_LOSS_PERCENT * abs(loss), _PROGRESS_PERCENT * progress) // 100


def find_peer_loss(peers: Iterable[Conduct], health: Health) -> float | None:
  """Returns the loss that a harm must exceed; None if no peer's is known.

  It is the upper median of what each peer's loss allows.
  """
  values = [
    _compute_allowed_loss(x, health) / LOSS_UNIT
    for x in peers
    if x.loss_count >= _PEER_LOSSES_MIN
  ]
  return statistics.median_high(values) if values else None


def has_fallen(record: Conduct, health: Health) -> bool:
  """Whether a learner's loss is clearly below its first."""
  return record.first_loss - record.loss > compute_margin(record.loss, health)


def keep_extremes(health: Health) -> Health:
  """Returns a health of three records with the same margins and start losses.

  With it, judging every learner of a round takes linear time.
  """
  known = [x for x in health.learners if x.loss_count]
  highest = heapq.nlargest(2, known, key=lambda x: x.loss)
  first = heapq.nlargest(1, known, key=lambda x: x.first_loss)
  return Health(learners=(*highest, *first))


def find_start_loss(record: Conduct, health: Health) -> int:
  """Returns the highest of all first losses and of the other learners' losses.

  A learner that has learned anything is below it, although a first loss is
  noisy, and the learners' data may differ.
  """
  known = [x for x in health.learners if x.loss_count]
  others = [x.loss for x in known if x.learner != record.learner]
  return max([*others, *(x.first_loss for x in known)], default=record.loss)


def has_relapsed(record: Conduct, health: Health) -> bool:
  """Whether a loss has clearly fallen, and has given up a quarter of that."""
  fall = record.first_loss - record.best_loss
  if fall <= compute_margin(record.first_loss, health):
    return False  # A KL term only rises.
  margin = max(compute_margin(record.loss, health), fall // _RELAPSE_DIVISOR)
  return record.loss - record.best_loss > margin


def follow(record: Conduct, training: Training, rounds: int) -> Conduct:
  """Returns a record with an update's loss. An interval has `rounds` rounds."""
  if training.harm:
    own, merged = (to_integer(x, LOSS_UNIT) for x in training.harm)
    record = replace(record, harm=(own, merged), harm_round=record.round)
  if training.loss is None:
    return record
  loss = to_integer(training.loss, LOSS_UNIT)
  if not record.loss_count:
    record = replace(record, first_loss=loss, best_loss=loss, usual_loss=loss)
  count = record.loss_count + 1
  memory = min(_MEMORY_INTERVALS * rounds, count)
  usual = min(loss, record.usual_loss + (loss - record.usual_loss) // memory)
  return replace(
    record,
    loss=loss,
    loss_count=count,
    best_loss=min(record.best_loss, loss),
    usual_loss=record.usual_loss if training.harm else usual,
  )


def _compute_allowed_loss(peer: Conduct, health: Health) -> float:
  """Returns a peer's loss, or more if that has risen above its first.

  A loss that has never fallen then allows any, because an objective such as a
  KL term rises on every learner, and fastest on the one that learns most. One
  that had fallen allows only a multiple of its rise. The merged updates of a
  faulty learner may have caused that rise, which must not excuse it.
  """
  rise = peer.loss - peer.first_loss
  if rise <= compute_margin(peer.loss, health):
    return peer.loss
  fall = peer.first_loss - peer.best_loss
  if fall <= compute_margin(peer.first_loss, health):
    return math.inf
  return peer.first_loss + _RISE_FACTOR * rise
