"""Merges keep the range to which a loop clips, and bound no other loop."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ddiloco
from ddiloco.loop import bounds as bounds_lib
from ddiloco.loop.bounds import BoundCheck
from ddiloco.loop.observers import LoopStep
from experiments.studies._own_script import scripts
from experiments.studies._workloads import program
from tests.frameworks.common import SETTINGS
from tests.launch.commands import launch
from tests.loop.arrays_test import FORMS, VALUES, Learner, add, forms


def walk(step, start, convert=np.asarray, steps=200, noise=0.02, masks=False):
  """Merges add noise once in four steps; returns the bounds at each step."""
  rng = np.random.default_rng(0)
  found, w, idle = [], start, convert(np.zeros(0, "f4"))
  check = BoundCheck(3, {"idle": idle, "w": convert(w)})
  for t in range(steps):
    w = step(w + rng.normal(0, 0.01, w.shape)).astype(start.dtype)
    check.before_step(LoopStep(leaves := {"idle": idle, "w": convert(w)}))
    if t % 4 == 0:
      w = (w + rng.normal(0, noise, w.shape)).astype(start.dtype)
      idle = convert(np.zeros(0, "f4"))
      leaves = {"idle": idle, "w": convert(w)}
    check.after_step(LoopStep(leaves))
    found.append(check.findings if masks else check.bounds)
  return found


@pytest.mark.parametrize("convert", [np.asarray, jnp.asarray])
@pytest.mark.parametrize(
  "shape, dtype, step, bounds",
  [
    ((90, 70), "f4", lambda w: np.maximum(w, 0), (0, None)),
    ((90, 70), "f4", lambda w: w.clip(-0.0625, 0.125), (-0.0625, 0.125)),
    ((90, 70), "bfloat16", lambda w: w.clip(None, 0.125), (None, 0.125)),
    ((), "f4", lambda w: np.minimum(w + 0.1, 0.5), (None, 0.5)),
  ],
)
def test_the_bounds_are_found(convert, shape, dtype, step, bounds):
  assert walk(step, np.zeros(shape, dtype), convert)[-1] == {"w": bounds}


def test_a_lone_learner_finds_its_bounds_although_no_merge_crosses_them():
  found = walk(
    lambda w: w.clip(-0.0625, 0.125), np.zeros((90, 70), "f4"), noise=0
  )
  assert found[-1] == {"w": (-0.0625, 0.125)}


MASK = np.random.default_rng(1).random((20, 20)) < 0.5


@pytest.mark.parametrize("noise", [0, 0.02], ids=["alone", "with peers"])
def test_a_mask_is_found_and_dropped_when_its_zeros_move(noise):
  steps = iter([lambda w: w * MASK] * 100 + [lambda w: w] * 100)
  start = np.ones((20, 20), "f4")
  found = walk(lambda w: next(steps)(w), start, noise=noise, masks=True)
  assert all(x["w"].mask_number for x in found[20:100])
  assert not any(found[110:])


def test_zeros_that_no_step_has_forced_are_no_mask():
  """Such as the unused rows of an embedding, which training may yet reach."""
  start = MASK.astype("f4")
  assert not any(walk(lambda w: w * MASK, start, noise=0, masks=True))


@pytest.mark.parametrize("later", [lambda w: w, lambda w: 1 + 0.1 * w])
def test_a_bound_that_the_loop_gives_up_is_dropped(later):
  """The weights then cross it, or stay away from it."""
  steps = iter([lambda w: np.maximum(w, 0)] * 100 + [later] * 100)
  found = walk(lambda w: next(steps)(w), np.zeros((20, 20), "f4"))
  assert found[99] == {"w": (0, None)} and not any(found[140:])


@pytest.mark.parametrize(
  "form",
  [
    x if x == "numpy" else pytest.param(x, marks=pytest.mark.slow)
    for x in ("numpy", "bf16", "explicit", "pmap")
  ],
)
def test_a_merge_is_clipped_unless_the_step_has_crossed_the_bound(form):
  learner = Learner(FORMS[form]())
  learner.step(add(1))
  stepped = forms(learner.params)
  learner.compute.turn.bounds = {"a": (None, 4.875), "b": (-9, 0.5)}
  learner.merge(2)
  assert forms(learner.params) == stepped
  expected = {"a": np.minimum(VALUES["a"] + 2, 4.875), "b": VALUES["b"] + 2}
  for name, values in expected.items():
    assert (np.asarray(learner.params[name], "f4") == values).all()


@pytest.mark.parametrize("dtype", ["f4", "f2", "bfloat16"])
@pytest.mark.parametrize("shape", [(), (3,), (40, 50)])
@pytest.mark.parametrize(
  "step",
  [
    pytest.param(lambda w: w, id="free"),
    pytest.param(lambda w: 1 + 0.5 * (w - 1), id="converged"),
    pytest.param(lambda w: w.clip(-99, 99), id="far from the bounds"),
    pytest.param(lambda w: w * np.nan, id="diverged"),
  ],
)
def test_other_steps_get_no_bound(dtype, shape, step):
  assert not any(walk(step, np.ones(shape, dtype), steps=400, masks=True))


def test_it_samples_less_and_less(monkeypatch):
  sampled, sample = [], bounds_lib.sample
  monkeypatch.setattr(
    bounds_lib, "sample", lambda *x: sampled.append(1) or sample(*x)
  )
  walk(lambda w: w, np.ones(8, "f4"), steps=1600)
  assert 200 <= len(sampled) < 250


@pytest.mark.soak
@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 13))
def test_no_drawn_script_gets_a_bound(seed):
  """Two learners merge by a step that overshoots their mean."""
  script = scripts.draw(seed)
  learners = [
    program.Program(script, seed, m % (script.last + 1)) for m in (0, 1)
  ]
  states = [x.init() for x in learners]
  anchor, check = states[0].params, BoundCheck(0, states[0].params)
  for t in range(min(script.rounds, 288)):
    for m, learner in enumerate(learners):
      first = (2 * t + m) * script.batch
      states[m], _ = learner.step(
        states[m], learner.batch(first, script.batch), t
      )
    check.before_step(LoopStep(states[0].params))
    if t % 8 == 7:
      anchor = jax.tree.map(
        lambda a, x, y: a + 0.7 * (x + y - 2 * a),
        anchor,
        *(x.params for x in states),
      )
      states = [x._replace(params=anchor) for x in states]
    check.after_step(LoopStep(states[0].params))
    assert not check.findings


@pytest.mark.live
@pytest.mark.slow
def test_a_joined_loop_keeps_its_bound_and_a_loss_that_is_not_finite(
  tmp_path, caplog
):
  """The outer step overshoots. The loss is not finite from step 9 on."""
  rng, least = np.random.default_rng(0), []
  settings = SETTINGS | {"outer": {"learning_rate": 1.5, "momentum": 0.0}}
  settings["sync"] = SETTINGS["sync"] | {"wait": "exact", "apply": "at_overlap"}
  settings["stop"] = {"tokens": 80}
  w = np.zeros((16, 16), "f4")
  with ddiloco.join(tmp_path, w, learner=0, **settings) as island:
    w = island.params
    while not island.over:
      step = len(least) + 1
      w = w + rng.normal(0, 0.1, w.shape).astype("f4")
      w = np.maximum(w, 0 if step <= 50 else -9)
      w = island.step(w, tokens=1, loss=1.0 if step < 9 else np.nan)
      least.append(w.min())
  assert min(least[:20]) < 0 == min(least[20:50]) and max(least[50:]) < 0
  assert caplog.text.count("loss is not finite at round") == 1
  warnings = json.loads((tmp_path / "summary.json").read_text())["warnings"]
  assert any("learner 0's loss was not finite in" in x for x in warnings)
  losses = ddiloco.load_tables(tmp_path).updates["loss"]
  assert set(losses[~np.isnan(losses)]) == {1, np.inf}
  assert launch("status", f"--workdir={tmp_path}").out.count("not finite") >= 2
