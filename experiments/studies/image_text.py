"""Do learners that never wait answer questions about images as well?

The model sees 16 patches of an image in front of a question, and is trained on
the answer alone: few tokens, of which each matters.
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
