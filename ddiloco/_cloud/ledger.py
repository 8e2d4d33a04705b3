"""What the keeper knows, shared by its decisions on the run and on slices."""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from ddiloco._cloud import staging
from ddiloco._cloud.deployment import Deployment, Ending, KeeperRecord
from ddiloco.engine.ports import ExchangeError
from ddiloco.live.log import logger

_EVENTS_MAX = 100
_REPEAT_S = 3600.0  # A lasting problem is reported this often.


class Progress(NamedTuple):
  """What the exchange shows of the run."""

  round: int = -1  # -1: it has not been created
  merged: frozenset[int] = frozenset()  # the learners in the newest commit
  steps: Mapping[int, int] = {}  # by learner
  awaits_final_loss: bool = False  # which an island has yet to measure
  excluded: frozenset[int] = frozenset()  # learners that must not train
  away: bool = False  # the bucket did not respond, so the rest is old


class Ledger:
  """The keeper's record, with its clock and its newest view of the run."""

  def __init__(
    self,
    deployment: Deployment,
    record: KeeperRecord,
    clock: Callable[[], float],
  ) -> None:
    self.deployment, self.record, self.now = deployment, record, clock
    self.progress = Progress()
    self._staging = staging.Staging(deployment.exchange)

  @property
  def stall(self) -> str:
    """The time after which a lack of progress has consequences, in words."""
    return f"{self.deployment.stall_s / 60:g} minutes (--stall_minutes)"

  def note(self, text: str) -> None:
    """Adds an event to the record and the log."""
    events = self.record.events
    logger.info("%s", text)
    events.append((events[-1][0] + 1 if events else 1, self.now(), text))
    del events[:-_EVENTS_MAX]

  def remind(self, text: str) -> None:
    """Adds an event, unless it was added within the last hour."""
    since_s = self.now() - _REPEAT_S
    if all(x[2] != text or x[1] < since_s for x in self.record.events):
      self.note(text)

  def read_ending(self, role: str, attempt: int = 1) -> Ending | None:
    """How a role has ended; None if it has not, or if that cannot be read."""
    key = staging.ending_key(self.deployment.launch, role, attempt)
    try:
      return self._staging.read(key, Ending)
    except ExchangeError as error:
      self.remind(str(error))
      return None
