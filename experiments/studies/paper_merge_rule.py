"""Is radial-directional averaging (RDA) better than the plain average?

Each rule is compared at its own best outer learning rate. "RDA" averages the
embeddings, as the paper and the defaults do. The runs with 8 and 16 learners
use the paper's method. Those with 4 learners use the defaults, and both rules
then have the recipe's spectral step and momentum.

RDA is ahead by 0.3 to 0.9% in all three settings, but each difference is within
the noise. The plain average needs an outer learning rate that is 1.4 to 2 times
as high. As in the paper, RDA only for embeddings is the worst rule.
"""

from ..study import loss_over
from ._paper import BASE, QUICK_TOKENS, make_learners

_RATE = "outer.learning_rate"
_RULES = {
  "average": {"merge.rule": "average"},
  "RDA": {},
  "RDA also for embeddings": {"merge.embedding_rule": "rda"},
  "RDA only for embeddings": {
    "merge.rule": "average",
    "merge.embedding_rule": "rda",
  },
}
_SETTINGS: dict[str, tuple[dict[str, object], list[str]]] = {
  "8 learners": (make_learners(8), list(_RULES)),
  "16 learners": (make_learners(16), ["average", "RDA"]),
  "4 learners, defaults": ({"learners.count": 4}, ["average", "RDA"]),
}
_RUNS = {
  f"{setting}, {rule}": keys | _RULES[rule]
  for setting, (keys, rules) in _SETTINGS.items()
  for rule in rules
}
_WORST = "8 learners, RDA only for embeddings"

STUDY = BASE._replace(
  paper="Tables 8 and 9",
  grid={"run": _RUNS, _RATE: (0.25, 0.35, 0.5, 0.7, 1.0, 1.4, 2.0, 2.8)},
  tuned=_RATE,
  claims=[
    loss_over("run", _WORST, "8 learners, RDA", above=0),
    *(
      loss_over("run", f"{x}, RDA", f"{x}, average", below=0) for x in _SETTINGS
    ),
  ],
)
QUICK = STUDY._replace(
  grid={"run": _RUNS, _RATE: (1.0,)}, tokens=(QUICK_TOKENS,)
)
