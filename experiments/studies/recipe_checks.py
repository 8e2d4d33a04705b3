"""Does the recipe hurt with a long interval or unequal speeds?

Four learners merge every 96 steps, or two of them are two and three times
slower than the others. In both settings the
[recipe](../../docs/how-to/settings.md#the-recipe) lowers the loss, and its
spectral step contributes to that. The recipe is therefore the same for them.
With H = 96, each fragment is merged only about five times. Other studies check
the recipe [under failures](failures.md) and in
[fine-tuning](recipe_finetune.md).
"""

from ..study import loss_over
from ._recipe import NO_RECIPE, TINY_STUDY, Axis

_SETTINGS: Axis = {
  "H = 96": {"sync.interval_steps": 96},
  "unequal speeds": {"learners.slowdown": (1.0, 1.0, 2.0, 3.0)},
}
_METHODS: Axis = {
  "recipe": {},
  "no spectral step": {"outer.spectral": False},
  "no recipe": NO_RECIPE,
}

STUDY = TINY_STUDY._replace(
  grid={"setting": _SETTINGS, "method": _METHODS},
  keys={"learners.count": 4},
  baseline={"method": "recipe"},
  claims=[
    loss_over("method", "recipe", other, {"setting": setting}, below=0)
    for setting in _SETTINGS
    for other in list(_METHODS)[1:]
  ],
)
