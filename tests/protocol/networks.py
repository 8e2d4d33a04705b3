"""Simulated runs without arrays, with the default settings on some network."""

import itertools

from ddiloco.config.types import SECOND_NS
from ddiloco.protocol import rounds as rounds_lib
from ddiloco.sim.exchange import Weather
from experiments._networks import cells
from tests.configs import override, without_warmup

STEP_TOKENS = 8 * 64  # of a learner without arrays


def make_config(request_s=0.1, step_s=0.1, **groups):
  """Two learners with P = H = 24; `groups` override single keys."""
  values = {
    "learners": {"count": 2},
    "stop": {"rounds": 1_000_000},
    "live": {"checkpoint_every_steps": 0},
    "sim": {"delay_s": request_s / 2, "step_s": step_s},
  }
  return override(without_warmup(values), groups)


def set_request_time(world, request_s):
  world.exchange.weather = Weather(delay_ns=round(request_s / 2 * SECOND_NS))


def list_sizes(world, first=0):
  """Returns the number of fragments in each round after round `first`."""
  commits = (x for t, x in world.commits.items() if t > first)
  return [len(rounds_lib.list_merged(commit)) for commit in commits]


def measure_interval(world, first):
  """Returns the real H since round `first`."""
  commits = [x for t, x in world.commits.items() if t >= first]
  return cells.measure(commits, cells.Cell()).interval


def assert_announced(world):
  """Asserts that every commit has announced the rounds that followed it."""
  rounds = sorted(world.commits)
  for index, (t, _) in enumerate(itertools.pairwise(rounds)):
    ahead = list(
      rounds_lib.read_rounds(
        world.rules.schedule, world.commits[t]
      ).list_ahead()
    )
    followed = rounds[index + 1 :][: len(ahead)]
    assert followed == ahead[: len(followed)], t
