"""The warm-up, stable, decay schedule, and steering the built-in model."""

import jax.numpy as jnp
import pytest

from ddiloco.config import ConfigError
from ddiloco.live.run import restore
from ddiloco.lm import optimizer
from ddiloco.lm.program import LanguageModel, build
from tests.configs import CONSTANT_H, override
from tests.engine.steering import worlds
from tests.lm.tiny import count_compilations, tiny_config, write_text
from tests.sim import runs
from tests.sim.small import MemoryStore

WSD = {"schedule": "wsd", "learning_rate": 0.01, "warmup": 10, "decay": 110}


@pytest.mark.parametrize(
  "options, clock, share",
  [
    ({}, 0, 0.1),
    ({}, 5, 0.55),
    ({}, 10, 1.0),
    ({}, 90, 1.0),
    ({}, 100, 0.55),
    ({}, 110, 0.1),
    ({}, 10**12, 0.1),
    ({"cooldown": 100, "final_fraction": 0.0}, 35, 0.75),
    ({"schedule": "cosine"}, 60, 0.55),
    ({"schedule": "constant"}, 500, 1.0),
  ],
)
def test_the_compiled_and_the_steered_rate(options, clock, share):
  inner = tiny_config("x", inner=WSD | options).inner
  compiled = float(optimizer.learning_rate(inner, jnp.float32(clock)))
  assert compiled == pytest.approx(0.01 * share, rel=1e-5)
  assert optimizer._host_learning_rate(inner, clock) == pytest.approx(
    0.01 * share
  )


def test_a_cooldown_must_fit_after_the_warm_up():
  with pytest.raises(ConfigError, match="must begin after the warm-up"):
    tiny_config("x", inner=WSD | {"cooldown": 101})


def test_a_new_rate_compiles_nothing(tmp_path):
  config = tiny_config(write_text(tmp_path))
  program = build(config, 0)
  batch = program.batch(0, 8)
  state, before = program.step(program.init(), batch, 100)
  with count_compilations() as compiled:
    program.steer(override(config.to_dict(), {"inner": WSD}))
    state, steered = program.step(state, batch, 100)
    program.steer(config)
    _, after = program.step(state, batch, 100)
  assert not compiled
  assert float(steered["learning_rate"]) == pytest.approx(0.0055)
  assert float(after["learning_rate"]) == float(before["learning_rate"])


def test_runs_with_different_rates_share_their_step(tmp_path):
  config = tiny_config(write_text(tmp_path))

  def take_step(peak):
    program = build(config.with_keys("inner", learning_rate=peak), 0)
    _, metrics = program.step(program.init(), program.batch(0, 8), 100)
    return float(metrics["learning_rate"])

  first = take_step(0.0123)
  with count_compilations() as compiled:
    second = take_step(0.0246)
  assert not compiled
  assert second == 2 * first > 0


@pytest.fixture
def rates(monkeypatch):
  """The learning rate of each step that is taken, by its clock."""
  found, step = {}, LanguageModel.step

  def recorded(self, state, batch, clock):
    state, metrics = step(self, state, batch, clock)
    found.setdefault(clock, set()).add(float(metrics["learning_rate"]))
    return state, metrics

  monkeypatch.setattr(LanguageModel, "step", recorded)
  return found


def assert_cooldown(rates, first, start, end):
  assert min(rates) <= first and max(rates) > start + 2
  for t in (t for t in rates if t >= first):
    share = 1 - 0.9 * min(max(t - start, 0) / (end - start), 1)
    assert rates[t] and all(x == pytest.approx(0.01 * share) for x in rates[t])


@pytest.mark.soak
def test_a_run_is_extended_and_a_branch_is_cooled_down(tmp_path, rates):
  config = tiny_config(
    write_text(tmp_path / "text"),
    sync={"num_fragments": 2, "interval_steps": 4} | CONSTANT_H,
    inner=WSD | {"clock": "round", "warmup": 2, "decay": 40, "cooldown": 10},
    snapshot={"every_rounds": 30},
    stop={"rounds": 40},
  )
  world = worlds.begin(config, arrays=True, cache=str(tmp_path))
  worlds.steer(world, 8, "stop.rounds=56", "inner.decay=56")
  store = worlds.finish(world)
  assert world.committed == 56
  assert_cooldown(rates, 2, 46, 56)
  result = runs.replay(store)
  assert (result["matched"], result["first_mismatch"]) == (28, None)

  rates.clear()
  short = {"inner": {"decay": 44, "cooldown": 14}, "stop": {"rounds": 44}}
  branch, target = override(config.to_dict(), short), MemoryStore()
  restore.restore(store, restore.find(store, 30, branch), target, branch)
  world = worlds.begin(
    branch, arrays=True, restored=target, cache=str(tmp_path)
  )
  store = worlds.finish(world)
  assert world.committed == 44
  assert [x.source for x in worlds.changes(world)] == ["steer", "restore"]
  assert_cooldown(rates, 30, 30, 44)
  result = runs.replay(store)
  assert (result["matched"], result["first_mismatch"]) == (7, None)
