"""A loop that clips its weights is told so, and no other loop is."""

import itertools
import json
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ddiloco
from ddiloco.live._loop import bound_check
from ddiloco.live._loop.bound_check import BoundCheck
from experiments._own_script import scripts
from experiments._workloads import program
from tests.frameworks.common import SETTINGS, run_example
from tests.launch.commands import done

WARNING = "steps clip"


def walk(step, start, convert=np.asarray, steps=200):
  """Merges add noise to every tensor once in four steps."""
  rng = np.random.default_rng(0)
  check, w = BoundCheck(3, ["idle", "w"]), start
  idle = convert(np.zeros(0, "f4"))
  for t in range(steps):
    w = step(w + rng.normal(0, 0.01, w.shape)).astype(start.dtype)
    check.begin_turn(leaves := {"idle": idle, "w": convert(w)})
    if t % 4 == 0:
      w = (w + rng.normal(0, 0.02, w.shape)).astype(start.dtype)
      idle = convert(np.zeros(0, "f4"))
      leaves = {"idle": idle, "w": convert(w)}
    check.end_turn(leaves)


@pytest.mark.parametrize("convert", [np.asarray, jnp.asarray])
@pytest.mark.parametrize(
  "shape, dtype, step, says",
  [
    ((90, 70), "f4", lambda w: np.maximum(w, 0), "at 0, but .* below"),
    ((90, 70), "bfloat16", lambda w: w.clip(None, 0.125), "0.125, .* above"),
    ((), "f4", lambda w: np.minimum(w + 0.1, 0.5), "at 0.5, but .* above"),
  ],
)
def test_the_tensor_and_its_bound_are_named(
  caplog, convert, shape, dtype, step, says
):
  walk(step, np.zeros(shape, dtype), convert)
  (line,) = caplog.messages
  assert re.search(f"learner 3's {WARNING} 'w' .*{says}.*final model", line)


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
def test_other_steps_are_not_named(caplog, dtype, shape, step):
  walk(step, np.ones(shape, dtype), steps=400)
  assert not caplog.messages


def test_it_samples_less_and_less(monkeypatch):
  sampled, sample = [], bound_check.sample
  monkeypatch.setattr(
    bound_check, "sample", lambda *x: sampled.append(1) or sample(*x)
  )
  walk(lambda w: w, np.ones(8, "f4"), steps=1600)
  assert 200 <= len(sampled) < 250


@pytest.mark.soak
@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 13))
def test_no_drawn_script_is_named(caplog, seed):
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
    check.begin_turn(states[0].params)
    if t % 8 == 7:
      anchor = jax.tree.map(
        lambda a, x, y: a + 0.7 * (x + y - 2 * a),
        anchor,
        *(x.params for x in states),
      )
      states = [x._replace(params=anchor) for x in states]
    check.end_turn(states[0].params)
  assert not caplog.messages


@pytest.mark.live
@pytest.mark.slow
def test_the_manuals_remedy_and_a_loss_that_is_not_finite(
  tmp_path, caplog, monkeypatch
):
  """The outer step overshoots. The loss is not finite from step 9 on."""
  rng, seen, join = np.random.default_rng(0), [], ddiloco.join
  outer = {"outer": {"learning_rate": 1.5, "momentum": 0.0}}
  outer["sync"] = SETTINGS["sync"] | {"wait": "exact", "apply": "at_overlap"}
  monkeypatch.setattr(ddiloco, "join", lambda *x, **y: join(*x, **y | outer))

  def clip(params):
    return {"w": np.maximum(params["w"], 0)}

  def train_step(params, _):
    seen.append(params["w"].min())
    w = params["w"] + rng.normal(0, 0.1, (16, 16)).astype("f4")
    return clip({"w": w}), 1.0 if len(seen) < 9 else np.nan

  names = {"ddiloco": ddiloco, "place": tmp_path, "learner": 0, "clip": clip}
  names |= {"params": {"w": np.zeros((16, 16), "f4")}, "train_step": train_step}
  names = run_example("clip(", 40, data=itertools.repeat([0]), **names)
  assert min(seen) == names["params"]["w"].min() == 0
  assert caplog.text.count(f"{WARNING} 'w' at 0, ") == 1
  assert caplog.text.count("loss is not finite at round") == 1
  warnings = json.loads((tmp_path / "summary.json").read_text())["warnings"]
  assert any("learner 0's loss was not finite in" in x for x in warnings)
  losses = ddiloco.load_tables(tmp_path).updates["loss"]
  assert set(losses[~np.isnan(losses)]) == {1, np.inf}
  assert done("status", f"--workdir={tmp_path}").out.count("not finite") >= 2
