"""`jax_enable_x64` changes no bit of an update or of a merge.

A script and its peers may differ in that setting, and so may their syncers.
Outer Adam is left out, because optax then computes its corrections in float64.
"""

import jax
import numpy as np
import pytest

from ddiloco.algo import codecs
from ddiloco.config import codecs as codec_names
from ddiloco.engine import loading
from ddiloco.engine.syncer import merging
from ddiloco.engine.syncer.arrays import SyncerArrays
from ddiloco.loop import place
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.messages import Contribution, Counted

SYNC = {"num_fragments": 1, "interval_steps": 4, "warmup_steps": 0}
SHAPES = {"matrix": (8, 20), "vector": (5,)}
CASES = {
  "default": {},
  "rda": {"merge": {"rule": "rda"}, "outer": {"momentum": 0.5, "warmup": 2}},
  "stochastic": {
    "codec": {"up": "int4", "down": "int4", "rounding": "stochastic"}
  },
  **{x: {"codec": {"up": x, "down": x}} for x in codec_names.NAMES},
}


def list_bytes(settings):
  """Returns the updates and the versions of three rounds with two learners."""
  config = place.new_config({"sync": SYNC} | settings)
  params = {name: np.zeros(shape, "f") for name, shape in SHAPES.items()}
  layout, codec = loading.lay_out(config, params), loading.make_codec(config)
  arrays, shapes = SyncerArrays(config, layout, codec), layout.shapes(0)
  arrays.initialise(list(params.values()))
  found, rng, residual = [], np.random.default_rng(0), codec.init(shapes)
  for t in (4, 8, 12):
    work = (Contribution(0, t - 4, 4, 8),)
    counted = [Counted(learner, 1, 1, work) for learner in range(2)]
    for item in counted:
      update = [(1 + rng.normal(size=x)).astype("f") for x in shapes]
      words = codecs.rounding_words(0, item.learner, t, 1, 0)
      payload, residual = codec.encode(residual, update, words)
      found.append(codecs.to_bytes(payload))
      assert arrays.inspect(AnswerId.of(t, item), [0], found[-1])
    found += arrays.pack(arrays.merge(t, 0, 0, counted))
    arrays.close(t, won=True)
  return found


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
@pytest.mark.ci_cases("default")
def test_updates_and_versions_have_the_same_bytes(case):
  def compute(has_x64):
    jax.config.update("jax_enable_x64", has_x64)  # also for the merge's threads
    merging.fragment_round.cache_clear()
    return list_bytes(CASES[case])

  try:
    wide = compute(True)
  finally:
    narrow = compute(False)
  assert wide == narrow
