"""What the studies of the recipe share."""

import pathlib
import sysconfig
from collections.abc import Iterator, Mapping

from ddiloco.config import Config
from ddiloco.lm.documents import Document

from ..study import Study
from . import BEST_RATE, TINY
from ._published import PUBLISHED_RECIPE

# The keys of each point of an axis, by its label.
Axis = Mapping[str, Mapping[str, object]]

EVALUATION = {"eval.every_rounds": 0, "eval.sequences": 1024, "eval.prompt": ""}
# The best betas that were found for data-parallel AdamW with 0.1 M parameters.
DATA_PARALLEL = {
  "variant": "data_parallel",
  "learners.count": 1,
  "inner.b1": 0.6,
  "inner.b2": 0.999,
}
# The best that was found for one learner with the spectral step.
SINGLE_LEARNER = {
  "learners.count": 1,
  "sync.interval_steps": 12,
  "sync.num_fragments": 12,
  "sync.overlap_steps": 1,
  "sync.keep_progress": True,
}
# In the studies of release 0.3.0, the recipe chose for each run by itself.
EACH_ITS_OWN = {"derived": ("outer", "inner")}
OVERWRITING = {"sync.keep_progress": False}  # as in the paper
NO_RECIPE = {"recipe": "none"}
# Written out, so that listing the studies downloads nothing.
SMOLLM2 = {
  "init.path": "HuggingFaceTB/SmolLM2-135M",
  "data.tokenizer": "file",
  "data.vocab_size": 49_152,
  "model.width": 576,
  "model.layers": 30,
  "model.heads": 9,
  "model.kv_heads": 3,
  "model.head_width": 64,
  "model.hidden": 1536,
  "model.norm_epsilon": 1e-5,
  "model.activation": "silu",
  "model.scaled_embedding": False,
  "model.qk_norm": False,
  "model.rope_base": 100_000.0,
  "model.scan_layers": True,
}

# The shipped defaults, 0.1 M parameters, and seeds that no search has used.
TINY_STUDY = Study(
  paper="",
  grid={},
  claims=(),
  config="experiments/quickstart/config.py",
  defaults={
    **PUBLISHED_RECIPE,
    **TINY,
    **BEST_RATE,
    **EVALUATION,
    **EACH_ITS_OWN,
  },
  first_seed=3,
)


def python_source(config: Config) -> Iterator[Document]:
  """The top-level modules of Python's standard library, about 4.7 MB."""
  for path in sorted(pathlib.Path(sysconfig.get_path("stdlib")).glob("*.py")):
    if not path.name.startswith("_sysconfigdata"):  # It describes the machine.
      yield Document(path.name, path.read_bytes())
