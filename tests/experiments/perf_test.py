"""Benchmarks: their page, and what they time. Nothing is timed here."""

import json
import subprocess
import sys

import pytest

from experiments.perf._meter import Finished, Job, Meter, Shape
from tests.live.processes import ROOT

# Their flags have the names of other commands'.
PROGRAM = """
from experiments.perf import large_host, peer_hosts, peers, targets
assert targets.page() == (targets.HERE / "README.md").read_text("utf-8")
assert "| speed relative to transformers | " in targets.page()
assert "release 0." not in targets.page()
assert "\\n| SmolLM2-135M | dd" in targets.page()
results = targets._collect([
  targets.TitledTarget("a", 1, title="first"),
  [[targets.Label("b", "second")], [2]],
])
assert results["targets"][0]["name"] == "a"
assert results["tables"] == [[["b"], [2]]]
assert all(f"| {x} |" in targets.text(results) for x in ("first", "second"))
assert "missed" in targets.Target("", 2, at_most=1).row()[-1]
whole, adapters = (case.model for case in peer_hosts._CASES)
assert whole.count_params() == 134_515_008
assert len(adapters.list_shapes()) == 420
assert round(large_host._MODEL.count_params() / 1e9, 1) == 0.7
"""


@pytest.mark.slow
def test_the_page_shows_the_published_results():
  subprocess.run([sys.executable, "-c", PROGRAM], cwd=ROOT, check=True)


CUT = """
import os
from experiments.perf import targets

def measure(folder):
  yield [["head"], [1]]
  yield [["head"], [2]]
  folder.rmdir()
  os._exit(9)

targets.command("cut", measure)
"""


@pytest.mark.slow
def test_the_output_keeps_a_cut_run_and_replaces_no_foreign_file(tmp_path):
  output = tmp_path / "results.json"
  line = [sys.executable, "-c", CUT, f"--output={output}"]
  for _ in range(2):  # Earlier results may be replaced.
    assert subprocess.run(line, cwd=ROOT).returncode == 9
    assert json.loads(output.read_text())["tables"] == [[["head"], [1], [2]]]
  output.write_text('{"mine": 1}')
  done = subprocess.run(line, cwd=ROOT, capture_output=True, text=True)
  assert done.returncode == 1 and "holds no results" in done.stderr
  assert output.read_text() == '{"mine": 1}'


def test_a_meter_counts_from_the_first_merge_and_waits_only_at_marks(tmp_path):
  job = Job("jax", Shape(1, 1, 1, 1, 1), 0.0, (2, 6), 1, folder=str(tmp_path))
  meter, waits = Meter(job), []
  with pytest.raises(Finished):
    for step, t in enumerate([0, 0, *range(1, 9)]):
      meter.count_step(lambda step=step: waits.append(step), 4, t)
  assert waits == [3, 7]
  marks = [(x.steps, x.syncs, x.round) for x in meter.marks]
  assert marks == [(2, 0.5, 2), (6, 1.5, 6)]


def run_accelerator(tmp_path, *flags):
  output = tmp_path / "results.json"
  line = [sys.executable, "-m", "experiments.perf.accelerator", *flags]
  line += ["--models=tiny", f"--output={output}"]
  subprocess.run(line, cwd=ROOT, check=True)
  assert "failed" not in output.read_text()
  return [rows for _, *rows in json.loads(output.read_text())["tables"]]


@pytest.mark.soak
@pytest.mark.parametrize(
  "kinds",
  [
    "built-in,jax",
    pytest.param("torch,transformers,keras", marks=pytest.mark.torch),
  ],
)
def test_accelerator_runs_its_branch_for_gpus_on_a_cpu(tmp_path, kinds):
  speeds, cells, _ = run_accelerator(tmp_path, "--nosleep", f"--kinds={kinds}")
  assert len(speeds) == 1 and len(cells) == len(kinds.split(","))


@pytest.mark.soak
def test_accelerator_times_sleeping_steps_beside_peers(tmp_path):
  flags = "--kinds=built-in,jax", "--learners=2", "--pauses=jax"
  pauses, cells, _ = run_accelerator(tmp_path, *flags)
  assert len(pauses) == 1 and [row[2] for row in cells] == [2, 2]
  assert all(row[3] > 39 for row in cells)
