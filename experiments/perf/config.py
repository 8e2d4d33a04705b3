"""Small runs for benchmarks.

After a colon, the variant:

  sleeping  steps of 0.1 s that compute nothing, 0.5 M parameters (default)
  model     a decoder of 0.5 M parameters on real text

  ddiloco local --config=perf:sleeping --workdir=runs/sleeping
"""

import ml_collections

from ddiloco import configs


def get_config(kind: str = "sleeping") -> ml_collections.ConfigDict:
  """The config of one variant."""
  config = configs.get("quickstart")
  # The published figures have a constant H, RDA and no outer momentum.
  config.sync.warmup_steps = 0
  config.merge.rule, config.outer.learning_rate = "rda", 0.7
  config.stop.tokens = 0
  config.stop.rounds = 200
  config.eval.every_rounds = 0
  if kind == "model":
    config.model.width = 96
    config.model.hidden = 320
    config.learners.batch_size = (4,)
    config.stop.rounds = 100_000  # the benchmark stops it
    return config
  if kind != "sleeping":
    raise ValueError(f"{kind!r}: choose sleeping or model")
  config.program = "experiments.perf.sleeping:build"
  config.options = ml_collections.ConfigDict({"step_s": 0.1, "params": 500_000})
  config.sync.num_fragments = 8
  config.sync.interval_steps = 8
  config.learners.count = 2
  config.learners.batch_size = (1,)
  config.learners.threads = 1
  return config
