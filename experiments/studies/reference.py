"""Does the gap belong to the method, or to ddiloco's engine?

`experiments/plain_diloco.py` implements the paper's Algorithms 1 and 2 in
NumPy. It shares no code with the protocol, the codecs, the merge or the
outer optimizer. Here it makes the whole run of eight learners without failures
in [table_2](table_2.md), beside the engine.

Both use the same model, inner step, initial parameters and fragments. The
reference runs in lock step, applies each merge a step later, does not round its
updates to 16 bits, and has no closing rounds. Its learners read their own
shards, so the two see different samples and agree only up to that noise. The
published runs were made by that file's predecessor, which merged in float64.

The reference ends 2.1% behind data-parallel training, and the engine 1.7%. The
gap therefore belongs to the method at this size and with these settings.
"""

from .._paper.reference import ENGINE, REFERENCE
from ..study import Study, loss_over
from ._scaled import BASE, DATA_PARALLEL

STUDY = Study(
  paper="Table 2",
  grid={"run": {x: {} for x in (DATA_PARALLEL, ENGINE, REFERENCE)}},
  live="experiments._paper.reference",
  first_seed=BASE.first_seed,
  baseline={"run": DATA_PARALLEL},
  claims=[loss_over("run", ENGINE, REFERENCE, above=-1, below=1)],
)
