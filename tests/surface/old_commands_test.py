"""The `experiments` commands of release 0.1.0 work with their old flags."""

import json
import pathlib
import struct
import subprocess
import sys

import pytest

from tests.live import processes

OLD = pathlib.Path(__file__).with_name("release_0_1_0")
TARGET_KEYS = "name value low high n unit target met within_noise".split()

# The commands read config files below the current folder, if it has them.
SMALL = """
from ddiloco import configs

def get_config(*variant):
  config = configs.get(":".join([{name!r}, *variant]))
  config.update_from_flattened_dict({keys!r})
  return config
"""
TOY = {"program": "tests.sim.program:build", "inner.warmup": 0}


def with_config(folder, name, keys):
  """Puts a quicker variant of a shipped config into the folder."""
  path = folder / "experiments" / name / "config.py"
  path.parent.mkdir(parents=True)
  keys = {"sync.num_fragments": 1, "eval.every_rounds": 0} | keys
  path.write_text(SMALL.format(name=name, keys=keys))


def run(command, folder, *flags, code=0):
  result = subprocess.run(
    [sys.executable, "-m", f"experiments.{command}", *flags],
    cwd=folder,
    env=processes.environment(PYTHONPATH=str(processes.ROOT)),
    capture_output=True,
    text=True,
    timeout=580,
  )
  assert result.returncode == code, result.stderr
  return result


def results(command, folder, *flags):
  said = run(command, folder, f"--output={folder}", *flags)
  assert said.stderr.count("This command is from release 0.1.0.") == 1
  assert (folder / "results.md").read_text() in said.stdout
  return json.loads((folder / "results.json").read_text())


def targets(command, folder, *flags):
  said = run(f"perf.{command}", folder, "--output=out.json", *flags)
  found = json.loads((folder / "out.json").read_text())["targets"]
  for target in found:
    assert list(target) == TARGET_KEYS and target["name"] in said.stdout
  return {target["name"]: target for target in found}


@pytest.mark.slow
def test_upsizing_gives_the_numbers_that_it_gave(tmp_path):
  expected = json.loads((OLD / "upsizing_results.json").read_text())
  assert results("upsizing.run", tmp_path) == expected
  shorter = results("upsizing.run", tmp_path, "--interval=8")["downtimes"]
  assert shorter[3] == {"copy_steps": 4, "data_parallel": 12, "decoupled": 8}
  assert "H = 8" in (tmp_path / "results.html").read_text()


def test_translations_become_a_folder_for_each_language(tmp_path):
  for language, text in {"de": b"Hallo", "fr": b"Salut"}.items():
    # A catalogue of one message: its header, two tables and two strings.
    head = struct.pack("<11I", 0x950412DE, 0, 1, 28, 36, 0, 0, 2, 44, 5, 47)
    path = tmp_path / "greeter" / language / "LC_MESSAGES" / "all.mo"
    path.parent.mkdir(parents=True)
    path.write_bytes(head + b"Hi\0" + text + b"\0")
  flags = "--package=greeter", "--output=text", "--languages=fr"
  run("languages.prepare", tmp_path, *flags)
  (written,) = (tmp_path / "text").rglob("*.txt")
  assert (written.parent.name, written.read_text()) == ("fr", "Salut\n")


def test_a_finished_run_of_the_old_release_is_not_deleted(tmp_path):
  workdir = tmp_path / "runs" / "int4_up-1500000.0"
  workdir.mkdir(parents=True)
  (workdir / "summary.json").write_text('{"status": "completed"}')
  (workdir / "log.txt").write_text("python -m launch.simulate --seed=0\n")
  said = run("parity.run", tmp_path, "--output=.", code=1)
  assert "Choose another --output" in said.stderr
  assert (workdir / "summary.json").exists()


@pytest.mark.soak
def test_parity(tmp_path):
  with_config(tmp_path, "parity", TOY)
  flags = "--seeds=1", "--tokens=8000", "--jobs=2"
  found = results("parity.run", tmp_path, *flags)
  losses = {name: by_seed["0"] for name, by_seed in found["losses"].items()}
  assert len(set(losses.values())) == 4
  ratio = losses["int4_up-8000"] / losses["data_parallel-8000"]
  assert found["gap_percent"]["8000"][0] == pytest.approx(100 * (ratio - 1))
  assert list(found["codec_percent"]) == ["int4_up", "int4_both"]


@pytest.mark.soak
def test_outer_lr(tmp_path):
  with_config(tmp_path, "parity", TOY)
  found = results(
    "outer_lr.run",
    tmp_path,
    *("--tokens=8000", "--learners=2", "--rates=1e-3,0.7"),
    *("--momenta=0.3", "--rules=average"),
  )
  loss = found["losses"]["2-0.7-0.3-average"]["0"]
  assert found["best"] == {
    "2-average": {"loss": loss, "rate": "0.7", "momentum": "0.3"}
  }
  workdir = tmp_path / "runs" / "2-0.7-0.3-average.0"
  config = json.loads((workdir / "config.json").read_text())["config"]
  assert (config["learners"]["count"], config["outer"]["momentum"]) == (2, 0.3)
  assert (config["merge"]["rule"], config["stop"]["tokens"]) == (
    "average",
    8000,
  )


@pytest.mark.soak
@pytest.mark.live
@pytest.mark.long
def test_perf_recovery(tmp_path):
  with_config(tmp_path, "quickstart", TOY | {"sync.interval_steps": 3})
  found = targets("recovery", tmp_path, "--kills=1")
  assert [target["n"] for target in found.values()] == [1] * 4
  assert found["syncer killed to next commit, by a standby"]["value"] > 0
  assert found["inner steps lost by learners to it"]["value"] == 0
  assert found["killed learner started to answering"]["value"] > 0
  assert found["copies a recovery moves"]["value"] == pytest.approx(3, abs=0.05)


@pytest.mark.soak
@pytest.mark.live
@pytest.mark.long
def test_perf_steady(tmp_path):
  sleeping = {"program": "experiments.perf.sleeping:build"}
  keys = {"sync.num_fragments": 2, "sync.interval_steps": 3}
  with_config(tmp_path, "quickstart", sleeping | keys)
  found = targets("steady", tmp_path, "--rounds=120", "--settled=20")
  assert "learner 2 grows in 500 rounds" in found
  assert 0.1 < found["exchange, of its bound"]["value"] <= 1


@pytest.fixture(name="quickstart", scope="module")
def quickstart_fixture(tmp_path_factory):
  """A short live run in which a learner is killed and comes back."""
  workdir = tmp_path_factory.mktemp("quickstart") / "run"
  flags = processes.run_flags(workdir, stop_rounds=30, sync_quorum_min=0)
  fault = "--faults=at round 10 kill learner 1 for 0.1s"
  subprocess.run(
    [sys.executable, "-m", "launch.local", *flags, fault],
    cwd=processes.ROOT,
    env=processes.environment(),
    check=True,
    timeout=400,
  )
  return workdir


@pytest.mark.soak
@pytest.mark.live
@pytest.mark.long
def test_perf_sim(tmp_path, quickstart):
  keys = {"model.width": 16, "model.layers": 1, "model.hidden": 32}
  keys |= {"sync.interval_steps": 4, "stop.rounds": 120, "eval.prompt": ""}
  with_config(tmp_path, "perf", keys | {"eval.sequences": 8})
  flags = "--seeds=2", "--seed=5", f"--quickstart={quickstart}"
  found = targets("sim", tmp_path, *flags)
  assert found["violations in 2 seeds from 5 on"]["value"] == 0
  assert found["simulated training, wall time over train steps"]["n"] > 3
  replays = {x.split(":")[0]: found[x] for x in found if "replay" in x}
  assert replays["replay of a simulated run"]["value"] == 0
  assert replays["replay of a live run"]["value"] == 0


@pytest.mark.soak
@pytest.mark.live
@pytest.mark.long
def test_perf_live_checks_a_quickstart_before_its_own_runs(quickstart):
  program = """
import itertools, json, sys
from absl import flags
from experiments.perf import live
flags.FLAGS(sys.argv)
print(json.dumps(list(itertools.islice(live.measure(None), 2))))
"""
  said = subprocess.check_output(
    [sys.executable, "-c", program, f"--quickstart={quickstart}"],
    cwd=processes.ROOT,
  )
  loss, merged = json.loads(said)
  summary = json.loads((quickstart / "summary.json").read_text())
  assert loss[:2] == ["quickstart: held-out loss", summary["eval"]["loss"]]
  assert "learner 1 restarted" in merged[0] and merged[1] > 0
  refused = run("perf.live", quickstart, "--quickstart=logs", code=1)
  assert "--quickstart is no finished run" in refused.stderr
