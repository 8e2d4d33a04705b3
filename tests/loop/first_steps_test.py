"""Weights that a JAX loop loads after its join cost neither them nor a run."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ddiloco
from ddiloco.loop.first_steps import Hold, JumpCheck
from ddiloco.loop.observers import LoopStep
from tests.frameworks.common import SETTINGS
from tests.loop.arrays_test import FORMS, Learner, add, assert_values, forms
from tests.loop.together import train_alone, train_together

START, PRETRAINED = np.random.default_rng(0).normal(size=(2, 32, 32))
START, PRETRAINED = START.astype("f4"), PRETRAINED.astype("f4")


def descend(w):
  return w - 0.01 * (w - 2)


def list_holds(convert, start, loaded, step=descend, is_behind=False):
  """Returns whether each of the first four steps has the weights held."""
  leaves = {"w": convert(start), "other": convert(START)}
  check, holds = JumpCheck(leaves, list(leaves), lambda: is_behind), []
  leaves["w"] = convert(loaded)
  for _ in range(4):
    leaves = {"w": step(leaves["w"]), "other": leaves["other"] + 0.001}
    check.before_step(turn := LoopStep(leaves))
    check.after_step(turn)
    holds.append(turn.holds_weights)
  return holds


@pytest.mark.parametrize("convert", [np.asarray, jnp.asarray])
def test_only_a_jump_is_held(convert):
  assert list_holds(convert, START, PRETRAINED) == [1, 1, 1, 1]
  assert list_holds(convert, START, 1.2 * START) == [None, 1, 1, 1]
  assert list_holds(convert, 0 * START, PRETRAINED) == [None, 1, 1, 1]
  assert list_holds(convert, START, START, lambda w: w + 5) == [1, 0, 0, 0]
  assert list_holds(convert, START, START) == [None, 0, 0, 0]
  assert not any(list_holds(convert, 0 * START, 0 * START))
  assert not any(list_holds(convert, START, np.nan * START))
  assert not any(list_holds(convert, START, PRETRAINED, is_behind=True))


@pytest.mark.parametrize(
  "distances, versions",
  [([8, 4, 4, 2, 1, 1, 1, 1, 1], 8), ([0] * 9, 4), ([np.nan] * 9, 3)],
)
def test_a_hold_ends_when_the_versions_stop_coming_closer(distances, versions):
  hold = Hold(2)
  for distance in distances[:versions]:
    assert 1 in hold
    hold.note_version(1, [jnp.zeros(3)], [jnp.full(3, distance, "f4")])
  assert 1 not in hold and 0 in hold


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("holds", [False, True])
def test_a_merge_before_the_verdict_is_undone_only_for_a_jump(form, holds):
  learner = Learner(FORMS[form]())
  learner.step(add(1))
  stepped, turn = forms(learner.params), learner.compute.turn
  turn.holds_weights = None
  learner.merge(0.5)
  learner.step(add(0))
  turn.holds_weights = holds
  learner.step(add(1))
  assert_values(learner.params, 2 if holds else 1.5)
  learner.merge(0.5)
  assert_values(learner.params, 2 if holds else 1)
  assert forms(learner.params) == stepped


def make_script(seed, loaded=None, start=START):
  """Its steps are noise, so they repair nothing. The first may load weights."""
  rng, steps = np.random.default_rng(seed), itertools.count()

  def step(w):
    if not next(steps) and loaded is not None:
      w = jnp.array(loaded)
    return w + 0.002 * rng.normal(size=w.shape).astype("f4")

  return jnp.array(start), step


def measure_error(w, right):
  return np.linalg.norm(w - right) / np.linalg.norm(right)


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.parametrize(
  "loads, lag, start",
  [
    pytest.param([PRETRAINED] * 2, 0, START, id="both"),
    pytest.param([PRETRAINED] * 2, 5, START, id="one after the other"),
    pytest.param([PRETRAINED] * 2, 5, 0 * START, id="over zeros"),
    pytest.param([PRETRAINED] * 2, 5, 0.7 * PRETRAINED, id="small jump"),
    pytest.param([PRETRAINED, None], 0, START, id="only the first"),
    pytest.param([None, PRETRAINED], 5, START, id="only the second"),
  ],
)
@pytest.mark.ci_cases("over zeros", "only the first")
def test_a_new_run_starts_from_loaded_weights(tmp_path, loads, lag, start):
  """The steps move them by 2 to 4%, and one pass through the codec by 10%."""
  scripts = [make_script(m, x, start) for m, x in enumerate(loads)]
  sync = {"num_fragments": 1}
  trees = train_together(tmp_path, scripts, 120, lag=lag, sync=sync)
  for w in *trees, ddiloco.load_params(tmp_path, like=START):
    assert measure_error(w, PRETRAINED) < 0.06


@pytest.mark.live
@pytest.mark.slow
def test_a_short_run_ends_with_the_loaded_weights(tmp_path):
  train_together(tmp_path, [make_script(m, PRETRAINED) for m in range(2)], 4)
  final = ddiloco.load_params(tmp_path, like=START)
  assert measure_error(final, PRETRAINED) < 0.01


@pytest.mark.live
@pytest.mark.slow
def test_a_lone_loop_keeps_what_it_loads_unless_the_run_is_under_way(tmp_path):
  alone = train_alone(make_script(0, PRETRAINED), 30)
  (w,) = train_together(tmp_path, [make_script(0, PRETRAINED)], 30, **SETTINGS)
  np.testing.assert_allclose(w, alone, atol=1e-5)

  (w,) = train_together(tmp_path, [make_script(1, -START)], 5)
  np.testing.assert_allclose(w, alone, atol=0.03)

  before = np.array(w)
  donating = jax.jit(lambda w: w + 1, donate_argnums=0)
  (w,) = train_together(tmp_path, [(jnp.array(START), donating)], 2)
  np.testing.assert_allclose(w, before + 2, atol=1e-5)
