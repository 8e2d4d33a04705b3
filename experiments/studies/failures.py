"""Do repeated hardware failures cost quality?

Eight learners have four slices each. They lose slices as `ddiloco goodput`
simulates for clusters of increasing size, and continue with smaller batches
until the slices return. The baseline is one elastic data-parallel job on all 32
slices. Slices fail only in the first 468 s, which favours the slower runs.
`ddiloco goodput` gives the goodput of long runs.

Failures lower the loss slightly, because at equal tokens smaller batches mean
more steps. The claims compare each method only with itself. At every failure
rate, the learners finish sooner than elastic data-parallel training, but with a
clearly higher loss.
"""

from ddiloco.planning import goodput
from ddiloco.protocol.faults import to_text

from ..study import Study, loss_over
from . import TINY, split

_CHIPS = 0, 150_000, 1_200_000, 2_400_000
_ELASTIC = {"variant": "data_parallel", "algorithm": "elastic_data_parallel"}
_KINDS = {"decoupled": split(8), "elastic": _ELASTIC}
_HOURS = 0.13  # 468 steps of a second: the last ones see no new failure


def failing(kind: str, chips: int) -> dict[str, object]:
  """The keys of a run on so many chips; of 0, none fails."""
  count = _KINDS[kind].get("learners.count", 1)
  cluster = goodput.Cluster(chips=chips or 32, learners=count, slices=32)
  outcome = goodput.simulate(cluster, hours=_HOURS, seeds=(0,))
  return _KINDS[kind] | {
    "faults": to_text(goodput.fault_script(outcome)),
    "elastic.slices": cluster.learner_slices,
    "elastic.down_s": cluster.downscale_s,
    "elastic.up_s": cluster.upscale_s,
    "sim.step_s": cluster.step_s,
  }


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
