"""What the studies that divide one cluster among learners share."""

from ._paper import ALONE

Keys = dict[str, object]

BATCH = 32  # sequences, of all learners together
_SEQUENCES_PER_S = 64  # of the whole cluster
CHIPS = 1_200_000
TUNING_SEED = 9
DATA_PARALLEL = "data-parallel"

# Data-parallel training has a fast interconnect, and uses no store.
FREE_SYNC = {"sim.merge_s": 0.0, "sim.delay_s": 0.0}


def divide(batch: int, count: int) -> Keys:
  """The keys of learners that share a batch. One alone is data-parallel.

  The hardware is always the same, so a step's time follows from the batch.
  """
  return (ALONE if count == 1 else {"learners.count": count}) | {
    "learners.batch_size": (batch // count,),
    "sim.step_s": batch / _SEQUENCES_PER_S,
  }
