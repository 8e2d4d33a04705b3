"""Quickstart: three learners and a syncer train a small byte model on speeches.

The model is a decoder of 0.26 M parameters. It trains on the State of the Union
addresses, of which the last 20 are held out. Each of its 24 fragments is merged
every 24 steps, with an overlap of 2 steps, the default codec in both directions
and the adaptive outer step.

  ddiloco local --config=quickstart --workdir=runs/quickstart

`make quickstart` does that, and kills learner 1 on the way.

A variant after a colon runs another algorithm on the same model and data:
`quickstart:paper`, `:data_parallel`, `:diloco`, `:streaming_diloco`,
`:async_local_sgd`, `:elastic_data_parallel` (simulated only).

Hardware: 2 CPU cores. Time: 2 to 3 minutes.
Expected: a held-out loss of about 1.6 nats per byte (2.3 bits), below 1.9.
Longer: --config.stop.tokens=6000000
"""

import ml_collections

from ddiloco import configs

TOKENS = 1_200_000


def get_config(
  algorithm: str = "decoupled_diloco",
) -> ml_collections.ConfigDict:
  """Every key of a run, so that each can be overridden on the command line."""
  config = configs.defaults()
  config.learners.count = 3
  config.learners.batch_size = (8,)  # x 64 tokens: about 0.1 s on 2 cores

  config.stop.tokens = TOKENS
  config.eval.prompt = "Fellow citizens, "
  configs.set_variant(config, algorithm)
  return config
