"""Does it matter how parameters are assigned to fragments?

Four learners train a model of four layers in four fragments. Balanced fragments
should give the same loss with the lowest peak traffic. The peak is the size of
all updates in the largest round, and was recorded only for the first seed.

The five methods have no measurable difference in loss. Compared with
`balanced_tensor`, the peak is 22% higher with `tensor`, and 79% higher with
either method that keeps layers whole.
"""

from ..study import Study, loss_over
from . import DECOUPLED, TINY

_KEY, _BALANCED = "sync.fragmentation", "balanced_tensor"
_OTHERS = ("balanced_sub_tensor", "tensor", "layer_strided", "layer_sequential")

STUDY = Study(
  paper="Table 7, Figures 8 to 10",
  grid={_KEY: (_BALANCED, *_OTHERS)},
  keys=TINY | DECOUPLED | {"model.layers": 4, "sync.num_fragments": 4},
  baseline={_KEY: _BALANCED},
  claims=[loss_over(_KEY, kind, _BALANCED, below=1) for kind in _OTHERS]
  + [
    loss_over(_KEY, x, _BALANCED, above=0).about("peak_bytes", "peak upload")
    for x in _OTHERS[1:]
  ],
)
