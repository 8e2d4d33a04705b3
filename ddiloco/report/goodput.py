"""Counts a step towards the goodput by its share of the full batch.

A simulated learner that has lost slices takes a smaller batch in the same time.
As in the paper, such a step counts towards the goodput in proportion.

For an elastic learner with a user's program, `status` and the report of a
window may overstate the goodput.
"""

import numpy as np

from ddiloco.config import Config, learner_value


def count_full_batch(config: Config, learner: int, largest: int) -> int:
  """Returns a learner's samples in a step on all of its slices.

  `largest` is the largest batch in its logs, or 0 if that is unknown. A result
  of 0 means that all its steps count in full.
  """
  if config.elastic.slices == 1:
    return 0
  learners = config.learners
  own: int = learner_value(learners.batch_size, learner)
  if learners.global_batch:
    # Its smallest share, so that a planned join does not look like a failure.
    total: int = sum(
      learner_value(learners.batch_size, m) for m in range(learners.count)
    )
    return learners.global_batch * own // total
  # A user's program may ignore the configured batch.
  return own if config.program == Config().program else largest


def sum_goodput_ns(
  step_ns: np.ndarray | int, samples: np.ndarray | float, full_batch: int
) -> int:
  """Adds up the steps' times, each weighted by its share of the full batch."""
  if not full_batch:
    return int(np.sum(step_ns))
  return int(np.sum(np.rint(step_ns * np.minimum(samples / full_batch, 1))))
