"""Is radial-directional averaging (RDA) better than the plain average?

The average of nearly orthogonal outer gradients is short, and gets shorter with
more learners. RDA keeps their length. So the best outer learning rate should
depend on the number of learners with the plain average, but not with RDA. The
claims compare each rule at its own best outer learning rate.

With the average, the best rate is 0.7 for two learners, and 1.0 for 8 and 16.
With RDA, it is always 0.7. RDA lowers the loss by 0.8% for two learners, 2.1%
for 8 and 2.4% for 16. The rule for embeddings matters in the paper, but makes
no difference with this small vocabulary of bytes.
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
