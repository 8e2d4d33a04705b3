"""A rehearsal keeps a plan's proportions, and its arithmetic is right."""

import dataclasses
import json
from unittest import mock

import pytest

from ddiloco.checks import s3_server
from ddiloco.checks.rehearsal import report, role, scale
from ddiloco.checks.rehearsal.program import Step
from ddiloco.config import ConfigError
from ddiloco.planning import chips, plan
from ddiloco.planning.assumptions import Assumptions
from ddiloco.protocol import keys
from experiments.flagship import config as flagship
from tests.configs import override_sgd
from tests.launch.commands import assert_user_error, launch

MODEL_BYTES, STEP_BYTES = 47.06e9, 3.31e9


def make_config(**groups):
  return override_sgd(flagship.get_config().to_dict(), groups)


@pytest.fixture(scope="module", name="setting")
def setting_fixture():
  config, slices = make_config(), chips.parse_islands("2*v5p:4x4x4,2*v6e:8x8")
  assumed = Assumptions(wan_gbps=2.0)
  return plan.balance(config, slices, plan.model_of(config), assumed, {})


@pytest.fixture(scope="module", name="scaled")
def scaled_fixture(setting):
  return scale.make_scale(setting, 15)


def on_links(setting, gbps):
  return dataclasses.replace(setting, assumed=Assumptions(wan_gbps=gbps))


def test_a_copy_takes_as_many_steps_as_planned(scaled):
  config, link = scaled.config("folder"), scaled.island_link()
  weigh, step_s = scale.Weigher(scaled), min(config.options["step_s"])
  sizes = enumerate(scaled.sizes.params)
  charged = sum(weigh(keys.params(0, p, 1), size) for p, size in sizes)
  assert charged == pytest.approx(MODEL_BYTES, rel=1e-3)
  assert charged / link.rate / step_s == pytest.approx(188.2 / 0.809, rel=2e-3)
  assert link.latency_s / step_s == pytest.approx(0.05 / 0.809, rel=2e-3)
  assert scaled.sizes.model < 30e6 and scaled.planned_s < 15 * 60


def test_the_exchange_is_the_planned_one(scaled):
  config, true = scaled.config("folder"), scaled.setting.config
  for name in ("num_fragments", "interval_steps", "overlap_steps"):
    assert getattr(config.sync, name) == getattr(true.sync, name)
  steady = true.with_keys("codec", warmup_merges=0)
  assert (config.codec, config.outer) == (steady.codec, true.outer)
  assert config.syncer.large == "on" and config.live.checkpoints == ""
  assert config.learners.processes == (2, 1, 1, 1)
  assert config.options["tokens"] == [x * 2048 for x in (64, 64, 128, 128)]
  assert config.live.large_lease_s * scaled.speed == pytest.approx(15)
  assert scaled.part_bytes * scaled.bytes_factor == pytest.approx(8 << 20, 1e-3)


def test_merging_and_compiling_take_their_planned_times(scaled, setting):
  merge_s = scaled.merge_s * scaled.speed
  assert merge_s == pytest.approx(setting.exchange.merge_s, rel=0.02)
  serial_s = setting.assumed.syncer_serial_share * setting.merging_core_s / 96
  assert merge_s > serial_s + setting.merging_core_s / 96 / 128
  compile_s = scaled.config("folder").options["compile_s"] * scaled.speed
  assert compile_s == pytest.approx(setting.assumed.compile_s)


def test_records_are_not_magnified(scaled):
  weigh, link_bytes = scale.Weigher(scaled), 1500
  assert weigh(keys.commit(7), 20_000) == 20_000
  assert weigh(keys.params(0, 0, 1), 40) == 40  # a manifest
  part = scaled.part_bytes
  for key, payload in (
    (keys.step(3, 3, 1), scaled.sizes.step[3]),
    (keys.answer_header(3, 0, 1, 1), scaled.sizes.answer[3]),
  ):
    whole = weigh(key, payload + link_bytes)
    assert whole == pytest.approx(payload * scaled.bytes_factor + link_bytes)
    assert whole == pytest.approx(STEP_BYTES / 96, rel=0.01)
    starts = enumerate(range(0, payload + link_bytes, part))
    in_parts = sum(
      weigh(f"~parts/{key}~0a.{i}", min(part, payload + link_bytes - start))
      for i, start in starts
    )
    assert in_parts == pytest.approx(whole)


def test_the_stand_in_is_grouped_only_if_the_plan_is(scaled, setting):
  assert not scaled.is_grouped
  settings = role.Settings("", 0, 0.0, groups=scaled.is_grouped)
  assert not role._TimedArrays(mock.Mock(), settings).merges_groups
  config = make_config(model={"preset": "dense_2b"})
  far = Assumptions(wan_gbps=20.0, syncer_latency_s=0.02)
  slices = [x.slice for x in setting.islands]
  small = plan.balance(config, slices, plan.model_of(config), far, {})
  grouped = scale.make_scale(small, 60)
  assert grouped.is_grouped and "groups" in " ".join(grouped.notes())
  payload, header = sum(grouped.sizes.answer[3:5]), 500
  charged = scale.Weigher(grouped)(
    keys.answer_header(4, 0, 1, 1), payload + header
  )
  assert charged == pytest.approx(payload * grouped.bytes_factor + header)


def test_the_stand_in_has_no_warm_up(scaled, setting):
  config = setting.config.with_keys("sync", warmup_steps=480)
  warmed = dataclasses.replace(setting, config=config)
  stand_in = dataclasses.replace(scaled, setting=warmed).config("folder")
  assert stand_in.sync.warmup_steps == 0


def test_fragments_keep_their_proportions():
  rows = scale._stand_in_rows([4e9, 1e9, 1.01e9, 0.99e9])
  assert rows[1] == rows[2] == rows[3]
  assert rows[0] / rows[1] == pytest.approx(4, rel=0.01)


def test_a_run_that_cannot_work_is_refused(setting):
  assumed = Assumptions(wan_gbps=2.0, syncer_memory_gb=1)
  with pytest.raises(ConfigError, match=r"cannot work.*of memory"):
    scale.make_scale(dataclasses.replace(setting, assumed=assumed), 15)


def test_a_slow_link_is_rehearsed_with_the_configured_interval(setting):
  slow = scale.make_scale(on_links(setting, 0.2), 15)
  assert slow.forecast.real_interval_steps > STEP_BYTES / 25e6 / 0.809 > 96
  assert slow.config("folder").sync.interval_steps == 96


def test_too_little_time_is_refused_with_enough_time(setting):
  with pytest.raises(ConfigError, match=r"--minutes=(\d+)") as refusal:
    scale.make_scale(setting, 4)
  minutes = int(str(refusal.value).partition("--minutes=")[2].split(",")[0])
  hurried = scale.make_scale(setting, minutes)
  assert hurried.planned_s < 60 * minutes and hurried.part_factor > 1
  assert "Parts are" in report.introduction(hurried)


def test_more_time_slows_the_clock(setting):
  # Without compiling, the rehearsal has time to spare.
  assumed = Assumptions(wan_gbps=2.0, compile_s=0.0, syncer_serial_share=0.0)
  setting = dataclasses.replace(setting, assumed=assumed)
  scaled = scale.make_scale(setting, 15)
  assert scale.make_scale(setting, 30).speed == pytest.approx(scaled.speed / 2)


def test_steps_are_counted_in_part_and_pauses_are_found():
  steps = [Step(float(s), 1) for s in (1, 2, 3, 4, 7.5, 8.5, 9.5)]
  assert report.steps_between(steps, 1.5, 3.25) == 1.75
  assert report.steps_lost(steps, 0.5, 4.5) == 0
  assert report.steps_lost(steps, 0.5, 10) == 2
  assert report.steps_lost(steps, 8, 13) == 2  # It has stopped for good.


def test_overlapping_compilations_count_once():
  spans = [(4, 6), (0, 2), (4.5, 5), (5, 7), (9, 12)]
  assert report.covered_s(spans, 1, 10) == 1 + 3 + 1


def test_listings_of_history_are_counted():
  def listing(prefix, after=""):
    return s3_server.Request(0.0, "syncer", s3_server.LIST, prefix, after, 0)

  pages = [listing("commit/"), listing("commit/", "commit/9"), listing("")]
  polls = [listing("answer/0")] * 5
  assert report.history_pages(pages + polls) == 3
  assert report.distinct_requests(pages + polls) == 4


@pytest.mark.slow
def test_the_command_may_replace_its_earlier_results(scaled, tmp_path):
  measured, output, text = report.Measures(), tmp_path / "a", tmp_path / "b"
  output.write_text(json.dumps(report.to_json(scaled, measured, 1.0), indent=2))
  text.write_text(report.text(scaled, measured))
  result = launch("rehearse", f"--output={output}", f"--report={text}")
  assert_user_error(result, "--islands is missing")  # It is checked later.


def test_the_report_shows_misses_and_failures(scaled):
  measured = report.Measures(
    steady=report.Steady(0.5, 0.97, 1.0, 200.0),
    cpu_busy={"steady": 0.99},
    failure="island 2 ended",
  )
  result, text = (
    report.to_json(scaled, measured, 1.0),
    report.text(scaled, measured),
  )
  assert (result["rounds_per_step"], result["rejoin_copies"]) == (0.5, None)
  assert result["predicted"]["rounds_per_step"] == 1
  assert result["real_interval_steps"] == 192 and "192.00" in text
  assert result["predicted"]["real_interval_steps"] == 96
  differs, busy = result["warnings"]
  assert "rounds_per_step differs" in differs and "steady" in busy
  assert "-50%" in text and "not reached" in text
  assert text.endswith("FAILED  island 2 ended")
