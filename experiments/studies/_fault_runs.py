"""The claims of `drawn_faults`, and its keys that depend on the seed."""

import functools
from typing import Any

from .._runner.claims import WorstSeedClaim
from ..study import Claim

GONE = {"learner": "leaves"}


def write_leaving_script(seed: int) -> str:
  """Returns the faults of the run whose faulty learner leaves instead."""
  # Listing the studies must not import a user's own package `experiments`.
  from ._workloads import faults

  return faults.draw(seed).write_script(leaves=True)


def _draw_gross(field: str, as_loop: bool, seed: int) -> Any:
  from ._workloads import faults

  return getattr(faults.draw_gross(seed, as_loop=as_loop), field)


def make_gross(*, as_loop: bool) -> dict[str, Any]:
  """Returns the keys that give each seed its gross fault."""
  return {
    f"options.fault.{x}": functools.partial(_draw_gross, x, as_loop)
    for x in ("kind", "size", "ramp")
  }


def claim_contained(label: str) -> list[Claim]:
  """Returns the claims that a fault costs little in these runs."""
  runs = {"learner": label}
  return [
    Claim(f"{label}: mean loss vs. leaving", runs, GONE, below=1),
    WorstSeedClaim(f"{label}: worst loss vs. leaving", runs, GONE, below=4),
  ]
