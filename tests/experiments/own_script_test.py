"""The study of what a user's own script gains from joining."""

import pytest

from experiments._runner import verdicts
from experiments._runner.claims import MedianGainClaim
from experiments.studies._own_script import arms, drawn, scripts


def test_the_published_seeds_cover_the_cases():
  every = list(map(scripts.draw, arms.FIRST_SEEDS))
  assert {len(x.slowdowns) for x in every} == {1, 2, 3, 4, 8}
  assert {x.rounds // 24 for x in every} >= {3, 500}
  assert {x.model for x in every} >= {"tuning", "lora"}
  assert {x.event for x in every} >= {"restarts", "leaves", "syncer away"}
  assert any(x.schedule == "constant" and x.request_s > 0.1 for x in every)


def test_unlike_data_is_reported_on_other_seeds_than_it_was_tuned_on():
  groups = {seed: arms.choose_group(seed) for seed in arms.SEEDS}
  fresh = {seed for seed, group in groups.items() if group == arms.UNLIKE}
  assert len(fresh) >= 30 and fresh.isdisjoint(arms.FIRST_SEEDS)
  for seed, group in groups.items():
    is_unlike = group in (arms.UNLIKE, arms.HARD)
    assert not group or scripts.draw(seed).has_unlike_data == is_unlike
  assert set(groups.values()) == {"", *arms.GROUPS} - {arms.LORA}


def test_the_median_gain_leaves_out_seeds_without_a_gain():
  losses = {"alone": [4, 4, 4, 4], "all": [2, 2, 2, 5], "ours": [4, 3, 0, 9]}
  runs = [
    {"labels": {"x": arm}, "seed": seed, "loss": loss + 1.0}
    for arm, values in losses.items()
    for seed, loss in enumerate(values)
  ]
  claim = MedianGainClaim(
    "", {"x": "ours"}, {"x": "all"}, gap_to={"x": "alone"}, above=75
  )
  verdict = verdicts.judge({"runs": runs}, claim)
  assert verdict == ("50% (median of 3 seeds)", verdicts.FAILS)


@pytest.mark.slow
def test_one_learner_ends_where_its_script_does():
  script = scripts.Script(
    model="policy", slowdowns=(1.0,), rounds=96, fragments=4, as_loop=True
  )
  joined, steps = drawn.join(script, 0, {})
  alone = drawn.train(script, 0, steps)
  assert joined == pytest.approx(alone, rel=0.003)
  damped = {"outer": {"name": "sgd", "learning_rate": 0.7}}
  assert drawn.join(script, 0, damped)[0] > 1.01 * alone
