"""The runs and claims of `headline_1m`."""

from .._runner.claims import EqualLossClaim
from ..study import Labels, loss_over
from ._million import make_restarting_run, make_run
from ._scaled import DATA_PARALLEL

FIRST_SEED = 31
_LEARNERS = "16 restarting learners"
_RESTARTING_JOB = "restarting data-parallel"
_ELASTIC_JOB = "elastic data-parallel"


def _choose_compute(seed: int) -> str:
  """Pauses do not change the loss, so only the figure's seed has to train."""
  return "jax" if seed == FIRST_SEED else "none"


RUNS = {
  _LEARNERS: make_restarting_run(16),
  _RESTARTING_JOB: make_restarting_run(1) | {"--compute": _choose_compute},
  DATA_PARALLEL: make_run(1, fails=False),
  _ELASTIC_JOB: make_run(1, fails=True, share=2 / 3)
  | {"algorithm": "elastic_data_parallel"},
}


class _RestartingJobClaim(EqualLossClaim):
  @property
  def speed_of(self) -> Labels:
    return {"run": _RESTARTING_JOB}


_SOONER = EqualLossClaim(
  f"time to equal loss of {_LEARNERS} vs. the elastic job",
  {"run": _LEARNERS},
  {"run": _ELASTIC_JOB},
  below=0,
  gap_to={"run": DATA_PARALLEL},
)
CLAIMS = (
  _RestartingJobClaim(*_SOONER)._replace(
    text=f"time to equal loss of {_LEARNERS} vs. the restarting job"
  ),
  _SOONER,
  loss_over("run", _LEARNERS, DATA_PARALLEL, below=1),
)
