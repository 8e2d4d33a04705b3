"""H warms up as far as the run can afford, and rounds keep their meaning."""

import dataclasses
import itertools

import pytest
from msgspec.structs import replace

from ddiloco.checks.replay import history
from ddiloco.config import from_dict
from ddiloco.engine import snapshots
from ddiloco.protocol import course, numbering, timing
from ddiloco.protocol.guard import conduct, limits
from ddiloco.protocol.learner_types import ApplyFragments, Step
from ddiloco.protocol.rules import make_rules
from ddiloco.protocol.verdict import Verdict
from tests.configs import STRICT_GUARD
from tests.sim import runs

H, STEP_S = 24, 0.5
DEFAULT = 560
SHORT = 120  # a warm-up that is quick to simulate


def make_config(steps=SHORT, request_steps=0.02, **groups):
  values = {
    "learners": {"count": 2},
    "sync": {"warmup_steps": steps},
    "sim": {"step_s": STEP_S, "delay_s": request_steps * STEP_S / 2},
    "live": {"checkpoint_every_steps": 0},
    "stop": {"rounds": 200},
  }
  for group, changes in groups.items():
    values[group] = values.get(group, {}) | changes
  return from_dict(values)


@dataclasses.dataclass
class Run:
  store: object
  summary: dict

  @property
  def newest(self):
    commits = runs.commits(self.store)
    return commits[max(commits)]

  @property
  def stages(self):
    """The round after which each H holds."""
    stages = numbering.get_warmup(self.newest)
    return [(numbering.count_rounds(stages, t), h) for t, h in stages[1:]]

  @property
  def further_merges(self):
    return (self.newest.round - numbering.get_round(self.newest)) / H

  @property
  def steps(self):
    return max(x.steps for x in self.newest.progress)

  def list_commands(self, kind, learner=0):
    lives = (x for x in history.load(self.store).lives if x.learner == learner)
    return [x for life in lives for x in runs.commands_of(life, kind)]


@pytest.fixture
def simulate(tmp_path):
  folders = (tmp_path / str(number) for number in itertools.count())

  def run(config, faults=""):
    folder = next(folders)
    store = runs.train(folder, config, faults=faults, seed=0, arrays=False)
    return Run(store, runs.summary(folder))

  return run


def find_lowest(run):
  return min((h for _, h in run.stages), default=H)


@pytest.mark.slow
def test_the_default_rises_from_4_and_costs_at_most_45_merges(simulate):
  run = simulate(make_config(DEFAULT, stop={"rounds": 700}))
  rising = run.stages[-21:]
  assert [h for _, h in rising] == list(range(4, H + 1))
  assert rising[0][0] < H and 540 < rising[-1][0] < 600
  assert 42 <= run.further_merges <= 45
  assert not run.summary["warnings"]


@pytest.mark.parametrize(
  "request_steps",
  [0.02, 1, pytest.param(3, marks=pytest.mark.slow)],
)
def test_a_limit_of_rounds_gives_the_same_training(simulate, request_steps):
  warm = simulate(make_config(SHORT, request_steps))
  constant = simulate(make_config(0, request_steps))
  assert (warm.further_merges > 0) == (request_steps < 3)
  assert warm.summary["rounds"] == constant.summary["rounds"] == 200
  assert warm.steps == pytest.approx(constant.steps, rel=0.03)
  assert warm.summary["warnings"] == constant.summary["warnings"]
  assert not warm.summary["tokens_lost"]


def test_the_round_clock_follows_the_steps(simulate):
  run = simulate(make_config(stop={"rounds": 120}))
  steps = run.list_commands(Step)
  assert steps[-1].lead > 5 * H
  assert all(abs(x.seen - x.lead - x.step) <= 6 for x in steps[:-H])


def test_faults_and_snapshots_come_at_their_rounds(simulate):
  snapshot = {"every_rounds": 20, "keep": 10}
  config = make_config(
    snapshot=snapshot, stop={"rounds": 199, "merge_all": False}
  )
  run = simulate(config, "at round 50 stop learner 1")
  assert 46 <= len(run.list_commands(Step, learner=1)) <= 52
  stages = numbering.get_warmup(run.newest)
  steps = snapshots.complete_rounds(run.store.list("snapshot/"))
  rounds = [numbering.count_rounds(stages, t) for t in steps]
  assert rounds == list(range(20, 200, 20)) and steps[1] > rounds[1] + H


@pytest.mark.parametrize(
  "steps, request_steps, every, rounds_max",
  [(DEFAULT, 0.05, 13, 90), (SHORT, 0.1, 17, 100)],
)
def test_announced_groups_do_not_move_a_snapshot(
  simulate, steps, request_steps, every, rounds_max
):
  snapshot = {"every_rounds": every, "keep": 10}
  groups = {"snapshot": snapshot, "stop": {"rounds": rounds_max}}
  run = simulate(make_config(steps, request_steps, **groups))
  stages = numbering.get_warmup(run.newest)
  taken = snapshots.complete_rounds(run.store.list("snapshot/"))
  rounds = [numbering.count_rounds(stages, t) for t in taken]
  assert rounds[:4] == [every, 2 * every, 3 * every, 4 * every]
  assert find_lowest(run) == 4


def test_a_lone_learner_keeps_the_configured_h(simulate):
  run = simulate(make_config(learners={"count": 1}, stop={"rounds": 100}))
  assert (run.stages, run.newest.round) == ([], 100)


def test_an_early_learner_does_not_use_up_the_most_frequent_merges(simulate):
  config = make_config(DEFAULT, learners={"count": 4}, stop={"rounds": 260})
  late = "; ".join(f"at round 100 start learner {m}" for m in (1, 2, 3))
  stages = simulate(config, late).stages
  assert stages[0][0] > 100
  (index,) = [i for i, (_, h) in enumerate(stages) if h == 4]
  assert stages[index + 1][0] - stages[index][0] > 60


@pytest.mark.slow
def test_learners_that_keep_arriving_do_not_raise_the_cost(simulate):
  config = make_config(learners={"count": 8}, stop={"rounds": 400})
  late = "; ".join(f"at round 110 start learner {m}" for m in range(2, 8))
  run = simulate(config, late)
  assert any(t > 110 and h < 12 for t, h in run.stages)
  assert run.further_merges <= 1.9 * SHORT / H + 1


def test_h_leaves_a_slow_learner_two_steps(simulate):
  run = simulate(make_config(learners={"slowdown": (1.0, 4.0)}))
  assert 8 <= find_lowest(run) <= 10 and not run.summary["tokens_lost"]


def test_a_distant_store_raises_the_first_h_without_a_throttle(simulate):
  run = simulate(make_config(DEFAULT, request_steps=1))
  assert 6 <= find_lowest(run) <= 12
  assert run.summary["throttled_because"] is None


def test_a_learner_that_stalls_loses_no_more_than_with_a_constant_h(simulate):
  stalls = "; ".join(f"at {s}s pause learner 1 for 8s" for s in (20, 40, 60))
  groups = {"sim": {"jitter": 0.3}, "learners": {"count": 3}}
  run = simulate(make_config(DEFAULT, **groups), stalls)
  assert find_lowest(run) == 4
  assert len(run.list_commands(Step, learner=1)) < run.steps - 40
  assert all(x.keeps for x in run.list_commands(ApplyFragments, learner=1))
  assert not run.summary["tokens_lost"]


def test_one_limited_update_only_pauses_the_warmup(simulate, monkeypatch):
  def limit_once(update, *args):
    update = judge_size(update, *args)
    is_limited = update.id.learner == 1 and 60 < update.id.round <= 66
    return replace(update, verdict=Verdict(0.9, 0.9)) if is_limited else update

  judge_size = limits.judge_size
  monkeypatch.setattr(limits, "judge_size", limit_once)
  run = simulate(make_config(DEFAULT))
  assert [x.limited for x in run.newest.health.learners] == [0, 1]
  (paused, *_), later = ([t for t, h in run.stages if h == x] for x in (H, 4))
  assert H < later[-1] - paused < 3 * H


@pytest.mark.parametrize("sync", [{}, STRICT_GUARD], ids=["default", "strict"])
def test_rising_losses_pause_it_only_for_a_strict_guard(
  simulate, monkeypatch, sync
):
  monkeypatch.setattr(conduct, "has_relapsed", lambda x, _: x.round > 60)
  config = make_config(DEFAULT, stop={"rounds": 120})
  run = simulate(config.with_keys("sync", **sync))
  assert find_lowest(run) == 4
  assert any(t < 40 and h == H for t, h in run.stages) == bool(sync)


def test_steering_h_ends_the_warmup(simulate):
  script = "at round 30 steer syncer to interval_steps=12"
  run = simulate(make_config(DEFAULT, stop={"rounds": 120}), script)
  assert run.stages[-1][1] == H and 30 <= run.stages[-1][0] <= 34
  assert run.steps == pytest.approx(32 + (120 - 32) / 2, abs=5)


def test_a_new_syncer_continues_the_warmup(simulate):
  run = simulate(make_config(DEFAULT), "at round 40 kill syncer for 1s")
  assert run.newest.epoch == 2
  assert any(t > 60 and h <= 6 for t, h in run.stages)
  assert runs.replay(run.store, decisions_only=True)["first_mismatch"] is None


def test_learners_that_wait_for_commits_can_ask_for_it(simulate):
  sync = {"wait": "exact", "quorum_min": 0, "grace": False}
  run = simulate(make_config(sync=sync))
  assert find_lowest(run) == 4 and run.steps == 200


@pytest.mark.parametrize(
  "megabytes, interval", [(72, 4), (320, 10), (6_400, 24)]
)
def test_a_large_model_moves_no_more_in_a_step_than_a_round_may(
  megabytes, interval
):
  sizes = (megabytes * 10**6 // H,) * H  # 6,400 MB are 12 B parameters in int4.
  rules = make_rules(make_config(), run_id="", layout="", answer_bytes=sizes)
  assert course.compute_interval(0, rules) == interval


def test_h_rises_for_a_host_that_pauses_long(simulate, monkeypatch):
  def pause_for_a_twelfth(state, paused_ns, step_ns, rules):
    interval = state.pace.find_warmup_interval(state.seen) or H
    return note_pause(state, step_ns * 2 // interval, step_ns, rules)

  note_pause = timing.note_pause
  monkeypatch.setattr(timing, "note_pause", pause_for_a_twelfth)
  run = simulate(make_config(DEFAULT))
  assert {h for t, h in run.stages if t < 140} & {8, 9}
  assert [h for t, h in run.stages if t <= 100][-1] in (8, 9)
