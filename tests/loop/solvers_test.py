"""Solvers, and layers that initialize themselves, train as they do alone."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import ddiloco
from tests.loop.together import train_alone, train_together

pytestmark = [pytest.mark.live, pytest.mark.slow]
STEPS = 400
CENTERS = 3 * np.random.default_rng(0).normal(size=(6, 16))


def draw_points(rng, count):
  points = CENTERS[np.arange(count) % 6] + rng.normal(size=(count, 16))
  return points.astype("f4")


def measure_squares(points, centers):
  return ((points[:, None] - centers) ** 2).sum(2)


def score_centers(centers):
  points = draw_points(np.random.default_rng(9), 600)
  return measure_squares(points, np.asarray(centers)).min(1).mean()


def make_kmeans(seed):
  points = draw_points(np.random.default_rng(seed + 1), 60)

  def step(centers):
    nearest = measure_squares(points, centers).argmin(1)
    return np.stack([points[nearest == i].mean(0) for i in range(6)])

  return ((0.3 * CENTERS).astype("f4"), step), score_centers


def make_als(seed):
  common, own = np.random.default_rng(0), np.random.default_rng(seed + 1)
  truth = common.normal(size=(60, 4)) @ common.normal(size=(4, 40))
  seen = own.random(truth.shape) < 0.5
  ratings = truth + 0.3 * own.normal(size=truth.shape)
  start = [(0.1 * common.normal(size=(n, 4))).astype("f4") for n in (60, 40)]

  def fit(rows, masks, other):
    grams = np.einsum("ij,jk,jl->ikl", masks, other, other) + 0.1 * np.eye(4)
    sums = ((rows * masks) @ other)[..., None]
    return np.linalg.solve(grams, sums)[..., 0].astype("f4")

  def step(params):
    u = fit(ratings, seen, params[1])
    return [u, fit(ratings.T, seen.T, u)]

  return (start, step), lambda p: np.mean((p[0] @ p[1].T - truth) ** 2)


def make_descent(seed, start, initialize, measure_loss):
  """The first step begins with `initialize(params, batch)`."""
  rng, steps = np.random.default_rng(seed + 1), itertools.count()
  optimizer = optax.adam(0.01)
  state = optimizer.init(start)

  @jax.jit
  def descend(params, state, x):
    updates, state = optimizer.update(jax.grad(measure_loss)(params, x), state)
    return optax.apply_updates(params, updates), state

  def step(params):
    nonlocal state
    x = draw_points(rng, 60)
    params = params if next(steps) else initialize(params, x)
    params, state = descend(params, state, x)
    return params

  heldout = draw_points(np.random.default_rng(9), 600)
  return (start, step), lambda params: float(measure_loss(params, heldout))


def make_codebook(seed):
  def measure_loss(codes, x):
    return measure_squares(x, codes[None]).min(1).mean()

  start = jnp.asarray(0.01 * CENTERS[::-1], "f4")
  return make_descent(seed, start, lambda _, x: jnp.array(x[:6]), measure_loss)


def make_lsuv(seed):
  def initialize(params, x):
    return [params[0] / (x @ params[0]).std(0, keepdims=True), params[1]]

  def measure_loss(params, x):
    return jnp.mean((jnp.tanh(x @ params[0]) @ params[1] - x / 3) ** 2)

  rng = np.random.default_rng(0)
  shapes = (16, 8), (8, 16)
  start = [jnp.asarray(0.3 * rng.normal(size=x), "f4") for x in shapes]
  return make_descent(seed, start, initialize, measure_loss)


KINDS = pytest.mark.parametrize(
  "make", [make_kmeans, make_als, make_codebook, make_lsuv]
)
SYNC = {"num_fragments": 2}


@KINDS
@pytest.mark.ci_cases("make_lsuv")
def test_a_lone_learner_trains_as_its_script_does(tmp_path, make):
  alone = train_alone(make(0)[0], 30)
  (joined,) = train_together(tmp_path, [make(0)[0]], 30, sync=SYNC)
  for x, y in zip(*map(jax.tree.leaves, (joined, alone)), strict=True):
    np.testing.assert_allclose(x, y, atol=1e-4)


@KINDS
@pytest.mark.ci_cases("make_als")
def test_two_learners_train_as_well_as_one(tmp_path, make):
  script, score = make(0)
  alone = train_alone(script, STEPS)
  train_together(tmp_path, [make(0)[0], make(1)[0]], STEPS, sync=SYNC)
  joined = ddiloco.load_params(tmp_path, like=alone)
  assert score(joined) < 1.1 * score(alone)


@pytest.mark.soak
def test_solvers_in_bfloat16_are_not_taken_for_stale_masters(tmp_path, caplog):
  """The learners' own float32 copies must not count as the loop's."""

  def narrow(start, step):
    def solve(centers):
      return jnp.asarray(step(np.asarray(centers, "f4")), jnp.bfloat16)

    return jnp.asarray(start, jnp.bfloat16), solve

  scripts = [narrow(*make_kmeans(m)[0]) for m in range(2)]
  train_together(tmp_path, scripts, 150, lag=50, sync={"num_fragments": 1})
  assert "normal for a solver" in caplog.text
  joined = np.asarray(ddiloco.load_params(tmp_path))
  alone = train_alone(make_kmeans(0)[0], 150)
  assert score_centers(joined) < 1.02 * score_centers(alone)
