"""How fast are learners and data-parallel training on slow links?

Four sites are emulated as network namespaces on one machine. `tc` limits each
site's link to the other sites, to the syncer and to an S3 emulator (moto). Real
processes train a model of 3.6 M parameters, either as four learners or as one
data-parallel job. That job sums 14 MB of gradients over the links at every
step.

The links are scaled down with the model. On the "scaled 5 Gbit/s" link, copying
this model takes as many steps as copying 12 B parameters takes at 5 Gbit/s with
steps of 0.84 s. The learners' steps are slowed fourfold, so that two cores are
enough for all of them. The data-parallel steps are not slowed.

Each seed is a repetition. The slow links are measured later in the same run, so
the study cannot separate their cost from a drift in the machine's speed. The
column "rounds per step" divides by the mean of the learners' steps. The paper
reports a factor of more than 10 to 20, and calls its comparison contrived.

The study needs Linux, root, iproute2 and an otherwise idle machine. If it is
interrupted, it starts again from the beginning.
"""

from ..flagship.geo import LINKS, WAYS
from ..study import Claim, Study

_FREE, *_SLOW = ({"way": "decoupled", "link": link} for link in LINKS)

STUDY = Study(
  paper="Figures 14 and 15",
  grid={"way": WAYS, "link": LINKS},
  live="experiments.flagship.geo",
  claims=[
    Claim(
      f"speed of learners vs. {name} ({ours['link'].replace('as', 'scaled')})",
      ours,
      over=theirs,
      what="sequences_per_s",
      above=bound,
    )
    for ours in _SLOW
    for name, theirs, bound in (
      ("learners with no limit", _FREE, -10),
      ("data-parallel", ours | {"way": "data-parallel"}, 1900),
    )
  ],
)
