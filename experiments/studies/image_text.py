"""Does decoupled training also work for questions about images?

A model of 0.22 M parameters sees 16 patches of an image from the easy-vqa data
set, followed by a question. It is trained only on the answer, so an example has
few training tokens. Three learners are compared with data-parallel training at
the same global batch.

The learners' mean loss is 3% higher, but the seeds vary so much that the study
cannot tell which method is better.
"""

from ..study import Study, loss_over

STUDY = Study(
  paper="Tables 2 to 15 (vision benchmarks)",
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
