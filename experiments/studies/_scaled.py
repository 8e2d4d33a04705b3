"""What the studies with the paper's tokens for each parameter share.

They keep the paper's learners, H and tau, and shrink the model until a run of
200 tokens for each parameter takes a few minutes of one core.
"""

from ..study import Study
from ._clusters import failing_throughout
from ._paper import ALONE, PAPER
from ._published import PUBLISHED_RECIPE
from ._recipe import EACH_ITS_OWN, EVALUATION, TINY_STUDY

Keys = dict[str, object]

PARAMETERS = 20_000  # of MODEL, within 2%
LENGTH = 32
MODEL: Keys = {
  "model.width": 24,
  "model.layers": 2,
  "model.heads": 2,
  "model.kv_heads": 1,
  "model.head_width": 12,
  "model.hidden": 64,
  "data.sequence_length": LENGTH,
}
TOKENS = 200 * PARAMETERS
BATCH = 32  # sequences, of all learners together
_SEQUENCES_PER_S = 64  # of the whole cluster
CHIPS = 1_200_000
TUNING_SEED = 9
DATA_PARALLEL, ELASTIC = "data-parallel", "elastic data-parallel with failures"
SOUND, FAILING = "8 learners", "8 learners with failures"

# From `headline_tuning` and `outer_tuning`. The other studies have `_RATE`,
# which is within 0.4% of the best loss on both sides.
HEADLINE_RATE, _RATE, _BASELINE_RATE = 0.008, 0.016, 0.032
LONG_PAPER = PAPER | {"outer.learning_rate": 0.6, "outer.momentum": 0.7}

_ELASTIC = {"algorithm": "elastic_data_parallel"}
# Data-parallel training has a fast interconnect, and uses no store.
FREE_SYNC = {"sim.merge_s": 0.0, "sim.delay_s": 0.0}
_EVALUATIONS = 12  # in a loss curve

BASE: Study = TINY_STUDY._replace(
  defaults={
    **PUBLISHED_RECIPE,
    **MODEL,
    **EVALUATION,
    **EACH_ITS_OWN,
    "inner.learning_rate": _RATE,
    "eval.sequences": 4096,
  },
  tokens=(TOKENS,),
  first_seed=TUNING_SEED + 1,
)


def divide(batch: int, count: int) -> Keys:
  """The keys of learners that share a batch. One alone is data-parallel.

  The hardware is always the same, so a step's time follows from the batch.
  """
  return (ALONE if count == 1 else {"learners.count": count}) | {
    "learners.batch_size": (batch // count,),
    "sim.step_s": batch / _SEQUENCES_PER_S,
  }


def make_cluster(tokens: int, count: int, chips: int = 0) -> Keys:
  """The keys of a run with the failures of so many chips, or with none."""
  keys = divide(BATCH, count)
  if count == 1:
    keys |= FREE_SYNC | (_ELASTIC if chips else {})
  if chips:
    work_s = tokens / (_SEQUENCES_PER_S * LENGTH)
    keys |= failing_throughout(work_s, BATCH / _SEQUENCES_PER_S, count, chips)
  return keys


def record_curve(tokens: int) -> Keys:
  """The keys of a run that evaluates often enough for a loss curve."""
  steps = tokens // (BATCH * LENGTH)
  return {"eval.every_rounds": max(steps // _EVALUATIONS, 1)}


def make_comparison(tokens: int, method: Keys) -> dict[str, Keys]:
  """Tuned data-parallel training and eight learners, with loss curves."""
  tuned = {"inner.learning_rate": _BASELINE_RATE}
  runs = {
    DATA_PARALLEL: make_cluster(tokens, 1) | tuned,
    ELASTIC: make_cluster(tokens, 1, CHIPS) | tuned,
    SOUND: make_cluster(tokens, 8) | method,
    FAILING: make_cluster(tokens, 8, CHIPS) | method,
  }
  return {name: keys | record_curve(tokens) for name, keys in runs.items()}
