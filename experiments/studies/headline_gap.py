"""What causes the headline's gap to data-parallel training?

The starting point is the [headline](headline.md)'s eight learners, without
failures and with commits that overwrite steps. Two changes separate the
possible causes. The first makes the exchange lossless: nothing is compressed,
and a commit overwrites no step. The second also merges four times as often,
with the outer step that the recipe chooses for that. The inner learning rate
was not tuned again.

Compression and overwritten steps are not the cause: the gap is 1.2% with or
without them. Frequent merges lower it to 0.9%, a change that three seeds cannot
tell from noise. The gap depends most on [the number of
learners](headline_learners.md) that divide the batch, and is 0.1% with four.
These results give no reason to change the recipe.

In version 0.5.0, the column "tokens merged" did not count the steps that the
lossless runs keep on top of a commit.
"""

from typing import cast

from ..study import loss_over
from . import headline
from ._recipe import OVERWRITING
from ._scaled import DATA_PARALLEL, SOUND, Keys

_LOSSLESS, _FREQUENT = "lossless", "lossless, H = 6"
_HEADLINE = cast(dict[str, Keys], headline.STUDY.grid["run"])
_RUNS = {name: _HEADLINE[name] for name in (DATA_PARALLEL, SOUND)}
_RUNS[SOUND] = _RUNS[SOUND] | OVERWRITING
_RUNS[_LOSSLESS] = _RUNS[SOUND] | {
  "codec.up": "f32",
  "codec.down": "none",
  "codec.error_feedback": False,
  "sync.keep_progress": True,
}
_RUNS[_FREQUENT] = _RUNS[_LOSSLESS] | {
  "sync.interval_steps": 6,
  "sync.num_fragments": 6,
  "derived": ("outer",),
}

STUDY = headline.STUDY._replace(
  grid={"run": _RUNS},
  claims=[
    loss_over("run", _LOSSLESS, SOUND, above=-0.5),
    loss_over("run", _FREQUENT, _LOSSLESS, below=0),
    loss_over("run", _FREQUENT, DATA_PARALLEL, below=1),
  ],
)
