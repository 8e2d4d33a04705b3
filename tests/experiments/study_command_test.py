"""The command `ddiloco study`, with studies in a user's own files."""

import fcntl
import json
import os
import pathlib
import re
import signal
import subprocess
import sys

import pytest

from ddiloco.config.schema import flatten
from ddiloco.report.workdir import read_config
from experiments._runner import verdicts
from experiments.study import config_of
from tests.live import processes

ROOT = pathlib.Path(__file__).parents[2]
# A process of its own for each command would import for seconds.
SEVERAL = """
import contextlib, io, json, sys
from absl import app, flags
from ddiloco._experiments._runner import run
outcomes = []
for given in json.loads(sys.argv[1]):
  flags.FLAGS.unparse_flags()
  text, code = io.StringIO(), 0
  with contextlib.redirect_stdout(text), contextlib.redirect_stderr(text):
    try:
      run.main(run._parse_flags(["run", *given.split()]))
    except app.UsageError as error:
      print(error)
      code = error.exitcode
    except SystemExit as error:
      print(error)
      code = 1 if isinstance(error.code, str) else error.code
  outcomes.append((code, text.getvalue()))
print(json.dumps(outcomes))
"""


def commands(folder, *given, before=""):
  """The exit code and the output of each command."""
  done = subprocess.run(
    [sys.executable, "-c", before + SEVERAL, json.dumps(given)],
    cwd=folder,
    env=processes.environment(PYTHONPATH=str(ROOT)),
    capture_output=True,
    text=True,
  )
  assert done.returncode == 0, done.stderr
  return json.loads(done.stdout)


def write(path, text):
  path.parent.mkdir(exist_ok=True)
  path.write_text(text)


def source(**fields):
  fields = {"grid": '{"inner.b1": (0.6, 0.9)}', "claims": "[]"} | fields
  arguments = ", ".join(f"{name}={value}" for name, value in fields.items())
  return f"from experiments.study import *\nSTUDY = Study('', {arguments})\n"


BAD_FILES = {
  "": "has no STUDY. It must set STUDY = Study",
  "STUDY = {}": "has a STUDY of <class 'dict'>",
  "STUDY = (": r"SyntaxError: .*line 1",
  "x = 1\ny = z": "line 2: NameError",
  "from ..study import Study": "Write `from experiments.study import",
  source(grid='{"inner.b1": 0.6}'): "grid = .* must be a dict of axes",
  source(tokens="1000000"): r"tokens = 1000000, but .* \(1_000_000,\)",
  source(seeds="0"): "seeds = 0, but",
  source(tuned='"b1"'): "must be an axis of the grid",
  source(config='"absent.py"'): "'absent.py' is neither a file nor a shipped",
  source(config='"broken.py"'): "broken.py.*NameError",
  source(grid='{"inner.b9": (1,)}'): "(?s)run 1.0: .*lacks a key.*b9",
  source(grid='{"inner.b1": (0.5, 2)}'): "run 2.0: inner.b1 = 2.0, but",
  source(grid='{"x": {"a b": {}, "a_b": {}}}'): "kept in the folder a_b.0",
  source(keys='{"outer.name": "absent:make"}'): "there is no module absent",
  source(keys='{"data.path": "nowhere"}'): "'nowhere' does not exist",
  source(keys='{"seconds": -1}'): "seconds = -1: give a positive number",
  source(baseline='{"b1": "0.6"}'): "baseline names the axis 'b1'",
  source(claims='[loss_over("inner.b1", 0.7, 0.9)]'): (
    "names inner.b1 = '0.7', but the grid has only '0.6', '0.9'"
  ),
  source(claims='[Claim("", {}, what="speed")]'): "'speed', which is not meas",
}
BAD_COMMANDS = {
  "absent.py --output=out": (2, "absent.py does not exist"),
  "good.py": (2, "--output=runs/good"),
  "good.py --output=good.py": (2, "cannot be used as a folder"),
  "good.py --output=out --publish": (2, "--publish is for the studies in"),
  "warm.py --output=out --tokens=2000": (2, "room for the warm-up. Raise"),
  "good.py --output=out --tokens=1.5": (2, "--tokens=1.5: give whole numbers"),
  "good.py --output=out --tokens=0": (2, "must be positive"),
  "good.py --output=out --only=0.6": (2, "as in --only=inner.b1=0.6"),
  "good.py --output=out --only=inner.b1=7": (2, "has only '0.6', '0.9'"),
  "good.py --output=out --quick": (2, "--quick is for `paper` and its"),
  "paper --output=out --tokens=1M": (1, "Leave out --tokens"),
  "paper --output=out --quick --publish": (1, "needs the whole study"),
  "timed.py --output=out --tokens=100000": (2, "Leave out --tokens"),
  "ablations --output=out --tokens=2k": (1, "Pass --tokens=98304 or more"),
}


@pytest.mark.slow
def test_bad_input_is_explained_before_anything_is_written(tmp_path):
  write(tmp_path / "good.py", source())
  write(tmp_path / "warm.py", source(keys='{"inner.warmup": 5000}'))
  write(tmp_path / "timed.py", source(keys='{"seconds": 5}'))
  write(tmp_path / "broken.py", "def get_config():\n  return typo")
  expected = dict(BAD_COMMANDS)
  for i, (text, message) in enumerate(BAD_FILES.items()):
    write(tmp_path / f"bad{i}.py", text)
    expected[f"bad{i}.py --output=out"] = 2, message
  outcomes = commands(tmp_path, *expected)
  wrong = {
    given: (code, text)
    for given, (code, text) in zip(expected, outcomes, strict=True)
    if code != expected[given][0] or not re.search(expected[given][1], text)
  }
  assert not wrong
  assert not (tmp_path / "out").exists()


def test_a_study_sets_keys_that_its_config_file_omits(tmp_path):
  path = tmp_path / "partial.py"
  write(path, "from ml_collections import ConfigDict as get_config")
  given = "--config.inner.b1=0.6", "--config.stop.rounds=48"
  config = config_of([f"--config={path}", *given])
  assert (config.inner.b1, config.stop.rounds) == (0.6, 48)


@pytest.mark.slow
def test_a_study_does_not_start_twice_in_one_folder(tmp_path):
  (tmp_path / "out/runs").mkdir(parents=True)
  with (tmp_path / "out/runs/.precision.lock").open("w") as lock:
    fcntl.flock(lock, fcntl.LOCK_EX)
    ((code, text),) = commands(tmp_path, "precision --output=out")
  assert code == 1 and "another command is running the study precision" in text
  assert os.listdir(tmp_path / "out/runs") == [".precision.lock"]


@pytest.mark.slow
def test_a_study_leaves_the_users_files_alone(tmp_path):
  mine = [tmp_path / "out/precision.md", tmp_path / "out/runs/a/config.json"]
  mine[1].parent.mkdir(parents=True)
  for file in mine:
    file.write_text("mine")
  ((code, text),) = commands(tmp_path, "precision --output=out")
  assert code and "holds precision.md, runs/, which no study has" in text
  assert [file.read_text() for file in mine] == ["mine"] * 2


TOY = "from tests.sim.small import get_config\n"
PAUSES = "; ".join(f"at {x}s pause learner 0 for 1s" for x in range(3, 30, 3))
TIMED = {
  "config": '"toy.py"',
  "first_seed": 3,
  "seeds": 1,
  "keys": {"seconds": 8, "stop.rounds": 0, "inner.warmup": 0},
  "grid": {
    "kind": {
      "calm": {},
      "calm | again": {},
      "paused": {"faults": PAUSES, "outer.name": "beside:make"},
    }
  },
}


@pytest.mark.soak
def test_timed_studies_share_runs_and_remember_their_claims(tmp_path):
  def claims(bound):
    return f'[loss_over("kind", "paused", "calm", below={bound})]'

  for folder in "first", "edited":
    write(tmp_path / folder / "toy.py", TOY)
  write(
    tmp_path / "first/beside.py",
    "import optax\nmake = lambda options: optax.sgd(options.learning_rate)",
  )
  write(tmp_path / "first/a.py", source(**TIMED, claims=claims(1)))
  write(tmp_path / "edited/a.py", source(**TIMED, claims=claims(2)))
  other = {"grid": {"kind": {"calm": {}}}, "keys": {"program": "beside:absent"}}
  write(tmp_path / "first/b.py", source(**TIMED | other))
  write(tmp_path / "first/c.py", source(**TIMED))
  names = "first/a", "first/a", "edited/a", "first/b", "first/c"
  first, again, edited, rejected, shared = commands(
    tmp_path, *(f"{name}.py --output=out --jobs=1" for name in names)
  )
  assert first[0] == 0 and "2 of 2 runs to do" in first[1], first[1]
  assert "calm \\| again" in first[1] and "One seed (seed 3)" in first[1]
  for code, text in again, edited, shared:
    assert code == 0 and "runs to do" not in text, text
  assert verdicts.LATE not in first[1] + again[1] and verdicts.LATE in edited[1]
  # Its run has the name of another study's, which stays.
  assert rejected[0] == 2 and "runs/b/calm.3" in rejected[1], rejected[1]

  calm, twin, paused = json.loads((tmp_path / "out/c.json").read_text())["runs"]
  assert twin == calm | {"labels": twin["labels"]}
  assert paused["tokens"] < 0.9 * calm["tokens"]
  for run in calm, paused:
    assert 7.5 < run["virtual_s"] <= run["seconds"] == 8
  workdir = tmp_path / "out/runs/paused.3"
  config = read_config(workdir)
  assert config.inner.decay == config.stop.tokens == paused["budget"]
  faults = json.loads((workdir / "summary.json").read_text())["faults"]
  assert [x["took_effect"] for x in faults] == [True] * 2 + [False] * 7

  stored = flatten(read_config(tmp_path / "out/runs/calm.3").to_dict())
  assert stored["inner.decay"] == calm["budget"] != paused["budget"]

  # With these results as the published ones, --extend has nothing to run.
  (tmp_path / "out/c.json").rename(tmp_path / "out/precision.json")
  publish = (
    "import pathlib\nfrom ddiloco._experiments._runner import catalogue\n"
  )
  publish += "catalogue.RESULTS = pathlib.Path('out')"
  extend = "first/c.py --output=new --extend"
  ((code, text),) = commands(tmp_path, extend, before=publish)
  assert code == 0 and "runs to do" not in text and "| paused | 1 |" in text
  # The published runs that --only does not name stay in the results.
  ((axis, label),) = calm["labels"].items()
  only = f"{extend} --only={axis}={label}"
  ((code, text),) = commands(tmp_path, only, before=publish)
  assert code == 0, text
  kept = json.loads((tmp_path / "new/c.json").read_text())["runs"]
  assert kept == [calm, twin, paused]


@pytest.mark.soak
def test_extend_says_why_it_repeats_runs_of_other_code(tmp_path):
  # A finished run in the first one's place stops the study before any is made.
  first = tmp_path / "out/runs/16_restarting_learners.31"
  for name in "study", "summary":
    other = {"told": "other", "code_version": "0.0.1+abc"}
    first.mkdir(parents=True, exist_ok=True)
    write(first / f"{name}.json", json.dumps(other))
  ((code, text),) = commands(tmp_path, "headline_1m --output=out --extend")
  assert "cannot reuse 12 published runs of headline_1m" in text
  assert re.search(r"made with other code \(0.11.0\+\w+, 0.6.0\+", text)
  assert code == 1 and ".31 was made by ddiloco 0.0.1+abc, but this is" in text


@pytest.mark.soak
def test_ctrl_c_ends_a_study_of_a_file_with_4(tmp_path):
  write(
    tmp_path / "slow.py",
    "import signal\n"
    "signal.signal(signal.SIGINT, signal.default_int_handler)\n"
    + source(tokens="(10**9,)"),
  )
  command = [sys.executable, "-m", "ddiloco", "study", "slow.py"]
  with subprocess.Popen(
    [*command, "--output=out", "--jobs=1"],
    cwd=tmp_path,
    env=processes.environment(PYTHONPATH=str(ROOT)),
    stderr=subprocess.PIPE,
    text=True,
    start_new_session=True,
  ) as process:
    try:
      processes.wait_for("a run", lambda: any(tmp_path.glob("out/*/*/log.txt")))
      os.killpg(process.pid, signal.SIGINT)
      text = process.communicate(timeout=150)[1]
    finally:
      process.kill()
  assert process.returncode == 4 and "The same command goes on" in text, text


ONE_RUN = """
import gc, pathlib, jax
from experiments import study
from experiments._runner.jobs import job
gc.disable()  # A run of a large model allocates too few objects to trigger it.
run = study.Run({}, 0, ("--config=toy.py", "--config.stop.rounds=6"))
order = study.make_order(run)
job.simulate(pathlib.Path("run").absolute(), order, run.arguments)
left = len(jax.live_arrays())
gc.collect()
print("arrays that only cycles hold:", left - len(jax.live_arrays()))
"""


@pytest.mark.soak
def test_a_job_frees_a_runs_arrays_before_its_next_run(tmp_path):
  write(tmp_path / "toy.py", TOY)
  done = subprocess.run(
    [sys.executable, "-c", ONE_RUN],
    cwd=tmp_path,
    env=processes.environment(PYTHONPATH=str(ROOT)),
    capture_output=True,
    text=True,
  )
  assert done.returncode == 0, done.stderr
  assert json.loads((tmp_path / "run/summary.json").read_text())["rounds"] >= 6
  assert done.stdout.endswith("arrays that only cycles hold: 0\n")
