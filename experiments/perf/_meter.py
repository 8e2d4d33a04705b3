"""The jobs of the benchmark `accelerator`, and the clock of their steps.

It does not import ddiloco, because a job may ask for another checkout.
"""

import pathlib
import time
from collections.abc import Callable

import msgspec

WARMUP_STEPS = 72
_POLL_S = 0.02


class Shape(msgspec.Struct, frozen=True):
  """A variant of the built-in decoder, and the batch of one step."""

  layers: int
  width: int
  heads: int
  hidden: int
  vocabulary: int
  length: int = 8
  rows: int = 1


class Job(msgspec.Struct, frozen=True):
  """One loop to time."""

  kind: str  # see `_worker.KINDS`
  shape: Shape
  step_s: float  # for which a step sleeps; 0: it trains the model
  marks: tuple[int, ...] = ()  # when to read the clocks, in steps
  learners: int = 0  # of the run; 0: the loop trains alone
  learner: int = 0
  folder: str = ""  # for the run, the result, and for meeting the peers

  @property
  def run(self) -> pathlib.Path:
    """The run's directory."""
    return pathlib.Path(self.folder, "run")

  def await_learners(self, count: int) -> None:
    """Waits until so many learners have taken their first step."""
    while len(list(pathlib.Path(self.folder).glob("ready-*"))) < count:
      time.sleep(_POLL_S)


class Mark(msgspec.Struct, frozen=True):
  """A loop's totals after a step."""

  steps: int
  wall_s: float
  cpu_s: float  # of all threads
  syncs: float  # of the whole model: the sum of 1 / H over the steps
  round: int


class Finished(Exception):
  """Ends a timed loop. Its learner then leaves without sending last updates."""


class Meter:
  """Counts a loop's steps from its run's first merge, and reads the clocks."""

  def __init__(self, job: Job) -> None:
    """A peer has no marks, and steps until the first learner has finished."""
    self.marks: list[Mark] = []
    self._job, self._steps, self._syncs = job, 0, 0.0
    self._begun_s, self._has_met = time.monotonic(), False
    self._finished = pathlib.Path(job.folder, "finished")

  def fill_step(self) -> None:
    """Sleeps for the rest of a sleeping step."""
    rest_s = self._begun_s + self._job.step_s - time.monotonic()
    if rest_s > 0:
      time.sleep(rest_s)

  def count_step(
    self, wait: Callable[[], object], interval: int = 0, t: int = 0
  ) -> None:
    """Ends a step and its synchronization; raises `Finished` after the last.

    Args:
      wait: returns when the device has done all its work.
      interval: the real H, if the loop has joined a run.
      t: that run's round.
    """
    job = self._job
    if not self._has_met:
      pathlib.Path(job.folder, f"ready-{job.learner}").touch()
      job.await_learners(job.learners)
      self._has_met = True
    if t or not job.learners:  # The syncer may still compile its first merge.
      self._steps += 1
      self._syncs += 1 / interval if interval else 0
    if self._steps in job.marks:
      wait()
      clocks = time.monotonic(), time.process_time()
      self.marks.append(Mark(self._steps, *clocks, self._syncs, t))
      if self._steps == job.marks[-1]:
        self._finished.touch()
        raise Finished
    if not job.marks and self._finished.exists():
      raise Finished
    self._begun_s = time.monotonic()
