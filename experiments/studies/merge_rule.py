"""Radial-directional averaging or the plain one, and of which tensors?

A plain average of outer gradients that are nearly orthogonal is short, the more
so the more learners there are; RDA keeps their length. So the best outer rate
should depend on M with the plain average, and not with RDA. Each rule has its
own best rate.

The average's is 0.7 for two learners and 1.0 for 8 and 16; RDA's stays 0.7, and
its lead grows with M. The rule of embeddings, which matters in the paper, makes
no difference with bytes for tokens.
"""

from ..study import Study, loss_over
from . import TINY

_RULES = {
  "average": ("average", "average"),
  "RDA but for embeddings": ("rda", "average"),
  "RDA": ("rda", "rda"),
  "RDA of embeddings": ("average", "rda"),
}

STUDY = Study(
  paper="Tables 8 and 9",
  grid={
    "learners.count": (2, 8, 16),
    "rule": {
      name: {"merge.rule": rule, "merge.embedding_rule": of_embeddings}
      for name, (rule, of_embeddings) in _RULES.items()
    },
    "outer.learning_rate": (0.2, 0.4, 0.7, 1.0, 1.4),
  },
  tuned="outer.learning_rate",
  keys=TINY,
  claims=[
    loss_over("rule", rule, "average", {"learners.count": count}, below=0)
    for count, rule in (
      ("2", "RDA but for embeddings"),
      ("8", "RDA but for embeddings"),
      ("8", "RDA"),
      ("16", "RDA but for embeddings"),
      ("16", "RDA"),
    )
  ],
)
