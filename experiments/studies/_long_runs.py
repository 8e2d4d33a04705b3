"""What the studies of the recipe's momentum in long runs share."""

from collections.abc import Sequence

from ..study import GLOBAL_BATCH, Study, loss_over
from ._paper import ALONE, BASE
from ._recipe import Axis

INTERVAL = 6
RATE = "inner.learning_rate"
DATA_PARALLEL, RECIPE = "data-parallel", "recipe"
SHORT_RECIPE, PAPER_STEP = "recipe of short runs", "paper's outer step"
_SEQUENCE_LENGTH = 16
_FOUR = {
  "learners.count": 4,
  "sync.interval_steps": INTERVAL,
  "sync.num_fragments": INTERVAL,
  "sync.overlap_steps": 1,
}
_NESTEROV = {"outer.momentum": 0.9, "outer.learning_rate": 0.3}


def build(
  merges: int,
  rates: Sequence[float],
  of_learners: float = 0,
  rivals: Sequence[str] = (PAPER_STEP, SHORT_RECIPE),
) -> Study:
  """The study of runs that merge each fragment so many times.

  The inner learning rate is tuned among `rates`, unless `of_learners` fixes it
  for the learners. `rivals` are the outer steps that the recipe should beat.
  """
  four = _FOUR | ({RATE: of_learners} if of_learners else {})
  methods: Axis = {
    DATA_PARALLEL: ALONE,
    RECIPE: four,
    SHORT_RECIPE: four | {"outer.momentum": 0.6, "outer.learning_rate": 1.0},
    PAPER_STEP: four | _NESTEROV | {"outer.spectral": False},
  }
  compared = (DATA_PARALLEL, RECIPE, *rivals)
  methods = {name: keys for name, keys in methods.items() if name in compared}
  return BASE._replace(
    grid={RATE: rates, "method": methods},
    keys={"data.sequence_length": _SEQUENCE_LENGTH, "eval.sequences": 8192},
    tokens=(merges * INTERVAL * GLOBAL_BATCH * _SEQUENCE_LENGTH,),
    tuned=RATE,
    baseline={"method": DATA_PARALLEL},
    claims=[
      loss_over("method", RECIPE, DATA_PARALLEL, below=1),
      *(loss_over("method", RECIPE, rival, below=0) for rival in rivals),
    ],
  )
