"""The warm-up of H helps transformers whose learners start apart.

It runs in simulated time, because a live run lowers H only as far as its
machine keeps up. tests/loop/interval_test.py has live loops that warm up.
"""

import pytest

from ddiloco import configs
from ddiloco.config import from_dict
from tests.sim import runs

pytestmark = pytest.mark.soak

LEARNERS, STEPS, EARLY, BATCH, LENGTH = 4, 400, 100, 8, 32
TOKENS = LEARNERS * STEPS * BATCH * LENGTH
LATE = "; ".join(f"at round {EARLY} start learner {m}" for m in (1, 2, 3))


def train(folder, **sync):
  """Returns the held-out loss, each learner's steps and the global steps."""
  config = configs.get("quickstart")
  config.model.update(width=48, layers=2, heads=2, head_width=24, hidden=144)
  config.model.kv_heads, config.seed = 2, 60
  config.data.sequence_length, config.eval.sequences = LENGTH, 4096
  config.learners.count = config.data.shards = LEARNERS
  config.learners.update(batch_size=(BATCH,), slowdown=(1.0,))
  config.inner.update(schedule="wsd", warmup=TOKENS // 50, decay=TOKENS)
  config.inner.cooldown, config.stop.tokens = TOKENS * 7 // 10, TOKENS
  config.sync.update(sync)
  store = runs.train(folder, from_dict(config.to_dict()), faults=LATE, seed=0)
  summary = runs.summary(folder)
  steps = [summary["learners"][str(m)]["steps"] for m in range(LEARNERS)]
  return summary["eval"]["loss"], steps, max(runs.commits(store))


def test_learners_of_which_one_starts_early_end_lower_with_the_warmup(tmp_path):
  warm, steps, global_steps = train(tmp_path / "warm")
  constant, _, _ = train(tmp_path / "constant", warmup_steps=0)
  print(f"held-out loss {warm:.4f} against {constant:.4f}, after {steps} steps")
  assert global_steps > 1.5 * max(steps)
  assert steps[0] > max(steps[1:]) + EARLY / 2
  assert warm < 0.99 * constant
