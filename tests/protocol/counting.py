"""A program whose parameters show how often each step was merged.

A step adds a value to the element (learner, step) of every tensor. Steps after
the first `options.active` change nothing. The merge is a sum, and the outer
step applies it as it is.
"""

import jax
import jax.numpy as jnp
import numpy as np

from ddiloco.config import faults
from ddiloco.engine.compute import JaxCompute
from ddiloco.engine.ports import run_calls
from ddiloco.engine.records import read_params
from ddiloco.sim.faults import FaultRunner
from ddiloco.sim.world import World
from tests.configs import override, without_warmup
from tests.engine.steering import worlds

MODULE = "tests.protocol.counting"
INTERVAL = 8  # and the number of tensors, of which each is a fragment
SHAPE = 3, 128  # learners, steps
ACTIVE = 96
# They differ, so that a codec cannot represent them exactly.
VALUES = 1 + np.arange(SHAPE[1], dtype=np.float32) * 7 % 11 / 16
NEAR, SLOW = {"delay_s": 0.002}, {"delay_s": 0.08}
SUM = {
  "rule": "average",
  "embedding_rule": "average",
  "weights": f"{MODULE}:Ones",
}


class Ones:
  """Merge weights that make the average a sum, but for outliers."""

  def __init__(self, options):
    pass

  def init(self, tensor):
    return ()

  def update(self, weights, state, context):
    return jnp.where(weights > 1e-4, 1.0, 0.0), ()


class Halving:
  """A codec with state. It sends half of every second update."""

  def __init__(self, codec):
    pass

  def init(self, shape):
    return jnp.float32(0.5)

  def update(self, x, share, context):
    return share * x, 1.5 - share

  def decode(self, payload, shape):
    return payload


@jax.jit
def _add(params, change):
  return jax.tree.map(lambda x: x + change, params)


class Counting:
  """The program. A batch is the number of its step, and has one token.

  From step `options.harm` on, learner 1's own steps raise its loss for a while.
  From step `options.new_data` on, its loss is higher with any parameters.
  """

  samples_per_step = 1

  def __init__(self, config, learner):
    self._learner, self._active = learner or 0, config.options["active"]
    options = config.options if learner else {}
    self._harm = options.get("harm", np.inf)
    self._new_data = options.get("new_data", np.inf)

  def init(self):
    return [jnp.zeros(SHAPE) for _ in range(INTERVAL)]

  def params(self, state):
    return state

  def with_params(self, state, params):
    return params

  def batch(self, first_sample, count):
    return np.array([first_sample])

  def tokens(self, batch):
    return 1

  def step(self, state, batch, clock):
    change, index = np.zeros(SHAPE, np.float32), int(batch[0])
    if index < self._active:
      change[self._learner, index] = VALUES[index]
    is_high = index >= self._new_data or (
      0 <= index - self._harm < 32 and state[0][self._learner, index - 1] > 0
    )
    return _add(state, change), {"loss": 100.0 if is_high else 1.0}


def build(config, learner, *, cache_dir):
  return Counting(config, learner)


def make_config(**groups):
  """Two learners and a slow store; `groups` override single keys."""
  values = {
    "program": f"{MODULE}:build",
    "options": {"active": ACTIVE},
    "learners": {"count": 2, "batch_size": (1,), "slowdown": (1.0, 1.2)},
    "sync": {
      "num_fragments": INTERVAL,
      "interval_steps": INTERVAL,
      "outlier_factor": 0.0,
    },
    "codec": {"up": "f32", "down": "none"},
    "merge": SUM,
    "outer": {"learning_rate": 1.0, "momentum": 0.0},
    "stop": {"rounds": 10_000},
    "live": {"checkpoint_every_steps": 0},
    "sim": SLOW,
  }
  return override(without_warmup(values), groups)


def begin(config, script="", restored=None):
  """Returns a world in which everybody has started, and its faults."""
  world = World(config, JaxCompute(config, ""), seed=4, logs=True)
  if restored is not None:
    world.adopt(restored.objects)
  runner = FaultRunner(world, faults.parse(script) if script else ())
  runner.start_everybody()
  return world, runner


def get_states(world):
  """Returns the state of each learner's newest life, if all have joined."""
  actors = [world.processes[x].actor for x in world.learners]
  return [actor.state for actor in actors] if all(actors) else []


def drain(world, intervals=3):
  """Runs until all learners have been idle for so many intervals."""

  def are_idle():
    if not set(world.learners) <= set(world.processes):
      return False
    return min((x.next_sample for x in get_states(world)), default=0) >= ACTIVE

  assert world.run(are_idle, events_max=50_000), world.story()
  worlds.run_to(world, world.committed + intervals * INTERVAL)


def play(config, script="", intervals=3):
  """Returns a drained world in which every fault has taken effect."""
  world, runner = begin(config, script)
  drain(world, intervals)
  assert not runner.idle and not runner.under_way
  return world


def read_counts(world):
  """Returns how often the newest model holds each (fragment, learner, step)."""
  store, counts = worlds.store_of(world), []
  for p, ref in enumerate(world.commits[world.committed].fragments):
    data = run_calls(read_params(p, ref, world.compute.downlink), store)
    values = np.frombuffer(data, np.float32).reshape(SHAPE)
    counts.append(values / VALUES[None])
  whole = np.round(counts)
  np.testing.assert_allclose(counts, whole, atol=2e-3)
  return whole.astype(int)


def assert_once(counts, steps=(ACTIVE, ACTIVE)):
  """Asserts that they hold so many steps of each learner, and nothing else."""
  expected = np.zeros_like(counts)
  for learner, count in enumerate(steps):
    expected[:, learner, :count] = 1
  wrong = np.argwhere(counts != expected).tolist()
  assert not {tuple(x): counts[tuple(x)] for x in wrong}
