"""Each of the swarm's features is drawn, and takes effect."""

import pytest

from ddiloco.checks.swarm import features, running
from ddiloco.checks.swarm.draws import draw
from ddiloco.checks.swarm.steering import KINDS
from ddiloco.engine.model_size import is_large
from ddiloco.protocol import close_rule
from tests.checks.swarm.plans import draw_only

SEEDS = 60
# The features that a seed needs for these effects.
EFFECTS = {
  (): {"large", "hang"},
  ("deferred",): {"deferred"},
  ("standbys",): {"standby"},
  ("full_link",): {"full_link"},
  ("slow_store",): {"throttle", "least_share"},
  ("long_outage",): {"long_outage"},
  ("wrong_numbers",): {"wrong_numbers", "exclusion", "readmit"},
  ("steering", "data_order"): {*KINDS, "data_order"},
  ("new_interval",): {"new_interval"},
  ("close_rule",): {"close_rule"},
  ("calm_raise",): {"raise_rate"},
  ("lost_object",): {"lost_object"},
  ("one_fragment",): {"one_fragment"},
  ("stuck",): {"stuck_syncer", "stuck_process"},
  ("leaving",): {"leaving", "final_mean", "final_commit"},
  ("restore",): {"restore"},
  ("warmup",): {"warmup"},
}


@pytest.mark.slow
@pytest.mark.parametrize("wanted", EFFECTS, ids="+".join)
def test_a_feature_takes_effect(wanted, monkeypatch):
  draw_only(monkeypatch, *wanted)
  missing = EFFECTS[wanted]
  for seed in range(SEEDS):
    result = running.run_seed(seed)
    assert result.violation is None, running.describe(result)
    if not (missing := missing - result.faults.keys()):
      return
  pytest.fail(f"no effect in {SEEDS} seeds: {missing}")


@pytest.mark.parametrize("feature", features.SHARES)
def test_a_feature_is_drawn_in_a_share_of_the_seeds(feature):
  drawn = [seed for seed in range(300) if features.choose(seed, feature)]
  assert 5 <= len(drawn) <= 100
  assert {seed % 2 for seed in drawn} == {0, 1}  # in large mode too


def test_some_rounds_wait_for_everybody(monkeypatch):
  draw_only(monkeypatch, "everybody")
  assert any(draw(seed).config.sync.quorum_min == -1 for seed in range(5))


def test_half_of_the_seeds_are_in_large_mode():
  large = [is_large(draw(seed).config, 0) for seed in range(40)]
  assert 20 <= sum(large) <= 24


def test_a_long_outage_lasts_many_intervals_and_is_not_cut_short(monkeypatch):
  draw_only(monkeypatch, "long_outage")
  plan = draw(0)
  outage, config = plan.features.long_outage, plan.config
  assert any(fault is outage for fault in plan.faults)
  interval_s = config.sync.interval_steps * config.sim.step_s
  assert outage.for_ns / 1e9 >= 7.99 * interval_s
  assert outage.at_ns + outage.for_ns <= plan.horizon_ns


def test_a_syncer_that_forgets_the_close_rules_state_is_found(monkeypatch):
  draw_only(monkeypatch, "close_rule", "standbys")
  monkeypatch.setattr(close_rule, "get_own_state", lambda *_: "")
  violations = (running.run_seed(seed).violation for seed in range(SEEDS))
  assert "the close rule's state in commit" in next(filter(None, violations))
