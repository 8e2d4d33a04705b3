"""K = M under wait = exact equals the synchronous loop of the equations."""

from itertools import cycle

import numpy as np
import pytest

from ddiloco.algo import codecs
from ddiloco.protocol import keys, messages
from experiments import plain_diloco
from tests import reference
from tests.engine.identity_test import assert_equal, distance
from tests.engine.regression import (
  Regression,
  free_config,
  make_config,
  make_world,
)

ROUNDS = 12
BATCHES = (4, 2, 6)  # unequal, so that the weights matter
SGD = {"learning_rate": 0.7, "momentum": 0.9}
# (P, H, tau, when a commit is applied, the steps that this takes, and how
# answers are merged). The syncer of these runs is quick, so "as soon as it is
# seen" is one boundary after the answers.
RECIPES = [
  (3, 3, 0, "when_seen", 0, "average"),
  (3, 3, 1, "when_seen", 1, "rda"),
  (4, 6, 2, "when_seen", 1, "average"),
  (6, 4, 0, "at_overlap", 0, "rda"),
  (6, 3, 1, "at_overlap", 1, "average"),
  (1, 4, 2, "at_overlap", 2, "rda"),
  (6, 4, 2, "at_overlap", 2, "average"),
]


def programs():
  return [Regression(m, batch_size=size) for m, size in enumerate(BATCHES)]


def run(fragments, interval, overlap, *, script=None, **groups):
  """A run of three unequal learners to its end."""
  groups = {"stop": {"rounds": ROUNDS}, "outer": SGD} | groups
  config = make_config(3, fragments, interval, overlap, **groups)
  return make_world(config, *programs(), script=script).run()


def tensors_of(layout, p):
  return tuple(piece.tensor for piece in layout.pieces(p))


def synchronous(world, delay):
  """The reference's history for the same recipe."""
  config, layout = world.config, world.layout
  recipe = reference.Recipe(
    fragments=[tensors_of(layout, p) for p in range(layout.num_fragments)],
    interval=config.sync.interval_steps,
    delay=delay,
    settings=plain_diloco.Settings(
      config.outer.learning_rate,
      config.outer.momentum,
      rda=config.merge.rule == "rda",
      spectral=False,
      int4=False,
    ),
    blend=config.sync.blend,
    eager=config.sync.eager,
    keep_progress=config.sync.keep_progress,
  )
  return reference.train(programs(), recipe, world.committed)


def assert_follows(world, history):
  """Parameters and momenta agree after each round, to rounding."""
  assert [c.round for c in world.commits[1:]] == history.rounds
  for t, params in zip(history.rounds, history.params, strict=True):
    assert distance(world.params_at(t), params) < 2e-6, t
  last = world.commits[-1].round
  for p, data in enumerate(world.outer_at(last)):
    ours = np.frombuffer(data, np.float32)
    tensors = tensors_of(world.layout, p)
    theirs = [history.momenta[-1][i].ravel() for i in tensors]
    np.testing.assert_allclose(ours, np.concatenate(theirs), atol=2e-6)


@pytest.mark.parametrize("p, h, tau, apply, delay, rule", RECIPES)
def test_follows_the_equations(p, h, tau, apply, delay, rule):
  world = run(p, h, tau, sync={"apply": apply}, merge={"rule": rule})
  assert_follows(world, synchronous(world, delay))


@pytest.fixture(scope="module")
def plain():
  return run(3, 3, 2, sync={"apply": "at_overlap"})


@pytest.mark.slow
@pytest.mark.parametrize(
  "option",
  [
    {"blend": 0.5},
    {"eager": True},
    {"blend": 0.3, "eager": True},
    {"keep_progress": True},
  ],
)
@pytest.mark.ci_cases("option2", "option3")
def test_streaming_options_follow_them(option, plain):
  world = run(3, 3, 2, sync={"apply": "at_overlap"} | option)
  assert_follows(world, synchronous(world, 2))
  last = plain.params_at(ROUNDS)
  assert distance(world.params_at(world.committed), last) > 2e-5


@pytest.mark.parametrize(
  "tau, script",
  [
    (0, (0, 1, 1, 2)),
    (2, (0, 0, 0, 1, 2, 2)),  # held for long: attempts repeat the first one
  ],
)
def test_the_order_of_steps_changes_no_bit(tau, script):
  """At t + tau, what a learner computes does not depend on when it does."""
  ours, theirs = (
    run(3, 3, tau, sync={"apply": "at_overlap"}, script=order and cycle(order))
    for order in (None, script)
  )
  assert theirs.committed == ours.committed == ROUNDS
  for t in range(ROUNDS + 1):
    assert_equal(ours.params_at(t), theirs.params_at(t))


@pytest.mark.slow
@pytest.mark.parametrize(
  "rule, scope", [("average", "tensor"), ("rda", "fragment")]
)
def test_every_commit_is_what_its_answers_make(rule, scope):
  """Without lock step: unequal speeds, batches and numbers of steps."""
  config = free_config(
    3,
    sync={"quorum_min": 2},
    merge={"rule": rule, "embedding_rule": rule, "rda_scope": scope},
    outer={"learning_rate": 0.7},
  )
  world = make_world(config, *programs(), script=cycle((0, 1, 0, 0, 2))).run()
  unequal = 0
  for t in range(1, 31):
    (p,) = world.schedule.fragments(t)
    parts = [item.contributions[0] for item in world.commit(t).counted]
    unequal += len({part.steps for part in parts}) > 1
    answers = [answer(world, t, item) for item in world.commit(t).counted]
    before, after = world.params_at(t - 1), world.params_at(t)
    merged = reference.merge(
      answers,
      [part.tokens * part.tokens / part.steps for part in parts],
      [rule] * len(answers[0]),
      scope,
    )
    for i, gradient in zip(tensors_of(world.layout, p), merged, strict=True):
      expected = before[i] - 0.7 * gradient
      np.testing.assert_allclose(after[i], expected, atol=1e-6)
    others = set(range(6)) - set(tensors_of(world.layout, p))
    assert_equal([after[i] for i in others], [before[i] for i in others])
  assert unequal > 10


def answer(world, t, item):
  """The tensors of a counted answer, which is f32."""
  key = keys.answer_header(t, item.learner, item.incarnation, item.attempt)
  _, data = messages.decode_answer(world.exchange.history[key])
  (part,) = item.contributions
  specs = codecs.f32_specs(world.layout.shapes(part.fragment))
  return codecs.unpack(specs, data)


@pytest.mark.slow
def test_error_feedback_keeps_what_a_codec_leaves_out():
  """Without it, int4 rounds the same small values away round after round."""
  off = {}
  for feedback in (False, True):
    codec = {"up": "int4", "error_feedback": feedback}
    world = run(3, 3, 1, codec=codec)
    last = synchronous(world, 1).params[-1]
    off[feedback] = distance(world.params_at(world.committed), last)
  assert 0 < off[True] < min(off[False], 3e-2)
