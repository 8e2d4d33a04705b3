"""How fast are four sites behind slow links, as learners and as one program?

Each site is a network host of this machine with a link of its own, limited by
`tc`, to moto's S3 server and the syncer. Real processes train 2.7 M parameters:
as four learners, and as one data-parallel program, which sums 10.6 MB of
gradients over the same links at every step. A copy of the parameters takes as
many steps as one of 12 B does at 5 or 2 Gbit/s and 0.84 s a step.

Learners' steps are slowed fourfold, so that two cores are enough for all; the
program's are not. It needs Linux, root and iproute2. The paper calls this
comparison contrived, and saw more than twentyfold.

The published numbers had other work beside them, at the lowest priority. The
learners' speed varied between 12 and 18 sequences a second, whatever the link:
its means are level, but a loss of a tenth would not show.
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
