"""What a study checks before its runs: their data, and their disk space."""

import json
import os
import shutil
import subprocess
import sys

import jax
import numpy as np
import pytest

import ddiloco
from experiments import study
from experiments._runner import corpora, disk, pages
from experiments._runner.jobs import pruning
from tests.experiments.study_command_test import ROOT, commands, source, write
from tests.live import processes

pytestmark = pytest.mark.slow

TINY = {
  "model.preset": "dense_tiny",
  "model.layers": 1,
  "data.path": "text",
  "data.sequence_length": 16,
  "eval.sequences": 8,
  "inner.warmup": 0,
}


@pytest.fixture(autouse=True)
def write_text(tmp_path, monkeypatch):
  for i in range(4):
    write(tmp_path / f"text/{i}.txt", f"Text number {i}. " * 100)
  monkeypatch.chdir(tmp_path)


def test_a_config_that_cannot_read_its_data_starts_no_run(tmp_path):
  write(tmp_path / "own.py", "def read(config):\n  return open('absent')")
  write(tmp_path / "damaged/a.jsonl", '{"other": 1}\n')
  prepare = "prepare --config=quickstart --config.data.path=text --output=bytes"
  run_command(tmp_path, prepare)
  prepared = {"data.source": "tokens", "data.path": "bytes"}
  cases = [
    (prepared | {"data.tokenizer": "file"}, 2, "was tokenized with 'byte'"),
    ({"then": TINY | prepared | {"data.tokenizer": "bpe"}}, 2, "with 'byte'"),
    ({"data.sequence_length": 16384}, 2, "data.sequence_length"),
    ({"data.mixture": "poems=1"}, 2, "'poems'"),
    ({"data.order": "shards", "data.shards": 200}, 2, "smallest of data.sh"),
    ({"data.path": "damaged"}, 2, "a.jsonl"),
    ({"data.source": "own:read"}, 1, "FileNotFoundError"),
  ]
  for i, (keys, _, _) in enumerate(cases):
    grid = {"arm": {"good": TINY, "bad": TINY | keys}}
    write(tmp_path / f"s{i}.py", source(grid=grid, config='"quickstart"'))
  given = (f"s{i}.py --output=out" for i in range(len(cases)))
  for (code, text), (_, expected, cause) in zip(
    commands(tmp_path, *given), cases, strict=True
  ):
    assert code == expected and cause in text, text
    assert "error: run bad.0 cannot read its data: " in text, text
  assert not list(tmp_path.glob("out/runs/**/log.txt"))


def run_command(folder, line):
  done = subprocess.run(
    [sys.executable, "-m", "ddiloco", *line.split()],
    cwd=folder,
    env=processes.environment(PYTHONPATH=str(ROOT)),
    capture_output=True,
    text=True,
  )
  assert done.returncode == 0, done.stdout + done.stderr
  return done.stdout


def count_disk_bytes(folder):
  return sum(512 * path.stat().st_blocks for path in folder.rglob("*"))


def test_repeats_and_disk_space_are_announced_as_they_turn_out(tmp_path):
  keys = TINY | {"variant": "data_parallel", "learners.batch_size": (4,)}
  fields = {"config": '"quickstart"', "seeds": 1, "tokens": (13_500,)}
  grid = {"arm": {"a": keys}}
  write(tmp_path / "s.py", source(grid=grid, **fields))
  ((code, text),) = commands(tmp_path, "s.py --output=out --jobs=1")
  assert code == 0, text
  before, _, page = text.partition("1 of 1 runs to do")
  # Three of the four files are trained on, and each has 1,500 bytes.
  assert "The most passes are 3.0 in a.0." in before
  assert "**1 run(s) repeated their training data, in up to 3.0 passes" in page
  assert "| passes over the data |" in page and "| 3.0 |" in page
  told_mb = float(before.partition("need about ")[2].partition(" MB")[0])
  used_mb = count_disk_bytes(tmp_path / "out/runs/a.0") / 1e6
  assert told_mb == pytest.approx(used_mb, rel=0.3)

  results = json.loads((tmp_path / "out/s.json").read_text())
  results["runs"][0]["passes"] = 1.0
  assert "passes" not in pages.page("s.py", results)
  assert not corpora.warn_of_repeats({"a.0": 1.0})


def test_a_study_that_will_fill_its_disk_is_warned(tmp_path):
  keys = {"model.preset": "dense_tiny", "model.hidden": 1 << 36}
  of = study.Study("", {"arm": {"a": keys}}, [], config="quickstart")
  orders = [study.make_order(x) for x in study.runs(of, of.tokens, 2)]
  text = disk.describe(orders, tmp_path, is_moved=False)
  assert text.startswith("warning: ") and "or a bucket as --output" in text


@pytest.mark.live
@pytest.mark.parametrize(
  "keys",
  [
    pytest.param("codec.down=none", marks=pytest.mark.soak),
    pytest.param("codec.down=int8 syncer.large=off", marks=pytest.mark.soak),
    "codec.down=int8 syncer.large=on",
  ],
)
def test_a_pruned_run_loads_replays_and_resumes(keys, tmp_path):
  config = f"--config={ROOT}/tests/sim/small.py"
  config += "".join(f" --config.{key}" for key in keys.split())
  run_command(
    tmp_path, f"simulate {config} --workdir=a --config.stop.rounds=70"
  )
  shutil.copytree(tmp_path / "a", tmp_path / "whole")
  pruning.prune(tmp_path / "a")
  left, all_ = (os.listdir(f"{x}/exchange/state") for x in ("a", "whole"))
  fragments = {name.split(".")[1] for name in all_}
  assert len(left) == 2 * len(fragments) < len(all_)
  assert not list(tmp_path.glob("a/exchange/answer/*"))
  assert list(tmp_path.glob("whole/exchange/snapshot/point-*"))
  assert not list(tmp_path.glob("a/exchange/snapshot/point-*"))
  ours, theirs = (ddiloco.load_params(tmp_path / x) for x in ("a", "whole"))
  jax.tree.map(np.testing.assert_array_equal, ours, theirs)
  run_command(tmp_path, "replay --workdir=a")
  run_command(tmp_path, f"local {config} --workdir=a --config.stop.rounds=100")
  summary = json.loads((tmp_path / "a/summary.json").read_text())
  assert summary["rounds"] >= 100 and summary["run_id"] == "sim-0"
  assert summary["warnings"] == ["resumed with stop.rounds = 100, was 70"]
