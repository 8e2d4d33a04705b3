"""The door of launch.restore: what is wrong, and what to do."""

import re
import shutil

import pytest

from ddiloco.config.types import Exit
from ddiloco.live.run.resolving import settle_config
from ddiloco.loop import ties
from ddiloco.protocol import keys, messages, wire
from ddiloco.protocol.messages import Commit
from ddiloco.report.workdir import read_config
from ddiloco.store.exchange import TensorStoreExchange
from tests.launch.commands import (
  SMALL,
  assert_user_error,
  contents,
  cut,
  done,
  flip,
  launch,
)
from tests.live.processes import noted


@pytest.mark.slow
def test_the_list(simulated):
  result = done("restore", f"--workdir={simulated}")
  _, *rows = result.out.splitlines()
  assert [row.split()[0] for row in rows] == ["20", "40"]


def test_a_run_that_is_made_and_not_started(simulated, tmp_path):
  into = tmp_path / "new"
  flags = (f"--workdir={simulated}", "--round=20", f"--into={into}")
  result = done("restore", *flags, "--start=false", "--learners=3")
  assert "continues from round 20" in result.out
  assert f"ddiloco local --workdir={into}" in result.out
  assert (into / "exchange" / keys.commit(20)).exists()
  before = contents(into / "exchange")
  again = launch("restore", *flags, "--start=false")
  assert_user_error(again, "holds a run already", "Choose another --into")
  assert contents(into / "exchange") == before


@pytest.mark.slow
@pytest.mark.parametrize(
  "damaged, how, said",
  [
    ("commit/000000060", cut, ""),  # it has a copy
    ("commit/000000060", None, ""),  # it is gone
    ("commit/000000000", flip, ""),
    ("commit/000000059", cut, ""),  # nobody needs it
    (
      "state/000000060.*.params",
      flip,
      "fragment 0 goes back to round 57: its merge of round 60 is lost.",
    ),
    (
      "state/000000060.*.outer",
      None,
      "fragment 0, version 60, is lost or damaged, and starts fresh",
    ),
    ("state/000000058.*.params", cut, "fragment 1 goes back to round 55"),
  ],
)
def test_a_run_goes_on_from_its_newest_commit(
  simulated, tmp_path, damaged, how, said
):
  run, into = tmp_path / "run", tmp_path / "new"
  shutil.copytree(simulated, run)
  (path,) = (run / "exchange").glob(damaged)
  path.write_bytes(how(path.read_bytes())) if how else path.unlink()
  before = contents(run / "exchange")
  flags = (f"--workdir={run}", "--newest", f"--into={into}")
  result = done("restore", *flags, "--start=false")
  assert "continues from round 60." in result.out
  assert said in result.err and ("fragment" in result.err) == bool(said)
  assert ("it takes back fragment" in result.out) == ("goes back" in said)
  assert contents(run / "exchange") == before
  commits = [path.name for path in (into / "exchange/commit").iterdir()]
  assert sorted(commits) == [f"{0:09d}", f"{60:09d}"]
  check_params(into, 60)


def test_a_restore_has_the_settings_of_its_round(simulated, tmp_path):
  """The run has been resumed with a bad rate since its snapshot."""
  run = tmp_path / "run"
  shutil.copytree(simulated, run)
  then = read_config(run)
  settle_config(run, then.with_keys("outer", learning_rate=3.0), started=True)

  def restored(name, *flags):
    into = tmp_path / name
    flags += (f"--workdir={run}", "--round=20", f"--into={into}", "--nostart")
    out = done("restore", *flags).out
    requests = TensorStoreExchange(str(into / "exchange")).list("steer/")
    return read_config(into).outer.learning_rate, len(requests), out

  *found, out = restored("a")
  assert found == [then.outer.learning_rate, 0]
  assert "The later change to outer.learning_rate = 3.0 is undone" in out
  *found, out = restored("b", SMALL, "--config.outer.learning_rate=0.25")
  assert found == [0.25, 1]
  assert "sets outer.learning_rate = 0.25; at round 20 the run had 1.0" in out


def test_a_restored_run_keeps_its_tied_weights(simulated, tmp_path):
  run, into = tmp_path / "run", tmp_path / "new"
  shutil.copytree(simulated, run)
  ties.write_ties(TensorStoreExchange(str(run / "exchange")), [("a", "b")])
  flags = (f"--workdir={run}", "--round=20", f"--into={into}")
  done("restore", *flags, "--start=false")
  restored = TensorStoreExchange(str(into / "exchange"))
  assert ties.read_ties(restored, {"a": (2,), "b": (2,)}) == [("a", "b")]


def check_params(workdir, t):
  """All that a commit names is there, with its checksums."""
  exchange = TensorStoreExchange(str(workdir / "exchange"))
  commit = messages.decode(Commit, exchange.get(keys.commit(t)).value)
  for p, ref in enumerate(commit.fragments):
    for of, checksum in (
      (keys.params, ref.params_checksum),
      (keys.outer_state, ref.outer_checksum),
    ):
      data = exchange.get(of(ref.version, p, ref.epoch)).value
      assert wire.checksum(data) == checksum


@pytest.mark.slow
@pytest.mark.live
def test_a_damaged_run_ends_at_once_and_says_how_to_go_on(simulated, tmp_path):
  run = tmp_path / "run"
  shutil.copytree(simulated, run)
  newest = run / "exchange" / keys.commit(60)
  newest.write_bytes(flip(newest.read_bytes()))
  (run / "exchange" / keys.commit_copy(60)).unlink()
  before = noted(run, "exit", "syncer", "code")
  changes = ("--config.snapshot.every_rounds=20", "--config.stop.rounds=90")
  result = launch("local", SMALL, *changes, f"--workdir={run}")
  assert result.code == Exit.DAMAGED, result
  ends = noted(run, "exit", "syncer", "code")
  assert ends == [*before, Exit.DAMAGED]  # and no restart
  said = re.search(
    r"commit/000000060 is damaged: .* ddiloco (restore .*)",
    result.err,
  )
  result = launch(*said[1].split(), "--start=false")
  assert f"{run}-whole holds a run that continues from round 59." in result.out


@pytest.mark.slow
def test_versions_that_are_steps_are_put_together(tmp_path):
  run, into = tmp_path / "run", tmp_path / "new"
  flags = (f"--workdir={run}", "--config.codec.down=int4")
  assert launch("simulate", SMALL, *flags).code == 0
  newest = run / "exchange" / keys.commit(60)
  newest.write_bytes(cut(newest.read_bytes()))
  (run / "exchange" / keys.commit_copy(60)).unlink()
  flags = (f"--workdir={run}", "--newest", f"--into={into}", "--start=false")
  result = launch("restore", *flags)
  assert result.code == 0 and "from round 59." in result.out, result
  assert launch("export", f"--workdir={into}", f"--output={into}/x").code == 0


def test_a_run_without_an_intact_version(simulated, tmp_path):
  run = tmp_path / "run"
  shutil.copytree(simulated, run)
  for path in (run / "exchange/state").glob("*.params"):
    path.write_bytes(flip(path.read_bytes()))
  flags = (f"--workdir={run}", "--newest", "--nostart")
  out = done("restore", *flags, f"--into={tmp_path}/of-snapshot").out
  assert "fragment 0 to round 39, fragment 1 to round 40, fragment 2" in out
  shutil.rmtree(run / "exchange/snapshot")
  result = launch("restore", *flags, f"--into={tmp_path}/new")
  assert_user_error(result, "fragment 0 cannot be restored", "no older version")
  assert not contents(tmp_path / "new")


@pytest.mark.parametrize(
  "flags, words",
  [
    (["--round=20", "--newest", "--into={new}"], ["give one of them"]),
    (["--round=20"], ["--into is missing"]),
    (["--round=20", "--into={old}"], ["--into is the same as --workdir"]),
    (
      ["--round=30", "--into={new}"],
      ["no complete snapshot", "complete ones of rounds 20, 40"],
    ),
    (
      [SMALL, "--config.codec.up=int8", "--round=20", "--into={new}"],
      ["codec.up = 'int8'", "was started with 'asym2'"],
    ),
    (
      [SMALL, "--config.sync.num_fragments=2", "--round=20", "--into={new}"],
      ["sync.num_fragments = 2", "was started with 3"],
    ),
    (["--round=20", "--into={new}", "--learners=0"], ["learners.count", "0"]),
    (
      [SMALL, "--round=20", "--into={new}", "--learners=3"],
      ["give --config.learners.count=3 instead of --learners"],
    ),
  ],
  ids=lambda x: str(x[-1]),
)
def test_what_does_not_fit(simulated, tmp_path, flags, words):
  new = tmp_path / "new"
  given = [flag.format(old=simulated, new=new) for flag in flags]
  result = launch("restore", f"--workdir={simulated}", *given)
  assert_user_error(result, *words)
  assert not contents(new)


def test_a_run_without_snapshots(simulated, tmp_path):
  workdir = tmp_path / "run"
  shutil.copytree(simulated, workdir)
  shutil.rmtree(workdir / "exchange/snapshot")
  result = launch("restore", f"--workdir={workdir}")
  assert_user_error(result, "no complete snapshot", "snapshot.every_rounds=100")


@pytest.mark.parametrize("damaged", ["params", "learner-1"])
def test_a_damaged_snapshot_is_not_offered_and_leaves_nothing(
  simulated, tmp_path, damaged
):
  run, into, store = tmp_path / "run", tmp_path / "new", tmp_path / "store"
  shutil.copytree(simulated, run)
  names = TensorStoreExchange(str(run / "exchange")).list(keys.snapshot(40))
  arrays = (name for name in names if "params" in name or ".part-" in name)
  found = [run / "exchange" / name for name in arrays if damaged in name]
  path = max(reversed(found), key=lambda x: x.stat().st_size)
  path.write_bytes(cut(path.read_bytes()))
  _, row, note = done("restore", f"--workdir={run}").out.splitlines()
  assert row.split()[0] == "20"
  assert note.startswith("The snapshot of round 40 is damaged: ")
  flags = (f"--workdir={run}", "--round=40", f"--into={into}")
  result = launch("restore", *flags, f"--into_exchange={store}")
  assert_user_error(result, "round 40 cannot be used", "ones of rounds 20.")
  assert not into.exists() and not contents(store)


def test_a_restored_run_keeps_its_checkpoints_apart(simulated, tmp_path):
  """Each run has a folder of its own, unless the user names another."""
  shared = tmp_path / "checkpoints-{learner}"

  def restored(source, name, *flags):
    flags += (f"--workdir={source}", f"--into={tmp_path / name}", "--nostart")
    out = done("restore", "--round=20", *flags).out
    return read_config(tmp_path / name).live.checkpoints, out

  run = tmp_path / "run"
  shutil.copytree(simulated, run)
  config = read_config(run).with_keys("live", checkpoints=str(shared))
  settle_config(run, config, started=True)
  first, out = restored(run, "a")
  assert first.startswith(f"{shared}/restored-")
  assert f"--config.live.checkpoints='{first}'" in out
  second, _ = restored(run, "b", SMALL, f"--config.live.checkpoints={shared}/")
  assert second.startswith(f"{shared}/restored-") and second != first
  other = str(tmp_path / "other")
  given = SMALL, f"--config.live.checkpoints={other}"
  assert restored(run, "c", *given)[0] == other


def test_another_runs_workdir_is_no_target(simulated, tmp_path):
  (tmp_path / "checkpoints/learner-0/10").mkdir(parents=True)
  flags = (f"--workdir={simulated}", "--round=20", f"--into={tmp_path}")
  assert_user_error(launch("restore", *flags), "results of a run", "new work")
