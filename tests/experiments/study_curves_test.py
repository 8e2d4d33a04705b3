"""What a study keeps of a run's evaluations and joins."""

import json

import pytest

from ddiloco.config import Config
from ddiloco.sim.clock import EPOCH_NS
from experiments import study
from experiments._runner import inputs, outcomes


@pytest.mark.parametrize("rejoin_s, lost", [(20.0, 0), (60.0, 6), (None, None)])
def test_only_the_steps_beyond_an_interval_are_lost(tmp_path, rejoin_s, lost):
  config = Config().with_keys("sim", step_s=2.0)
  assert outcomes.read_joining(tmp_path, config) == {}
  links = {"copy_s": 3.0, "rejoin_s": rejoin_s}
  (tmp_path / "links.json").write_text(json.dumps(links))
  assert outcomes.read_joining(tmp_path, config).get("lost_steps") == lost


def test_a_curve_needs_an_evaluation_between_the_start_and_the_end(tmp_path):
  found = []
  for seconds, loss in (1, 5.5), (10, 3.0), (20, 2.0):
    line = {"unix_ns": EPOCH_NS + seconds * 10**9, "loss": loss}
    line["tokens"] = 8 * seconds
    with (tmp_path / "eval.jsonl").open("a") as file:
      print(json.dumps(line), file=file)
    found.append(outcomes.read_curve(tmp_path))
  assert found == [{}, {}, {"curve": [[10, 3.0, 80], [20, 2.0, 160]]}]


@pytest.mark.soak
def test_a_second_stage_starts_from_a_run_that_the_folder_has(tmp_path):
  flags = "--config=quickstart:data_parallel", "--config.stop.rounds=3"
  flags += "--config.model.preset=dense_tiny", "--config.eval.sequences=8"
  first = study.Run({"a": "first"}, 1, flags)
  both = study.Run({"a": "both"}, 1, flags, flags)
  before, reused = study.execute(tmp_path / "a", [first, both], jobs=1)
  (whole,) = study.execute(tmp_path / "b", [both], jobs=1)
  assert reused["loss"] == whole["loss"] < before["loss"]
  assert [x.parts[-4] for x in tmp_path.glob("*/runs/*/before")] == ["b"]


@pytest.mark.soak
def test_only_drawn_faults_may_be_due_after_the_end(tmp_path):
  def execute(script):
    keys = {"--compute": "none", "faults": script}
    of = study.Study("", {"a": {"late": keys}}, [], config="quickstart")
    return list(study.execute(tmp_path, study.runs(of, [60_000], 1), jobs=1))

  script = "at 9000s kill learner 1"
  with pytest.raises(RuntimeError, match="ended before it was due"):
    execute(script)
  (kept,) = execute(inputs.DrawnFaults(script))
  assert kept["tokens"] >= 60_000
