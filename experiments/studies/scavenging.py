"""What do learners contribute that join for only part of a run?

Four learners train throughout, with the
[recipe](../../docs/how-to/settings.md#the-recipe). Others join for what would
be the middle half of the run. A label gives the largest number of learners.

At equal tokens, runs with more learners finish sooner. Apart from the time to
join, their run times fall as in the paper (10, 17, 25 and 38%). Unlike in the
paper, their loss is higher. They take fewer steps, which by itself costs a
model this small some quality. Without the recipe, that cost falls in
[longer runs](longer.md). In the published runs, the recipe also counted the
late learners as training throughout, so it chose less momentum than it does
now.

At equal steps, runs with more learners train on more tokens, and their loss is
lower. Because joining takes time, those runs also take up to 4% more steps (see
the rounds column), which favours them.
"""

from ..study import loss_over
from ._clusters import grown
from ._recipe import OVERWRITING, TINY_STUDY

_RUNS = {
  f"{count}, equal {equal}": grown(count, equal)
  for equal in ("tokens", "steps")
  for count in (5, 6, 8, 16)
}
_BOUNDS = -8, -13, -20, -30  # of time: 80% of the ideal gain at equal tokens
_CLAIMS = [loss_over("learners", x, 4, below=int("tokens" in x)) for x in _RUNS]
_CLAIMS += [
  loss_over("learners", name, 4, below=bound).about("virtual_s", "time")
  for name, bound in zip(_RUNS, _BOUNDS, strict=False)
]

STUDY = TINY_STUDY._replace(
  paper="Tables 4 and 15",
  grid={"learners": {"4": grown(4, "tokens")} | _RUNS},
  keys={"learners.batch_size": (8,)} | OVERWRITING,
  baseline={"learners": "4"},
  claims=_CLAIMS,
)
