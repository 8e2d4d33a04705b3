"""Trains 12 B parameters on four islands at four sites, with 2 Gbit/s links.

  ddiloco plan --config=flagship --islands='2*v5p:4x4x4,2*v6e:8x8' --wan_gbps=2

A checkpoint has 141 GB, and must not cross these links. Give each island a
workdir in its own region, or buckets of yours there:

  --config.live.checkpoints='gs://BUCKET-{learner}/run'

`flagship:emulated` trains a model of 0.26 M parameters instead, with the same
ratio of batch sizes and with rounds that take about as many steps.
`flagship:sites` is for the study `geo`: it trains 3.6 M parameters over links
of a few Mbit/s.
"""

import ml_collections

from ddiloco import configs

STEP_S = 0.84  # an island's, as in the published studies; the plan has 0.81
ROUND_S = 1.1  # from an answer until its commit is applied, in those studies
TOKENS = 2_000_000  # of the emulation
_DELAYS = 14  # one way, of which such a round is a chain in a simulation


def get_config(variant: str = "real") -> ml_collections.ConfigDict:
  """The model and the exchange that the plan suggests, or their emulation."""
  emulated = variant in ("emulated", "sites")
  base = "quickstart" if emulated else "tpu:dense_12b"
  config = configs.get(base)
  config.learners.count = 4
  config.sync.num_fragments = 96
  config.sync.interval_steps = 96
  config.sync.overlap_steps = 2
  config.sync.fragmentation = "balanced_sub_tensor"
  config.sim.step_s = STEP_S
  config.sim.delay_s = ROUND_S / _DELAYS
  if emulated:
    config.learners.batch_size = (4, 4, 8, 8)
    config.sync.num_fragments = 24  # so small a model has no more to cut
    config.sync.fragmentation = "balanced_tensor"
    config.data.shards = 4
    config.stop.tokens = TOKENS
    if variant == "sites":
      config.model.width, config.model.hidden = 192, 768
      config.model.layers, config.model.heads = 6, 3
      config.model.kv_heads, config.model.head_width = 3, 64
      config.data.sequence_length = 32
      config.learners.batch_size = (1,)
      config.learners.slowdown = (4.0,)
      config.learners.threads = 1
    return config
  config.learners.devices = (64,)
  config.learners.processes = (16,)
  config.learners.batch_size = (64, 64, 128, 128)
  config.sync.overlap_steps = 3  # A round takes 1.9 steps by the plan.
  return config
