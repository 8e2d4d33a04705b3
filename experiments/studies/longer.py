"""Do the costs that short runs show fall in longer ones?

In interval, overlap and scavenging, runs of 1 M tokens pay for what the paper
gets for free: they end while every step still lowers the loss much. If that is
the reason, four times the tokens should halve each cost at least.
"""

from experiments.studies import DECOUPLED, TINY
from experiments.studies.overlap import LATE
from experiments.studies.scavenging import grown
from experiments.study import Study, loss_over

# The keys of each, and half of what it costs at 1 M tokens, in %.
_RUNS = {
  "H = 48": ({"sync.interval_steps": 48}, 0.8),
  "tau = 5": (LATE | {"sync.overlap_steps": 5}, 1),
  "growing to 8": (grown(8, "tokens", millions=4), 2.3),
}

STUDY = Study(
  paper="Tables 4 and 12, Section 3.1",
  grid={"run": {"as it is": {}} | {x: keys for x, (keys, _) in _RUNS.items()}},
  keys=TINY | DECOUPLED | {"learners.batch_size": (8,)},
  baseline={"run": "as it is"},
  claims=[
    loss_over("run", name, "as it is", below=half)
    for name, (_, half) in _RUNS.items()
  ],
  tokens=(4_000_000,),
  seeds=1,
)
