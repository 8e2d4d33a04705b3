"""Simulated learners take their steps together, and no bit changes."""

import contextlib

import jax
import pytest

from ddiloco.engine.compute import JaxCompute
from ddiloco.engine.learner import step_queue
from ddiloco.lm.program import LanguageModel, build
from tests.engine.steering import worlds
from tests.lm import tiny


@contextlib.contextmanager
def blocking_dispatch():
  """Sets what a simulation with one thread sets."""
  jax.devices()  # The backend, which later tests share, reads it only once.
  jax.config.update("jax_cpu_enable_async_dispatch", False)
  try:
    yield
  finally:
    jax.config.update("jax_cpu_enable_async_dispatch", True)


@pytest.fixture
def config(tmp_path):
  return tiny.tiny_config(
    tiny.write_text(tmp_path),
    learners={"count": 3, "batch_size": (2,)},
    sync={"num_fragments": 2, "interval_steps": 4},
    codec={"up": "f32", "down": "none"},
    live={"checkpoint_every_steps": 3},
    stop={"rounds": 20},
  )


def train(config):
  """The checksums of all versions, in a run that is steered and has a kill."""
  script = "at round 4 kill learner 1"
  world = worlds.begin(config, script, arrays=True)
  worlds.steer(world, 8, "inner.learning_rate=0.01")
  worlds.finish(world)
  assert len([x for x in world.lives if "learner-1/" in x.name]) == 2
  assert len(worlds.changes(world)) == 1
  return [commit.fragments for commit in world.commits.values()]


@pytest.mark.slow
def test_queued_steps_give_the_same_run(config, monkeypatch):
  lengths, drain = [], step_queue.StepQueue.drain

  def count_and_drain(queue):
    lengths.append(len(queue._steps))
    drain(queue)

  monkeypatch.setattr(step_queue.StepQueue, "drain", count_and_drain)
  expected = train(config)
  assert not lengths
  with blocking_dispatch():
    assert train(config) == expected
  assert {2, 3} <= set(lengths)  # the steps of all learners that were alive


def test_the_steps_of_a_subclass_are_not_queued(config):
  class Own(LanguageModel):
    pass

  program = build(config, 0)
  with blocking_dispatch():
    assert step_queue.can_queue(program)
    assert not step_queue.can_queue(Own(config, 0, program.mesh, None))


def test_a_step_that_is_replaced_on_the_instance_is_not_queued(config):
  program = build(config, 0)
  program.step = program.step
  with blocking_dispatch():
    assert not step_queue.can_queue(program)


def test_a_simulated_learner_need_not_place_its_commits_again(config):
  compute = JaxCompute(config, "")
  arrays = compute.learner_arrays(0, compute.fresh(0))
  abstract = jax.tree.leaves(compute.program.abstract_params())
  for p in range(arrays.layout.num_fragments):
    pieces = arrays.layout.pieces(p)
    expected = tuple(abstract[piece.tensor].sharding for piece in pieces)
    assert arrays.shardings(p) == expected
