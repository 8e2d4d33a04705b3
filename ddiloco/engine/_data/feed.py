"""Tells a program which samples of the shared data order a learner reads.

A program takes part by having the attribute `_data_order`, as the language
model does. Any other program chooses its samples itself.
"""

from ddiloco.engine._interfaces.arrays import SampleOrder
from ddiloco.protocol._data_order import positions
from ddiloco.protocol._data_order.positions import Reading
from ddiloco.protocol.learner_types import Step


class Feed:
  """The reading of one process of a learner, as its steps have announced it.

  A simulation or a replay uses one program for several of a learner's
  processes, so the reading is handed over again before each batch.
  """

  def __init__(self, program: object) -> None:
    self.order: SampleOrder | None = getattr(program, "_data_order", None)
    self._reading: Reading | None = None
    self._stepped = False

  def changed_by(self, step: Step, count: int) -> bool:
    """Takes a step's reading; whether a prefetched batch is now wrong."""
    old, new, self._stepped = self._reading, step.reading, True
    if new is None:
      return False
    self._reading = new
    if old is None or old.mixture != new.mixture:
      return True
    where = step.first_sample, count
    return positions.positions(old, *where) != positions.positions(new, *where)

  def select(self, first: int, count: int) -> bool:
    """Prepares the program for a batch; False if its samples are not known."""
    if self.order is None:
      return True
    self.order.follow(reading := self._reading)
    known = reading is None or positions.covers(reading, first, count)
    return self._stepped and known
