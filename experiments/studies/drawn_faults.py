"""What does a faulty learner cost, if nobody chooses its fault?

Each seed draws a fault and a run from
`experiments/studies/_workloads/faults.py`: wrong steps, noise or a damaged
optimizer state, which begins at once or creeps in, on one of 2 to 8 learners,
and possibly after an outage or a restart or on a slow store. About a third of
the seeds have unlike data. The faulty learner reports its loss and its learning
rate. The run is compared with one in which that learner leaves when the fault
begins. The models' losses have different units, so only their ratios mean
anything. The settings below are those of the first seed.

Each fault runs without a guard, with the defaults, and with the strict keys
`sync.outlier_factor=20` and `sync.peer_factor=3`. In the runs "loop", the guard
treats the learners as it treats joined loops: they take no probes, and they are
never dismissed. The runs "gross" have the defaults and another fault: values
that are not finite, huge noise or, in a program, steps that diverge. The guard
was not tuned on these seeds.
"""

import functools
from typing import Any

from .._runner.claims import WorstSeedClaim
from .._runner.settings import STRICT_GUARD
from ..study import Claim, Study

_GONE = {"learner": "leaves"}
_LOOP = {"options.as_loop": True}


def _write_baseline_script(seed: int) -> str:
  # Listing the studies must not import a user's own package `experiments`.
  from ._workloads import faults

  return faults.draw(seed).write_script(leaves=True)


def _draw_gross(field: str, as_loop: bool, seed: int) -> Any:
  from ._workloads import faults

  return getattr(faults.draw_gross(seed, as_loop=as_loop), field)


def _make_gross(*, as_loop: bool) -> dict[str, Any]:
  return {
    f"options.fault.{x}": functools.partial(_draw_gross, x, as_loop)
    for x in ("kind", "size", "ramp")
  }


def _claim_contained(label: str) -> list[Claim]:
  runs = {"learner": label}
  return [
    Claim(f"{label}: mean loss vs. leaving", runs, _GONE, below=1),
    WorstSeedClaim(f"{label}: worst loss vs. leaving", runs, _GONE, below=4),
  ]


STUDY = Study(
  paper="",
  config="experiments/studies/_workloads/faults.py",
  grid={
    "learner": {
      "no guard": {"sync.outlier_factor": 0.0},
      "program": {},
      "loop": _LOOP,
      "strict program": STRICT_GUARD,
      "strict loop": STRICT_GUARD | _LOOP,
      "gross program": _make_gross(as_loop=False),
      "gross loop": _make_gross(as_loop=True) | _LOOP,
      "leaves": {"faults": _write_baseline_script},
    }
  },
  # A seed draws one batch for all its runs, so no program need be asked.
  keys={"variant": str, "derived": ("batch",)},
  claims=[
    *_claim_contained("gross program"),
    *_claim_contained("gross loop"),
    *_claim_contained("strict program"),
    *_claim_contained("strict loop"),
  ],
  baseline=_GONE,
  tokens=(0,),
  seeds=9,
  first_seed=131_200,
)
