"""The `ddiloco` command, and configs by name."""

import re
import runpy
import shlex
import subprocess
import sys

import pytest

import ddiloco
from ddiloco import configs
from ddiloco.api import cli
from ddiloco.config import ConfigError, resolver
from ddiloco.config import flags as flags_lib
from experiments import study
from tests.launch.commands import assert_user_error, done, launch
from tests.live.processes import ROOT

NEED_A_FOLDER = {"finetune", "gemma"}  # of released weights


@pytest.fixture(name="cli")
def cli_fixture(monkeypatch, capsys):
  def run(*arguments):
    monkeypatch.setattr(sys, "argv", ["ddiloco", *arguments])
    code = 0
    try:
      cli.main()
    except SystemExit as leaving:
      code = leaving.code
    return code, *capsys.readouterr()

  return run


def test_every_module_with_a_main_is_a_command():
  mains = {
    path.stem
    for path in (ROOT / "launch").glob("*.py")
    if '__name__ == "__main__"' in path.read_text(encoding="utf-8")
  }
  assert sorted(cli.NAMES) == sorted(mains | {"study"})


def test_help_has_a_line_for_each_command_and_imports_no_library():
  result = subprocess.run(
    [sys.executable, "-X", "importtime", "-m", "ddiloco", "--help"],
    cwd=ROOT,
    capture_output=True,
    text=True,
    check=True,
  )
  lines = result.stdout.splitlines()
  listed = [line.split()[0] for line in lines if re.match("  [a-z]", line)]
  assert listed == list(cli.NAMES)
  assert max(map(len, lines)) <= 80
  imported = {line.split()[-1] for line in result.stderr.splitlines()}
  assert "ddiloco.api.cli" in imported
  assert not imported & {"jax", "numpy", "absl"}


def test_version(cli):
  assert cli("--version") == (0, f"ddiloco {ddiloco.__version__}\n", "")


@pytest.mark.parametrize(
  "arguments, words",
  [
    (["simualte"], "Did you mean `ddiloco simulate`?"),
    (["train"], "Did you mean `ddiloco local`?"),
    (["launch.report"], "Did you mean `ddiloco report`?"),
    (["xyzzy"], "no command 'xyzzy'. `ddiloco --help`"),
    (["--config=quickstart", "local"], "the command must come first"),
    ([], "Usage: ddiloco COMMAND"),
  ],
)
def test_what_is_no_command_is_refused(cli, arguments, words):
  code, out, err = cli(*arguments)
  assert (code, out) == (2, "") and words in err


@pytest.mark.parametrize(
  "arguments, passed",
  [
    (["report", "--workdir", "a b"], ["--workdir", "a b"]),
    (["report", "-h"], ["--help"]),
    (["help", "report"], ["--help"]),
  ],
)
def test_a_command_gets_the_other_arguments(
  cli, monkeypatch, arguments, passed
):
  ran = []
  monkeypatch.setattr(
    runpy, "run_module", lambda name, **_: ran.append((name, sys.argv[1:]))
  )
  cli(*arguments)
  assert ran == [("ddiloco._launch.report", passed)]


@pytest.mark.parametrize(
  "flag, code, passed", [("--help", 1, 0), ("--help", 2, 2), ("--follow", 1, 1)]
)
def test_exit_codes_pass_through(cli, monkeypatch, flag, code, passed):
  monkeypatch.setattr(runpy, "run_module", lambda *_, **__: sys.exit(code))
  assert cli("status", flag)[0] == passed


@pytest.mark.parametrize("name", sorted(set(configs.names()) - NEED_A_FOLDER))
def test_a_name_gives_what_its_file_gives(name):
  by_path = study.config_of([f"--config={configs.path(name)}"])
  assert study.config_of([f"--config={name}"]) == by_path
  assert resolver.resolve(configs.get(name).to_dict()) == by_path


def test_variants_and_overrides_follow_a_name():
  config = study.config_of(["--config", "quickstart:diloco", "--config.seed=5"])
  assert (config.algorithm, config.seed) == ("diloco", 5)
  assert configs.get("tpu:dense_12b").model.preset == "dense_12b"


def test_a_base_is_a_new_copy():
  configs.get("quickstart").learners.count = 9
  assert configs.get("quickstart").learners.count == 3


@pytest.mark.parametrize(
  "name, words",
  [
    ("quikstart", "Choose one of .*quickstart"),
    ("quickstart:dilocco", "dilocco"),
    ("parity:none", "choose data_parallel"),
    ("finetune", "finetune:FOLDER"),
    ("finetune:no/such/folder", "no/such/folder"),
  ],
)
def test_bad_names_are_explained(name, words):
  with pytest.raises(ConfigError, match=words):
    configs.get(name)


def test_a_file_wins_over_a_name_but_a_folder_does_not(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  (tmp_path / "quickstart").mkdir()
  (tmp_path / "tpu").write_text("def get_config(variant): return variant\n")
  assert flags_lib.read("quickstart").learners.count == 3
  assert flags_lib.read("tpu:mine") == "mine"


def test_a_checkouts_path_works_outside_it(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  config = flags_lib.read("experiments/quickstart/config.py:diloco")
  assert config.algorithm == "diloco"


def test_a_study_ignores_a_users_config_of_the_same_path(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  (tmp_path / "experiments/parity").mkdir(parents=True)
  (tmp_path / "experiments/parity/config.py").write_text("raise SystemExit")
  grid = {"variant": ["int4_both"]}
  (run,) = study.runs(study.Study("", grid, []), [10**6], 1)
  assert study.config_of(run.arguments).codec.down == "int4"


@pytest.mark.parametrize(
  "flags, words",
  [
    (["--config=quikstart"], "byo_flax, byo_jax"),
    (["--config=finetune"], "finetune:FOLDER"),
    (["--config=quickstart", "--config.learners.count=0"], "learners.count"),
  ],
)
def test_a_bad_config_leaves_no_workdir(tmp_path, flags, words):
  result = launch("local", *flags, f"--workdir={tmp_path / 'run'}")
  assert_user_error(result, words)
  assert not (tmp_path / "run").exists()


def test_jobs_get_flags_that_were_given_with_spaces():
  given = "--config tpu:dense_2b --config.stop.tokens 500000"
  given += " --noconfig.codec.error_feedback --config.codec.down_error_feedback"
  where = "--islands v6e:2x4 --exchange gs://bucket/run --dry_run"
  where += " --nocheck_data"
  printed = done("gke", *given.split(), *where.split()).out
  words = shlex.split(printed.replace("\\\n", ""))
  scripts = [x[10:] for x in words if x.startswith("--command=")]
  # A learner's script first exports the place of its compilation cache.
  jobs = [shlex.split(x[x.index("python -m") :]) for x in scripts]
  assert [job[:4] for job in jobs] == [
    ["python", "-m", "ddiloco", role]
    for role in ("syncer", "syncer", "evaluate", "learner")
  ]
  for job in jobs:
    assert job[4:8] == [
      "--config=tpu:dense_2b",
      "--config.stop.tokens=500000",
      "--noconfig.codec.error_feedback",
      "--config.codec.down_error_feedback",
    ]
