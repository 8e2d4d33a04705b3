"""Reads from a learner's own loss whether its updates do harm.

New data makes the loss jump once, and sound updates then lower it. Wrong ones
make it climb. So a rise is judged beside the largest recent jump, which also
covers the noise between batches. A loss may have any sign and unit.

A large update is refused as an `outlier` in two cases:

- Its learner's loss has risen by more than its largest recent jump, plus a
  margin. Below the wide limit, this does not apply to a learner that has
  recovered from a jump.
- The update exceeds the wide limit, and the loss has jumped and not come back
  by half.

The margin is a tenth of the loss, or a twentieth of its fall so far if that is
more. A missing loss is no evidence, and a new process is not compared with its
predecessor unless that was dismissed. Below the wide limit, the usual loss
follows the new one over about two intervals, so those refusals end by
themselves.
"""

import enum

from msgspec.structs import replace

from ddiloco.protocol._health.scales import LOSS_UNIT, to_integer
from ddiloco.protocol.messages import Conduct, Health
from ddiloco.protocol.syncer_types import Answer

# A clear rise exceeds these shares of the loss and of its fall so far. The
# second is for a loss near zero, which varies by large factors.
_LOSS_PERCENT, _PROGRESS_PERCENT = 10, 5
_JUMP_OVER_NOISE = 3
_MEMORY_INTERVALS = 2


class Trend(enum.Enum):
  """What a learner's loss has done lately."""

  RECOVERING = enum.auto()  # It has jumped, and come back by half or more.
  STEADY = enum.auto()  # It has not risen clearly, or is unknown.
  JUMPED = enum.auto()  # It has jumped, and has not come back yet.
  CLIMBED = enum.auto()  # It has risen clearly, and by more than any jump.


def is_known(record: Conduct) -> bool:
  """Whether a learner has reported a loss. Format 11 kept no count."""
  return record.loss_count > 0 or record.loss > 0


def find_trend(record: Conduct, answer: Answer) -> Trend:
  """Compares an update's loss with its learner's usual one."""
  training = answer.training
  if training.loss is None or not _has_baseline(record, answer):
    return Trend.STEADY
  highest = loss = to_integer(training.loss, LOSS_UNIT)
  if training.recent_loss is not None:  # It shows a new fault sooner.
    highest = max(loss, to_integer(training.recent_loss, LOSS_UNIT))
  rise, margin = highest - record.usual_loss, compute_margin(record)
  jump = max(record.loss_jump, to_integer(training.loss_jump, LOSS_UNIT))
  noise = max(to_integer(training.loss_noise, LOSS_UNIT), 0)
  noise = min(noise, record.loss_jump + margin)  # Garbage is noisy, too.
  if rise > jump + margin:
    return Trend.CLIMBED
  if jump > _JUMP_OVER_NOISE * noise + margin:
    return Trend.JUMPED if 2 * rise > jump else Trend.RECOVERING
  return Trend.STEADY


def compute_margin(record: Conduct) -> int:
  """Returns by how much a learner's loss must rise to have risen clearly."""
  size, progress = abs(record.usual_loss), record.first_loss - record.best_loss
  return max(_LOSS_PERCENT * size, _PROGRESS_PERCENT * progress) // 100


def follow(
  record: Conduct, answer: Answer, health: Health, rounds: int
) -> Conduct:
  """Returns a record with the loss of an update that has been judged.

  An interval has `rounds` rounds.
  """
  if not _has_baseline(record, answer):
    record = _begin(record, to_integer(answer.training.loss, LOSS_UNIT), health)
  if answer.training.loss is None:
    return record
  loss = to_integer(answer.training.loss, LOSS_UNIT)
  count = record.loss_count + 1
  if answer.verdict.grave:  # Any other refusal ends as the usual loss follows.
    return replace(record, loss=loss, loss_count=count, has_new_data=False)
  memory = min(_MEMORY_INTERVALS * rounds, count)
  usual = min(loss, record.usual_loss + (loss - record.usual_loss) // memory)
  recovers = (
    answer.excess_permille > 0
    and answer.verdict.is_ordinary
    and not record.strikes
    and find_trend(record, answer) is Trend.RECOVERING
  )
  faded = record.loss_jump - record.loss_jump // memory
  return replace(
    record,
    loss=loss,
    loss_count=count,
    best_loss=min(record.best_loss, loss),
    usual_loss=usual,
    has_new_data=record.has_new_data or recovers,
    loss_jump=max(faded, to_integer(answer.training.loss_jump, LOSS_UNIT)),
  )


def _begin(record: Conduct, loss: int, health: Health) -> Conduct:
  """A first loss above those that the run knows counts as a jump."""
  known = [x.usual_loss for x in health.learners if x.loss_count]
  return replace(
    record,
    loss=loss,
    loss_count=0,
    first_loss=loss,
    best_loss=loss,
    usual_loss=loss,
    loss_jump=loss - min([loss, *known]),
    has_new_data=False,
  )


def _has_baseline(record: Conduct, answer: Answer) -> bool:
  """A new process may have other data, unless it replaces a dismissed one."""
  continues = record.life == answer.id.incarnation or record.probation > 0
  return record.loss_count > 0 and continues
