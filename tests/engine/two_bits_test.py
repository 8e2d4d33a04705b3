"""Runs with `asym2` in both directions, during and after its warm-up."""

import jax
import numpy as np
import pytest

from ddiloco.engine import loading
from ddiloco.protocol import keys, messages
from tests.engine.downlink_test import assert_one_truth
from tests.engine.identity_test import assert_equal
from tests.engine.learner.recovery_test import assert_same_run
from tests.engine.regression import (
  Regression,
  free_config,
  make_config,
  make_world,
)

pytestmark = pytest.mark.slow

CODEC = {"up": "asym2", "down": "asym2", "warmup_merges": 2}
WARMUP_END = 6  # H is 3.


def count_bytes(world, t):
  """Returns the sizes of round t's update and step, after the warm-up's."""
  commit, history = world.commit(t), world.exchange.history
  (p,) = world.schedule.fragments(t)
  header, _ = messages.decode_answer(history[keys.answer_header(t, 0, 1, 1)])
  step = history[keys.step(t, p, commit.fragments[p].epoch)]
  downlink = loading.make_downlink(world.config, world.layout)
  return p, header.parts[0].bytes, downlink.payload_bytes(p, step)


def test_it_is_int4_first_and_then_sends_what_is_planned():
  world = make_world(make_config(codec=CODEC, stop={"rounds": 12})).run()
  int4 = {"up": "int4", "down": "int4"}
  other = make_world(make_config(codec=int4, stop={"rounds": 12})).run()
  assert_equal(world.params_at(WARMUP_END), other.params_at(WARMUP_END))
  wide, narrow = (
    loading.traffic_bytes(x.config, x.layout) for x in (other, world)
  )
  assert sum(narrow[0]) < 0.7 * sum(wide[0])
  for t in range(1, 13):
    p, *found = count_bytes(world, t)
    expected = wide if t <= WARMUP_END else narrow
    assert found == [x[p] for x in expected], t


def test_a_new_syncer_continues_with_the_same_bits():
  config = make_config(codec=CODEC, stop={"rounds": 18})
  undisturbed, world = make_world(config).run(), make_world(config)
  for t in (5, 10):
    world.run_to_round(t)
    world.syncers[-1].kill()
    world.start_syncer()
  world.run()
  assert_one_truth(world)
  assert_same_run(world, undisturbed)


class UnusedRows(Regression):
  """Never moves every second row of the embedding, which share one block."""

  def step(self, state, batch, clock):
    unused = state[0]["embed"][::2]
    (params, moments), metrics = super().step(state, batch, clock)
    params["embed"] = params["embed"].at[::2].set(unused)
    return (params, moments), metrics


def test_a_value_that_no_learner_moves_stays_where_it_is():
  config = free_config(codec=CODEC, outer={"name": "adaptive", "momentum": 0.9})
  world = make_world(config, UnusedRows(0), UnusedRows(1))
  world.run_to_round(14)
  world.learners[1].kill()
  world.join(1)  # It reads steps of both forms.
  world.run()
  assert_one_truth(world)
  first, last = (world.params_at(t)[0] for t in (0, world.committed))
  np.testing.assert_array_equal(last[::2], first[::2])
  assert (last[1::2] != first[1::2]).all()


def test_a_lone_learner_trains_as_it_does_alone():
  program, seen = Regression(0), []

  class Watched(Regression):
    def step(self, state, batch, clock):
      seen.append(jax.tree.map(np.array, (state[0], batch)))
      return super().step(state, batch, clock)

  world = make_world(free_config(1, codec=CODEC), Watched(0)).run()
  assert world.committed > 4 * WARMUP_END
  state = program.init()
  for params, batch in seen[-world.learners[0].state.step :]:
    pairs = zip(*map(jax.tree.leaves, (params, state[0])), strict=True)
    for found, alone in pairs:
      np.testing.assert_allclose(found, alone, atol=1e-5)
    state, _ = program.step(state, batch, 0)
