"""How fast are four sites on slow links, decoupled and data-parallel?

Each site is an emulated network host on one machine. Its link to moto's S3
server and the syncer is limited with `tc`. Real processes train 2.7 M
parameters, either as four learners or as one data-parallel job, which sums 10.6
MB of gradients over the same links at every step. The links are scaled so that
copying the model takes as many steps as copying 12 B parameters at 5 or 2
Gbit/s with steps of 0.84 s.

The learners' steps are slowed fourfold, so that two cores are enough for all of
them; the data-parallel steps are not. The study needs Linux, root and iproute2.
The paper calls this comparison contrived, and reports a factor above 20.

The published runs shared the machine with low-priority work. The learners'
speed varied between 12 and 18 sequences a second on every link. That is too
noisy to show whether slow links affect their speed.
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
      f"{ours['link']}: speed of learners over that {name}",
      ours,
      over=theirs,
      what="sequences_per_s",
      above=bound,
    )
    for ours in _SLOW
    for name, theirs, bound in (
      ("without a limit", _FREE, -10),
      ("of one program", ours | {"way": "data-parallel"}, 1900),
    )
  ],
)
