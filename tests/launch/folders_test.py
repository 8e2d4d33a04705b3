"""No command replaces a user's file or another run's, or loses its output."""

import json
import pathlib
import shutil

import pytest

import ddiloco
from ddiloco.api import simulation
from ddiloco.config import ConfigError
from ddiloco.live.run import exchanges
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.lm.weights import export
from ddiloco.loop import place
from ddiloco.report import folders, summary
from tests.formats import runs as stored
from tests.launch.commands import (
  SMALL,
  assert_user_error,
  contents,
  done,
  launch,
)
from tests.loop.own_loop import params

USERS_FILES = {
  "config.json": '{"model_type": "llama", "hidden_size": 576}',
  "summary.json": '{"accuracy": 0.91, "run_id": "mine"}',
  "eval.jsonl": '{"question": "2+2"}\n',
  "launch.jsonl": "notes\n",
  "report.html": "<!DOCTYPE html>\n<p>Mine</p>",
  "trace.json": '{"traceEvents":[]}',
  "trace.json.gz": "not even compressed",
  "links.json": '["a", "b"]',
  "exchange.url": "[InternetShortcut]",
}


def move_exchange(number, folder):
  """A stored run whose exchange is not in its workdir; both folders."""
  workdir = stored.unpack(number, folder).workdir
  return workdir, (workdir / "exchange").rename(folder / f"store-{number}")


@pytest.mark.parametrize("name", folders.FILES)
def test_join_leaves_a_users_file_alone(tmp_path, name):
  (tmp_path / name).write_text(USERS_FILES[name])
  with pytest.raises(ConfigError, match=f"{name}, which ddiloco did not write"):
    ddiloco.join(tmp_path, params(1.0))
  assert contents(tmp_path) == {pathlib.Path(name): USERS_FILES[name].encode()}


@pytest.mark.slow
def test_commands_leave_a_users_files_alone(tmp_path):
  source, folder = stored.unpack(16, tmp_path).workdir, tmp_path / "mine"
  folder.mkdir()
  names = "config.json", "summary.json", "eval.jsonl"
  for name in names:
    (folder / name).write_text(USERS_FILES[name])
  for command in [
    ("local", SMALL, f"--workdir={folder}"),
    ("simulate", SMALL, f"--workdir={folder}"),
    ("report", f"--workdir={folder}", f"--exchange={source}/exchange"),
    ("restore", f"--workdir={source}", "--newest", f"--into={folder}"),
  ]:
    assert_user_error(launch(*command), *names, "did not write")
  assert all((folder / x).read_text() == USERS_FILES[x] for x in names)


@pytest.mark.parametrize("name", ["state/ohio.csv", "answer/1.txt"])
def test_an_exchange_with_a_users_files_is_refused(tmp_path, name):
  (file := tmp_path / "data" / name).parent.mkdir(parents=True)
  file.write_text("mine")
  with pytest.raises(ConfigError, match=f"holds {name}, which ddiloco did not"):
    ddiloco.join(f"file://{tmp_path}/data", params(1.0), workdir=tmp_path / "w")
  assert file.read_text() == "mine"


def test_a_file_that_appears_during_a_run_stays(tmp_path):
  run = stored.unpack(16, tmp_path)
  (run.workdir / "summary.json").write_text(USERS_FILES["summary.json"])
  with pytest.raises(ConfigError, match="did not write"):
    summary.write(run.open(), run.workdir)
  assert "accuracy" in (run.workdir / "summary.json").read_text()


@pytest.mark.parametrize("number", [4, *range(9, 17)])
def test_the_files_of_every_release_are_recognized(tmp_path, number):
  run = stored.unpack(number, tmp_path)
  summary.write(run.open(), run.workdir)
  workdir_lib.claim(run.workdir, run.open())
  assert not (run.workdir / "exchange.url").exists()


@pytest.mark.parametrize("text", ["", '{"of": "syn', '{"of\n{"unix_ns": 1}\n'])
def test_lines_that_a_crash_has_cut_are_recognized(tmp_path, text):
  (tmp_path / "eval.jsonl").write_text(text)
  assert not folders.is_foreign(tmp_path / "eval.jsonl")


@pytest.mark.slow
def test_overwrite_keeps_the_users_metrics(simulated, tmp_path):
  workdir = shutil.copytree(simulated, tmp_path / "run")
  mine = workdir / "tensorboard/mine/events.out.tfevents.1"
  mine.parent.mkdir()
  mine.write_text("mine")
  assert len(contents(workdir / "tensorboard")) > 3
  simulation._delete_simulated_run(workdir)
  assert list(contents(workdir / "tensorboard").values()) == [b"mine"]
  assert not (workdir / "summary.json").exists()


@pytest.mark.slow
def test_a_workdir_remembers_its_exchange(tmp_path):
  workdir, store = tmp_path / "a", tmp_path / "store"
  flags = f"--workdir={workdir}", "--config.stop.rounds=6"
  done("simulate", SMALL, *flags, f"--exchange={store}")
  before = json.loads((workdir / "summary.json").read_text())
  assert "This run is over" in done("local", flags[0]).out
  done("report", flags[0])
  after = json.loads((workdir / "summary.json").read_text())
  assert after["run_id"] == before["run_id"]
  assert not (workdir / "exchange").exists()
  assert ddiloco.load_tables(workdir).rounds
  other = f"--exchange={tmp_path}/other"
  assert_user_error(launch("local", flags[0], other), f"the run in {store}")


@pytest.mark.slow
def test_an_earlier_workdir_is_not_resumed_without_its_exchange(tmp_path):
  workdir, store = move_exchange(15, tmp_path)
  before = contents(workdir)
  for command in "local", "syncer":
    result = launch(command, f"--workdir={workdir}")
    assert_user_error(result, "holds the results of a run", "--exchange")
  assert contents(workdir) == before | {pathlib.Path("lock"): b""}
  done("report", f"--workdir={workdir}", f"--exchange={store}")
  assert workdir_lib.exchange_url(workdir, "") == str(store)


def test_a_run_may_move_but_no_other_may_take_its_workdir(tmp_path):
  workdir, store = move_exchange(15, tmp_path)
  other = stored.unpack(14, tmp_path, variant="_joined").url

  def claim(url):
    workdir_lib.claim(workdir, exchanges.open_exchange(str(url)))
    return workdir_lib.exchange_url(workdir, "")

  assert claim(store) == str(store)
  with pytest.raises(ConfigError, match="has another run"):
    claim(other)
  assert claim(store.rename(tmp_path / "moved")) == str(tmp_path / "moved")
  claim(shutil.copytree(tmp_path / "moved", workdir / "exchange"))
  assert not (workdir / "exchange.url").exists()


def test_a_run_may_leave_a_server_that_is_gone(tmp_path, monkeypatch):
  monkeypatch.setattr(workdir_lib, "_FORMER_DEADLINE_S", 0.2)
  workdir, store = move_exchange(15, tmp_path)
  gone = "s3://bucket/run?endpoint=http://127.0.0.1:9"
  (workdir / "exchange.url").write_text(gone)
  workdir_lib.claim(workdir, exchanges.open_exchange(str(store)))
  assert workdir_lib.exchange_url(workdir, "") == str(store)


def test_join_never_trains_the_run_of_its_workdir(tmp_path):
  workdir = stored.unpack(14, tmp_path, variant="_joined").workdir
  before = contents(workdir)
  with pytest.raises(ConfigError, match=f"holds the run in {workdir}/exchange"):
    ddiloco.join(tmp_path / "second", params(1.0), workdir=workdir)
  assert contents(workdir) == before and not (tmp_path / "second").exists()
  run, exchange = place.find(str(workdir), None, None, {})
  exchange.close()
  assert not run.is_new


@pytest.mark.slow
def test_no_command_takes_a_url_for_a_folder(tmp_path):
  run = f"--workdir={stored.unpack(16, tmp_path).workdir}"
  url = f"file://{tmp_path}/target"
  for command in [
    ("simulate", SMALL, f"--workdir={url}"),
    ("export", run, f"--output={url}"),
    ("restore", run, "--newest", f"--into={url}"),
    ("fragments", SMALL, f"--output={url}"),
    ("tpu_vm", f"--workdir={url}"),
  ]:
    assert_user_error(launch(*command), url, "looks like a remote place")


def test_no_function_takes_a_url_for_a_folder(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  for call in [
    lambda: ddiloco.simulate("quickstart", workdir="gs://bucket/run"),
    lambda: ddiloco.join("run", params(1.0), workdir="gs://bucket/run"),
    lambda: export.check_output(pathlib.Path("gs://bucket/model")),
  ]:
    with pytest.raises(ConfigError, match="looks like a remote place"):
      call()
  assert not list(tmp_path.iterdir())
