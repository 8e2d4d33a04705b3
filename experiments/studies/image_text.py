"""Does decoupled training also work for questions about images?

The model sees 16 patches of an image followed by a question, and is trained
only on the answer. So there are few training tokens, and each of them matters.
"""

from ..study import Study, loss_over

STUDY = Study(
  paper="Vision in Tables 2 to 15",
  config="experiments/vqa/config.py",
  grid={
    "kind": {
      "data-parallel": {"variant": "data_parallel"},
      "decoupled": {"variant": "decoupled_diloco"},
    }
  },
  tokens=(240_000,),
  baseline={"kind": "data-parallel"},
  claims=[loss_over("kind", "decoupled", "data-parallel", below=5)],
)
