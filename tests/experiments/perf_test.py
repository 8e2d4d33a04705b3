"""Benchmarks: their page, and what they time. Nothing is timed here."""

import subprocess
import sys

import pytest

from tests.live.processes import ROOT

# Their flags have the names of other commands'.
PROGRAM = """
from experiments.perf import live, loop, peers, scale, targets
from experiments.perf import large_host, peer_hosts
assert targets.page() == (targets.HERE / "README.md").read_text("utf-8")
assert "| checking updates, M values/s | " in targets.page()
assert targets.page().partition("\\n|")[2].startswith(" SmolLM2-135M | dd")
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
assert scale.round_s(1, 2) > 0
print(*(scale.rounds_a_step(1.5, 2, shards) for shards in (1, 2)))
"""


@pytest.mark.slow
def test_the_page_is_of_the_results_and_a_second_shard_keeps_up():
  said = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=ROOT)
  one, two = map(float, said.split())
  assert one < 0.8 and two > 0.9


@pytest.mark.soak
def test_the_model_size_is_known_after_its_first_versions_are_deleted(tmp_path):
  program = """
import pathlib, sys, jax, ddiloco
from experiments.perf import live
workdir = pathlib.Path(sys.argv[1])
live.run(workdir, 120, "learners.count=1", "codec.down=none")
assert not list(workdir.glob("exchange/state/000000000.*.params"))
size = sum(x.nbytes for x in jax.tree.leaves(ddiloco.load_params(workdir)))
assert live._read_model_bytes(workdir) == size
"""
  command = [sys.executable, "-c", program, tmp_path / "run"]
  subprocess.run(command, cwd=ROOT, check=True)
