"""Do repeated hardware failures raise the loss, at equal tokens?

The clusters are like those of [failures](failures.md), which compares the two
methods in equal time. Here every run trains on 1 M tokens, and the learners do
not use the recipe. Slices fail only in the first 468 s, which favours the
slower runs. `ddiloco goodput` gives the goodput of long runs.

Failures lower the loss slightly, because at equal tokens smaller batches mean
more steps. The claims compare each method only with itself. At every failure
rate, the learners finish sooner than elastic data-parallel training, but with a
clearly higher loss: 6.8% higher with 1,200,000 chips.
"""

from ..study import Study, loss_over
from . import TINY
from ._clusters import failing

_CHIPS = 0, 150_000, 1_200_000, 2_400_000
_KINDS = "decoupled", "elastic"
_RUNS = {f"{x}, {n:,} chips": failing(x, n) for x in _KINDS for n in _CHIPS}

STUDY = Study(
  paper="Table 2, Figure 5",
  grid={"run": _RUNS},
  keys=TINY,
  baseline={"run": "decoupled, 0 chips"},
  claims=[
    loss_over("run", f"{kind}, {chips:,} chips", f"{kind}, 0 chips", below=1)
    for kind in _KINDS
    for chips in _CHIPS[1:]
  ],
)
