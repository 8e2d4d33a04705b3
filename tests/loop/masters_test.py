"""A loop is ended only if it has a stale copy of the weights."""

import functools

import jax.numpy as jnp
import numpy as np
import pytest

import ddiloco
from ddiloco.loop.masters import MasterCheck
from ddiloco.loop.observers import LoopStep
from tests.frameworks.common import SETTINGS
from tests.loop.together import train_together

ERROR = "loop has its own copy of 'w'.*master weights"
WARNING = "normal for a solver"
START = np.random.default_rng(0).normal(size=(12, 12)).astype("f4")


class Sgd:
  """Steps a master, which follows the weights unless it `is_stale`."""

  def __init__(self, seed, *, is_stale=False, rate=0.01):
    self.rng, self.master = np.random.default_rng(seed + 1), START
    self.target = 3 * self.rng.normal(size=START.shape)
    self.is_stale, self.rate = is_stale, rate

  def __call__(self, w):
    w = np.asarray(w, "f4")
    gradient = w - self.target + 3 * self.rng.normal(size=w.shape)
    start = self.master if self.is_stale else w
    self.master = (start - self.rate * gradient).astype("f4")
    return self.master


def train(steps, interval, dtype="f4", *, lends=True):
  """The learners merge by their mean; the first one is checked."""
  ws = [jnp.asarray(START, dtype)] * len(steps)
  check = MasterCheck({"w": ws[0]})
  check.note_join({"w": ws[0]})
  for t in range(1, 200):
    ws = [jnp.asarray(f(w), dtype) for f, w in zip(steps, ws, strict=True)]
    state = {"count": t, "mu": START}
    if lends:
      state["copy"] = jnp.asarray(steps[0].master)
    check.before_step(LoopStep({"w": ws[0]}, opt_state=state))
    if t % interval == 0:
      ws = [(sum(ws) / len(ws) * (1 + 1e-7)).astype(dtype)] * len(ws)
    check.after_step(LoopStep({"w": ws[0]}))


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("interval", [2, 4, 24])
def test_stale_masters_raise(dtype, interval):
  with pytest.raises(RuntimeError, match=ERROR):
    train([Sgd(m, is_stale=True) for m in range(2)], interval, dtype)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("interval", [1, 4, 24])
def test_masters_that_undo_nothing_pass(dtype, interval, caplog):
  train([Sgd(0), Sgd(1)], interval, dtype)
  train([Sgd(0, is_stale=True)], interval, dtype)
  train([Sgd(0, is_stale=True, rate=0)], interval, dtype)
  train([Sgd(0, rate=np.nan), Sgd(1)], interval, dtype)
  assert not caplog.messages


def test_float32_masters_raise_without_the_optimizers_state():
  steps, masters = [Sgd(m, is_stale=True) for m in range(2)], {}

  def keep_on_device(m, w):
    masters[m] = jnp.asarray(steps[m](w))
    return masters[m]

  with pytest.raises(RuntimeError, match=ERROR):
    kept = [functools.partial(keep_on_device, m) for m in range(2)]
    train(kept, 4, "bfloat16", lends=False)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_a_solver_may_keep_casts_of_its_solution(dtype, caplog):
  """Such as the previous solution, for a test of convergence."""
  kept = []

  def solve(target, _):
    solution = jnp.asarray(target, dtype)
    kept.extend([solution.astype("f4"), jnp.copy(solution)])
    return solution

  solvers = [functools.partial(solve, Sgd(m).target) for m in range(2)]
  train(solvers, 4, dtype, lends=False)
  assert caplog.text.count(WARNING) == 1


def test_a_write_that_one_step_makes_up_for_has_not_been_undone(caplog):
  """Each merge takes one step back, and the loop keeps its masters in line."""
  w = START
  check = MasterCheck({"w": w})
  check.note_join({"w": w})
  for _ in range(50):
    w = w + 1
    check.before_step(LoopStep({"w": w}, opt_state={"master": w.copy()}))
    check.after_step(LoopStep({"w": (w := w - 1)}))
  assert not caplog.messages


@pytest.mark.parametrize("is_solver", [False, True])
def test_without_a_copy_there_is_only_a_warning(is_solver, caplog):
  steps = [Sgd(m, is_stale=True) for m in range(2)]
  if is_solver:
    steps = [lambda _, x=x: x.target for x in steps]
  train(steps, 4, lends=False)
  assert caplog.text.count(WARNING) == 1


@pytest.mark.live
@pytest.mark.slow
def test_masters_from_before_the_join_never_reach_the_run(tmp_path):
  script = {"w": jnp.asarray(START)}, lambda x: {"w": x["w"] + 0.1}
  (trained,) = train_together(tmp_path, [script], 20, **SETTINGS)
  master = jnp.asarray(START)
  joined = ddiloco.join(tmp_path, {"w": master.astype("bfloat16")}, learner=0)
  with pytest.raises(RuntimeError, match=ERROR), joined as island:
    for _ in range(2):  # The first step is discarded.
      master += 0.01
      params = {"w": master.astype("bfloat16")}
      island.step(params, tokens=1, opt_state={"master": master})
  stored = ddiloco.load_params(tmp_path)
  np.testing.assert_allclose(stored["w"], trained["w"], atol=1e-5)
