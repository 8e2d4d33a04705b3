"""Every command works on the stored run of every released format."""

import json
import threading

import pytest
from msgspec.structs import replace

from ddiloco.checks.replay import history
from ddiloco.config.types import WIRE_FORMAT
from ddiloco.engine.compute import facts
from ddiloco.engine.version import code_version
from ddiloco.live.run import resolving
from ddiloco.protocol import keys, messages, wire
from ddiloco.protocol.formats import RELEASES
from ddiloco.protocol.learner_options import Resumed
from ddiloco.protocol.messages import Commit, Lease, Member
from ddiloco.report import workdir as workdir_lib
from ddiloco.store.exchange import TensorStoreExchange
from tests.formats import runs
from tests.launch.commands import assert_user_error, contents, done, launch

pytestmark = pytest.mark.live
soak = pytest.mark.soak
LONG = [soak, pytest.mark.long]
EARLIER = [number for number in sorted(runs.EXPECTED) if number < WIRE_FORMAT]
QUICKSTART = ("--config=experiments/quickstart/config.py", *runs.TINY)
# CI reads runs on a disk; the long suite has buckets.
# releases_test.py adds runs with a key on a disk.
CASES = [
  (4, False, "file"),
  pytest.param(4, True, "s3", marks=LONG),
  *(pytest.param(n, False, "gs", marks=LONG) for n in EARLIER[1:]),
]


def last_evaluation(workdir):
  return json.loads((workdir / "eval.jsonl").read_text().splitlines()[-1])


def assert_replay_is_refused(run, remedy):
  """The client of an emulated bucket may log a line before the error."""
  result = launch("replay", *run.flags)
  assert result.code == 2 and remedy in result.err.splitlines()[-1], result.err


def assert_replays(run, commits, *flags):
  """The run must match bit for bit, unless another processor wrote it."""
  told = json.loads(done("replay", *run.flags, *flags).out)
  assert (told["first_mismatch"], told["commits"]) == (None, commits)
  if told["deviation"] is None:
    assert told["matched"] == commits
  else:
    assert told["recomputed"] == commits
    assert told["deviation"]["parameters"] < 0.05
    assert told["deviation"]["loss"] < 0.001


def can_recompute(run):
  """The very code that recorded a run refuses to compare it by distance."""
  header, here = history.load(run.open()).lives[0].header, facts()
  return header.code_version != code_version() or all(
    getattr(header, name) == here[name]
    for name in ("cpu_features", "libraries")
  )


@pytest.mark.slow
@pytest.mark.parametrize(
  "number, keyed, store",
  [
    *CASES,
    *(pytest.param(n, False, "file", marks=soak) for n in EARLIER[1:]),
    pytest.param(WIRE_FORMAT, True, "file", marks=soak),
  ],
)
@pytest.mark.ci_cases("4-False-file", f"{EARLIER[-1]}-False-file")
def test_commands_that_read_find_the_whole_run(
  number, keyed, store, tmp_path, monkeypatch
):
  run = runs.unpack(number, tmp_path, keyed=keyed, store=store)
  expected, workdir = runs.EXPECTED[number], run.workdir
  before = run.objects(), (workdir / "config.json").read_bytes()
  (workdir / "eval.jsonl").unlink()

  assert "goodput so far" in done("status", *run.flags).out
  done("evaluate", *run.flags)
  measured = last_evaluation(workdir)
  assert measured["params_digest"] == expected["params_digest"]
  assert measured["loss"] == pytest.approx(expected["loss"], rel=1e-5)
  done("evaluate", *run.flags, "--of=learner:0")
  of_learner = last_evaluation(workdir)["loss"]
  assert of_learner == pytest.approx(expected["loss_of_learner_0"], abs=1e-4)
  assert done("sample", *run.flags, "--prompt=The ").out.strip()
  done("export", *run.flags, f"--output={tmp_path / 'export'}")
  exported = b"".join(contents(tmp_path / "export").values())
  assert expected["params_digest"].encode() in exported

  report = done("report", *run.flags).out
  assert "Completed: 60 rounds" in report and "damaged" not in report
  summary = json.loads((workdir / "summary.json").read_text())
  assert summary["run_id"] == expected["run_id"]
  assert summary["bytes"]["up"] > 0 and summary["bytes"]["down"] > 0
  table = done("restore", *run.flags).out
  for tokens in expected["snapshot_tokens"].values():
    assert f"{tokens:,}" in table

  lives = history.load(run.open()).lives
  assert sum(len(life.records) for life in lives) == expected["records"]
  monkeypatch.setenv("XLA_FLAGS", "")  # as when the run was stored
  if number != WIRE_FORMAT:
    assert_replay_is_refused(run, f"Replay it with ddiloco {RELEASES[number]}.")
  elif can_recompute(run):
    assert_replays(run, 60)
    assert_replays(run, 28, "--from_round=32")
  else:
    assert_replays(run, 60, "--decisions_only")
  assert "This run is over" in done("local", *run.flags).out
  assert (run.objects(), (workdir / "config.json").read_bytes()) == before


@soak
@pytest.mark.parametrize("number, keyed, store", CASES)
@pytest.mark.long
def test_a_resumed_run_keeps_its_state_and_history(
  number, keyed, store, tmp_path
):
  run = runs.unpack(number, tmp_path, keyed=keyed, store=store)
  last = messages.decode(Commit, run.open().get(keys.commit(60)).value)
  old_lives = history.load(run.open()).lives
  flags = (*runs.EXPECTED[number].get("flags", ()), "--config.stop.rounds=70")
  # At full speed, the learners starve an emulated store of CPU time and take
  # thousands of steps in ten rounds, which the replay has to repeat.
  flags += ("--config.learners.slowdown=(24.0,)",)
  if number != 4:  # It has encoded steps, and goes on as a large model.
    flags += ("--config.syncer.large=on",)
  assert "70 rounds" in done("local", *run.flags, *QUICKSTART, *flags).out
  past = history.load(run.open())
  new = [life for life in past.lives if life.incarnation == 2]
  assert [life.header.format for life in new] == [WIRE_FORMAT] * 3
  assert new[0].records[0].event.digest == last.digest
  assert all(life.header.restored[0] == 1 for life in new[1:])
  assert past.newest.tokens > last.tokens
  assert tuple(x for x in past.lives if x.incarnation == 1) == old_lives
  assert_replay_is_refused(run, "--from_round")
  told = json.loads(done("replay", *run.flags, "--from_round=64").out)
  assert told["matched"] == told["commits"] == 6


@soak
@pytest.mark.parametrize(
  "number, which",
  [
    pytest.param(4, "--round=48", marks=pytest.mark.long),
    pytest.param(9, "--newest", marks=pytest.mark.long),
    pytest.param(10, "--round=48", marks=pytest.mark.long),
    pytest.param(11, "--round=48", marks=pytest.mark.long),
    pytest.param(12, "--round=48", marks=pytest.mark.long),
    pytest.param(13, "--round=48", marks=pytest.mark.long),
    pytest.param(14, "--round=48", marks=pytest.mark.long),
    pytest.param(15, "--round=48", marks=pytest.mark.long),
    pytest.param(16, "--round=48", marks=pytest.mark.long),
    (17, "--round=48"),
  ],
)
def test_a_run_is_restored(number, which, tmp_path):
  run = runs.unpack(number, tmp_path, keyed=True)
  into = runs.Stored(tmp_path / "new", str(tmp_path / "new/exchange"))
  into.key_file = run.key_file
  before = run.objects()
  flags = (*QUICKSTART, "--config.stop.rounds=66", f"--into={into.workdir}")
  assert "66 rounds" in done("restore", *run.flags, which, *flags).out
  assert run.objects() == before
  assert wire.format_of(into.open().get(keys.commit(0)).value) == WIRE_FORMAT
  past = history.load(into.open())
  resumed = [x for x in past.lives if isinstance(x.records[0].event, Resumed)]
  assert len(resumed) == (0 if which == "--newest" else 2)
  told = json.loads(done("replay", *into.flags).out)
  assert told["matched"] == told["commits"] == 66 - past.start.round


# --- Other releases -----------------------------------------------------------


def with_format(data, number):
  head, _, body = data.partition(b"\n")
  return runs.framed(number, head.split()[2].decode(), body)


def make_newer(run, name):
  raw = TensorStoreExchange(run.url)
  raw.put(name, with_format(raw.get(name).value, WIRE_FORMAT + 1))


def assert_called_newer(result):
  assert_user_error(result, "newer release")
  assert f"format {WIRE_FORMAT + 1}" in result.err
  assert f"reads {WIRE_FORMAT}" in result.err


@pytest.mark.slow
@pytest.mark.parametrize("t", [0, 60])
@pytest.mark.ci_cases("60")
def test_a_newer_run_is_reported_before_anything_is_written(t, tmp_path):
  run = runs.unpack(9, tmp_path)
  make_newer(run, keys.commit(t))
  before = run.objects(), (run.workdir / "config.json").read_bytes()
  longer = (*QUICKSTART, "--config.stop.rounds=70")
  assert_called_newer(launch("local", *run.flags, *longer))
  for command in ("status", "report", "replay"):
    assert_called_newer(launch(command, *run.flags))
  assert (run.objects(), (run.workdir / "config.json").read_bytes()) == before


@pytest.mark.parametrize("name", [keys.lease(0), keys.member(1, 1)])
def test_a_newer_peer_is_reported_before_anything_is_written(name, tmp_path):
  run = runs.unpack(9, tmp_path)
  make_newer(run, name)
  before = run.objects(), (run.workdir / "config.json").read_bytes()
  longer = (*QUICKSTART, "--config.stop.rounds=70")
  assert_called_newer(launch("local", *run.flags, *longer))
  assert_called_newer(launch("learner", *run.flags, *longer))
  assert (run.objects(), (run.workdir / "config.json").read_bytes()) == before


def test_a_newer_config_file_is_not_called_damaged(tmp_path):
  run = runs.unpack(9, tmp_path)
  path = run.workdir / "config.json"
  stored = json.loads(path.read_text())
  stored["config"]["sync"]["of_the_future"] = 1
  path.write_text(json.dumps(stored | {"format": WIRE_FORMAT + 1}))
  assert_called_newer(launch("local", *run.flags))


@pytest.mark.parametrize(
  "kind, name", [(Lease, "lease/0"), (Member, "members/1.1")]
)
def test_nothing_is_written_while_an_earlier_release_trains(
  kind, name, tmp_path
):
  run = runs.unpack(4, tmp_path)
  raw, stop = TensorStoreExchange(run.url), threading.Event()
  record = messages.decode(kind, raw.get(name).value)
  record = replace(record, host="elsewhere", pid=1)
  if kind is Member:
    record = replace(record, left=False)

  def beat(count):
    raw.put(name, with_format(messages.encode(replace(record, beat=count)), 4))

  def live():
    for count in range(1, 600):
      if stop.wait(0.1):
        return
      beat(count)

  beat(0)
  before = run.objects() | {name: b""}, contents(run.workdir / "checkpoints")
  config = (run.workdir / "config.json").read_bytes()
  thread = threading.Thread(target=live)
  thread.start()
  try:
    result = launch("local", *run.flags, *QUICKSTART, "--config.stop.rounds=70")
  finally:
    stop.set()
    thread.join()
  assert result.code == 2
  assert "an earlier release is still training" in result.err
  assert "format 4" in result.err and f"format {WIRE_FORMAT}" in result.err
  after = run.objects() | {name: b""}, contents(run.workdir / "checkpoints")
  assert after == before
  assert (run.workdir / "config.json").read_bytes() == config


def test_a_resume_can_change_the_config_file_of_the_first_release(tmp_path):
  workdir = runs.unpack(4, tmp_path).workdir
  config = workdir_lib.read_config(workdir).with_keys("stop", rounds=70)
  resolving.settle_config(workdir, config, started=True)
  assert workdir_lib.read_config(workdir) == config
