"""How much work is merged with many, slow or distant learners?

A token is merged if a commit includes the update that carries it. Learners keep
their unmerged steps. These runs end without [closing
rounds](../../docs/protocol.md#ending), so 2 to 4% of their tokens are never
sent.

Each run simulates 600 rounds of the protocol without training. It has
P = H = 24, tau = 2 and K = 1 with a grace window, unless its name says
otherwise. The clusters differ as follows:

- The one-way latency to the store is 0.02 steps. It is 0.1 steps where all
  learners are far from the store.
- Where one learner is far from the store, its latency is 0.5 steps longer.
- A slow uplink carries two updates in three steps.
- Learners of different speeds take 1, 1.3, 1.7 and 2.5 times as long for a
  step.

Findings:

One slow uplink makes the run raise H for all learners. That keeps the merged
share high, at the cost of fewer merges.

The bounds were chosen with the results known, so rely on the measured values.
"""

from ..study import Claim, Study
from ._clusters import OWN_BATCH

_FAR = {"sim.delay_s": 0.01}
_SELDOM = {"sync.interval_steps": 50, "sync.num_fragments": 8}


def _link(distance_s=0.0, uplink_s=0.0):
  """The last of four learners lies so far away."""
  last = {"sim.distance_s": distance_s, "sim.uplink_s": uplink_s}
  return {key: (0.0, 0.0, 0.0, seconds) for key, seconds in last.items()}


ROWS = {
  "3 equal": ({"learners.count": 3}, 0.92),
  "8 equal": ({"learners.count": 8}, 0.90),
  "4, tau = 4": ({"sync.overlap_steps": 4}, 0.88),
  "4, tau = 8": ({"sync.overlap_steps": 8}, 0.85),
  "4, unlike speeds": ({"learners.slowdown": (1.0, 1.3, 1.7, 2.5)}, 0.85),
  "8, H = 50, P = 8": ({"learners.count": 8} | _SELDOM, 0.92),
  "4, one at half a step": (_link(distance_s=0.05), 0.85),
  "4, one with a slow uplink": (_link(uplink_s=0.15), 0.75),
  "4, far": (_FAR, 0.85),
  "4, far, tau = 8": (_FAR | {"sync.overlap_steps": 8}, 0.85),
}

STUDY = Study(
  paper="Section 3.2",
  grid={"learners": {name: keys for name, (keys, _) in ROWS.items()}},
  keys={"--compute": "none", "stop.rounds": 600, "stop.tokens": 0} | OWN_BATCH,
  claims=[
    Claim("tokens merged", {"learners": name}, what="merged", above=bound)
    for name, (_, bound) in ROWS.items()
  ],
  tokens=(0,),
  defaults={"stop.merge_all": False, "sync.warmup_steps": 0},
)
