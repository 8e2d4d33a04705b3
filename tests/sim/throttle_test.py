"""The defaults keep the learners' work on ordinary networks, and say how."""

import dataclasses
import logging
import statistics

import pytest

from ddiloco.config.types import SECOND_NS
from ddiloco.loop.observers import LoopStep, Progress
from ddiloco.loop.timing import ShareLog
from ddiloco.protocol import keys, messages, status, throttle, timing
from ddiloco.report import summary as summary_lib
from ddiloco.sim.exchange import Link
from experiments import study
from experiments._networks import cells
from experiments._networks.cells import Cell
from experiments._runner import tables
from tests.sim import runs
from tests.sim.small import make_config

BUCKET = Cell(step_s=0.1, request_s=0.1, learners=2)


def measure(world, cell, first, last):
  cells.run_to(world, last)
  commits = [x for t, x in world.commits.items() if first <= t <= last]
  return cells.measure(commits, cell)


def in_long_suite(*values):
  return pytest.param(*values, marks=pytest.mark.soak)


@pytest.mark.slow
@pytest.mark.parametrize(
  "changes, interval_max",
  [
    ({}, 25),
    ({"step_s": 1, "request_s": 0.02, "load": 1.1, "slow_links": 1}, 36),
    ({"request_s": 0.02, "merge_s": 0.3}, 90),
    in_long_suite({"request_s": 0.3}, 36),
    ({"fragments": 1, "interval": 100}, 102),
    in_long_suite({"fragments": 4, "interval": 240, "request_s": 0.3}, 245),
    in_long_suite({"fragments": 96}, 25),
    in_long_suite({"learners": 16}, 25),
  ],
  ids=str,
)
@pytest.mark.ci_cases("{}-25")
def test_work_is_merged_and_h_stays_small(changes, interval_max):
  result = cells.simulate(dataclasses.replace(BUCKET, **changes))
  assert min(result.shares) >= 0.9 and result.interval <= interval_max


@pytest.mark.soak
def test_so_it_does_with_short_steps_whose_h_varies_by_seed():
  cell = dataclasses.replace(BUCKET, step_s=0.01, request_s=0.02)
  results = [cells.simulate(cell, seed) for seed in range(8)]
  assert min(min(x.shares) for x in results) >= 0.9
  assert statistics.fmean(x.interval for x in results) <= 46


def test_a_network_that_keeps_up_changes_nothing():
  world = cells.start(Cell(learners=2))
  cells.run_to(world, 60)
  assert not any(x.throttle for x in world.commits.values())


def test_one_slow_upload_at_the_start_is_no_full_link():
  world = cells.start(Cell(learners=2), "at round 3 clog learner 1 for 1s")
  cells.run_to(world, 60)
  state = world.processes["learner-1"].actor.state
  assert state.crowded_ns and not state.timing.crowded


def test_one_bad_link_is_capped_and_named_and_h_returns(caplog):
  cell = Cell(learners=2, fragments=8, keeps_progress=False)
  world, log = cells.start(cell), ShareLog()
  cells.run_to(world, 24)
  actor = world.processes["learner-1"].actor
  log.after_step(LoopStep({}, progress=Progress(actor.state, actor.rules, "")))
  world.exchange.links["learner-1"] = Link(SECOND_NS * 4 // 10, 0)
  slow = measure(world, cell, 144, 240)
  assert slow.interval == pytest.approx(24 * throttle.MINORITY_MAX, rel=0.05)
  assert slow.shares[0] > 0.9 and 0.3 < slow.shares[1] < 0.8
  pace = "H = 72 (set to 24; the link of learner 1 is slow)"
  assert timing.describe_commit(world.commits[240], 24) == pace
  beat = world.exchange.peek(keys.member(1, 1))
  member = messages.decode(messages.Member, beat)
  assert timing.read_share(member) == pytest.approx(slow.shares[1], abs=0.1)
  assert "of its work merged: high latency" in timing.describe_waste(member)
  with caplog.at_level(logging.INFO, "ddiloco"):
    progress = Progress(actor.state, actor.rules, member.unheard)
    for _ in range(2):
      log.after_step(LoopStep({}, progress=progress))
  (line,) = caplog.records
  assert line.levelname == "WARNING" and f"{pace}: high latency" in line.message

  world.exchange.links["learner-1"] = Link(0, 0)
  healed = measure(world, cell, 312, 384)
  assert healed.interval < 25 and min(healed.shares) >= 0.85
  assert status.unheard(actor.state, actor.rules) == ""


def test_a_new_syncer_keeps_the_pace():
  far = dataclasses.replace(BUCKET, request_s=0.5)
  world = cells.start(far, "at round 48 kill syncer for 1s")
  cells.run_to(world, 96)
  paces = [world.commits[t].throttle.step_ns for t in range(36, 97, 6)]
  assert world.commits[96].epoch == 2 and max(paces) < 1.5 * min(paces)


def test_one_long_step_does_not_slow_later_rounds():
  cell = Cell(learners=2)
  script = "; ".join(f"at round 48 hang learner {m} for 60s" for m in (0, 1))
  world = cells.start(cell, script)
  result = measure(world, cell, 30, 102)
  assert world.heap.now_ns > 70 * SECOND_NS
  assert min(result.shares) >= 0.85 and result.interval < 26


def test_the_report_names_the_real_h_and_its_cause(tmp_path):
  config = make_config(
    sync={"interval_steps": 24},
    sim={"delay_s": 0.45},
    stop={"rounds": 144},
    live={"checkpoint_every_steps": 0},
  )
  runs.train(tmp_path, config, seed=0, arrays=False)
  summary = runs.summary(tmp_path)
  assert 50 < summary["interval_steps"] < 80
  stretched, few = summary["warnings"]
  assert "stop.rounds" in stretched and "only 6 merges" in few
  said = f"every {summary['interval_steps']} steps instead of every 24, because"
  assert f"{said} the store's requests are slow" in summary_lib.text(summary)
  assert "raise the loss" in summary_lib.text(summary)

  (tmp_path / "study.json").write_text('{"cpu_s": 1}')
  run = study.Run({"store": "slow"}, 0, ("--config=quickstart",))
  results = {"runs": [study.summarize(tmp_path, run)]}
  head, _, row = tables.numbers(
    study.Study("", {}, claims=[]), results
  ).splitlines()
  shown = dict(zip(head.split(" | "), row.split(" | "), strict=True))
  real = shown["real H, if the network raised it"]
  assert int(real) == summary["interval_steps"]


@pytest.mark.live
@pytest.mark.soak
@pytest.mark.long
def test_joined_loops_keep_their_work_on_a_delaying_s3_server(tmp_path):
  from experiments._networks import live

  result = live.measure(BUCKET, tmp_path)
  assert min(result.shares) >= 0.9 and result.interval < 30
  assert max(result.shares) <= 1
