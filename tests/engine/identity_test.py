"""Signs, and runs that must equal plain training (wait = exact, tau = 0)."""

import jax
import numpy as np
import pytest

from tests.engine.regression import Regression, make_config, make_world

STEPS = 40
# (P, H): P = H, fewer fragments than steps, and two fragments at each step.
SHAPES = [(1, 1), (1, 4), (3, 3), (6, 3)]


def plain_training(program, steps):
  """The parameters after some steps."""
  state = program.init()
  size = program.samples_per_step
  for i in range(steps):
    batch = program.batch(i * size, size)
    state, _ = program.step(state, batch, 0)
  return [np.array(x) for x in jax.tree.leaves(program.params(state))]


def distance(ours, theirs):
  """The largest difference, relative to the largest value."""
  largest = max(np.max(np.abs(x)) for x in theirs)
  pairs = zip(ours, theirs, strict=True)
  return max(np.max(np.abs(x - y)) for x, y in pairs) / largest


def assert_equal(ours, theirs):
  for mine, other in zip(ours, theirs, strict=True):
    np.testing.assert_array_equal(mine, other, strict=True)


def exact_run(*programs, fragments, interval, rounds=STEPS):
  stop = {"rounds": rounds}
  config = make_config(len(programs), fragments, interval, 0, stop=stop)
  return make_world(config, *programs).run()


@pytest.mark.slow
@pytest.mark.parametrize("fragments, interval", SHAPES)
@pytest.mark.ci_cases("6-3")
def test_one_learner_with_outer_rate_one_is_plain_training(fragments, interval):
  """Anchor - (anchor - params) is params but for its rounding."""
  world = exact_run(Regression(0), fragments=fragments, interval=interval)
  plain = plain_training(Regression(0), STEPS)
  # A fragment that is not due at the last step has its newest version only.
  node = world.learners[0]
  assert node.state.step == STEPS
  assert distance(node.params, plain) < 1e-5


def test_two_learners_on_the_same_batches_are_one():
  """Bit for bit: both weights are 0.5, and x/2 + x/2 is x in floating point."""
  shape = {"fragments": 3, "interval": 3, "rounds": 12}
  one = exact_run(Regression(0), **shape)
  two = exact_run(Regression(0), Regression(0), **shape)
  assert [len(c.counted) for c in two.commits[1:]] == [2] * 12
  assert_equal(two.params_at(12), one.params_at(12))
