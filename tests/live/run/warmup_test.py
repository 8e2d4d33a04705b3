"""Commands show and take rounds, also after a warm-up."""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

import ddiloco
from ddiloco import config as config_lib
from ddiloco.checks.replay import history, shapes
from ddiloco.config.types import Exit
from ddiloco.engine.syncer.merging import FragmentRound
from ddiloco.live import eval_queue
from ddiloco.live.run import exchanges, restore, steer, stored_run
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.live.run.status import Watch
from ddiloco.protocol import keys, messages, numbering
from ddiloco.protocol.messages import Course
from ddiloco.report.progress import Formatter
from ddiloco.report.workdir import read_evaluations
from ddiloco.sim.train import simulate
from tests.launch.commands import assert_user_error, done, launch
from tests.live.processes import (
  DEADLINE_S,
  environment,
  journal,
  live_flags,
  newest_round,
)
from tests.live.run.monitor_test import make_commit
from tests.loop import own_loop
from tests.sim import runs
from tests.sim.small import MemoryStore, make_config

# H is 24 for 6 rounds, then 4 for 10, 12 for 20, and 24 from round 36 on.
COURSE = Course(warmup=((0, 24), (6, 4), (66, 12), (106, 24)))
CONFIG = make_config(
  sync={
    "interval_steps": 12,
    "num_fragments": 12,
    "fragmentation": "balanced_sub_tensor",
    "warmup_steps": 120,
  },
  learners={"slowdown": (1.0,)},
  stop={"rounds": 120},
  snapshot={"every_rounds": 50},
)


def open_store(workdir):
  return exchanges.open_exchange(workdir_lib.exchange_url(workdir, ""))


@pytest.fixture(scope="module")
def workdir(tmp_path_factory):
  folder = tmp_path_factory.mktemp("run")
  code = simulate(CONFIG, workdir=folder, store=open_store(folder), seed=1)
  assert code is Exit.OK
  assert stored_run.read_newest(open_store(folder), CONFIG).round > 170
  return folder


def test_status_steering_and_advice_name_the_last_round(workdir):
  store = open_store(workdir)
  watch = Watch(store, workdir=workdir)
  assert watch.look().startswith("finished: 120 of 120 rounds,")
  assert watch.round == 120
  helm = steer.Helm(store, workdir)
  assert helm.round == 120  # `--finish` makes it the limit.
  assert helm.overview().startswith("The run is at round 120,")
  advice = stored_run.if_over(store, CONFIG)
  assert "at round 120 and" in advice and "stop.rounds=240." in advice


def test_a_snapshot_is_listed_and_found_by_its_round(workdir):
  store = open_store(workdir)
  rounds = [int(x.split()[0]) for x in restore.table(store).splitlines()[1:]]
  assert {50, 100} < set(rounds)  # The others are restore points.
  for t in rounds:
    commit = restore.find(store, t, CONFIG).manifest.commit
    assert numbering.get_round(commit) == t
  step = restore.find(store, 100, CONFIG).manifest.commit.round
  others = f"complete ones of rounds {', '.join(map(str, rounds))}"
  with pytest.raises(config_lib.ConfigError, match=others):
    restore.find(store, step, CONFIG)


def test_a_replay_counts_rounds(workdir, tmp_path):
  said, past = [], history.load(open_store(workdir))
  shapes.replay(
    past, cache_dir=str(tmp_path), decisions_only=False, say=said.append
  )
  assert said[-1] == "round 120 of 120 has the same bits"


def test_messages_about_damage_count_rounds(workdir, tmp_path, caplog):
  copy = shutil.copytree(workdir, tmp_path / "copy")
  store = open_store(copy)
  ref = stored_run.read_newest(store, CONFIG).fragments[5]
  store.delete(keys.params(ref.version, 5, ref.epoch))
  with pytest.raises(ddiloco.DamagedRun, match="of round 120, the newest"):
    ddiloco.load_params(copy)
  manifest = restore.newest(store, CONFIG).manifest
  warmup = numbering.get_warmup(manifest.commit)
  back = numbering.count_rounds(warmup, manifest.versions[5])
  assert 96 < back <= 108 < manifest.versions[5]
  assert f"back to round {back}: its merge of round {back + 12} " in caplog.text


@pytest.mark.slow
def test_the_outer_clock_and_users_rules_get_each_merges_round(
  tmp_path, monkeypatch
):
  seen, step = [], FragmentRound.step

  def note(self, old, inputs, buffers):
    seen.append((inputs.number, int(inputs.facts.round)))
    return step(self, old, inputs, buffers)

  monkeypatch.setattr(FragmentRound, "step", note)
  config = CONFIG.with_keys("outer", clock="round", warmup=40)
  config = config.with_keys("stop", rounds=60, merge_all=False)
  config = config.with_keys("sim", delay_s=0.01)  # It groups the rounds.
  store = runs.train(tmp_path, config, seed=1)
  commits = runs.commits(store)
  newest = commits[max(commits)]
  assert newest.round > 80 and len(store.list("commit/")) < newest.round - 20
  warmup = numbering.get_warmup(newest)
  rounds = [numbering.count_rounds(warmup, t + 1) for t in range(newest.round)]
  assert sorted(seen)[-newest.round :] == list(zip(rounds, rounds, strict=True))


@pytest.mark.parametrize(
  "t, text",
  [
    (60, "round 15/100, 6,000 tokens; H = 4 (warming up to 24)"),
    (130, "round 60/100, 13,000 tokens"),
  ],
)
def test_the_progress_line_shows_the_warm_up(tmp_path, t, text):
  config = make_config(sync={"interval_steps": 24}, stop={"rounds": 100})
  formatter = Formatter(config, tmp_path)
  formatter.note(make_commit(t, course=COURSE), 0.0)
  assert formatter.format(None).text == text


def test_the_queue_follows_the_warm_up(tmp_path, workdir, monkeypatch):
  monkeypatch.setattr(eval_queue, "_objects_of", lambda *_: [])
  config = make_config(
    sync={"interval_steps": 24, "num_fragments": 24}, eval={"every_rounds": 10}
  )
  store = MemoryStore(
    {keys.commit(0): open_store(workdir).get(keys.commit(0))[0]}
  )
  queue = eval_queue.Queue(store, config, tmp_path)
  for t in range(1, 125):
    store.put(keys.commit(t), messages.encode(make_commit(t, course=COURSE)))
    queue.fill()
  # These are the first global steps of rounds 10, 20, 30, 40 and 50.
  assert queue.rounds() == [25, 73, 93, 110, 120]
  assert queue.due() == eval_queue.Queue(store, config, tmp_path).due() == 60


@pytest.mark.live
@pytest.mark.slow
def test_a_live_run_counts_rounds_throughout(tmp_path, monkeypatch):
  for name, value in environment().items():
    monkeypatch.setenv(name, value)
  old, new = tmp_path / "old", tmp_path / "new"
  flags = live_flags(
    old,
    sync_wait="exact",  # It warms up at any speed of the machine.
    sync_warmup_steps=48,
    sync_outlier_factor=0.0,  # The guard's doubts would suspend the warm-up.
    learners_slowdown="(4.0,)",
    stop_rounds=90,
    eval_every_rounds=20,
    snapshot_every_rounds=40,
    faults="at round 30 pause learner 1 for 0.2s",
  )
  done("local", *flags)
  summary = json.loads((old / "summary.json").read_text())
  last = read_evaluations(old, [])[-1]
  assert summary["rounds"] == summary["eval"]["round"] == last["round"] == 90
  assert last["global_step"] > 120 and last["loss"] == summary["eval"]["loss"]
  assert {x["steps"] for x in summary["learners"].values()} <= {*range(88, 95)}
  (fault,) = (x for x in journal(old) if x["what"] == "fault")
  assert fault["took_effect"] and 30 <= fault["evidence"]["at_round"] <= 90

  _, *rows = done("restore", f"--workdir={old}").out.splitlines()
  t = min(int(x.split()[0]) for x in rows if "restore point" not in x)
  assert t in (40, 80)
  command = "restore", f"--workdir={old}", f"--into={new}"
  assert_user_error(launch(*command, "--round=91"), f" {t}")
  assert f"continues from round {t}." in done(*command, f"--round={t}").out
  summary = json.loads((new / "summary.json").read_text())
  assert summary["rounds"] == 90
  assert any(f"snapshot of round {t} of run" in x for x in summary["story"])
  evaluations = read_evaluations(new, [])
  assert (evaluations[0]["round"], evaluations[-1]["round"]) == (t, 90)
  log = (new / "logs/syncer.log").read_text()
  assert f"continues from round {t} of run" in log


@pytest.mark.live
@pytest.mark.slow
def test_a_loop_counts_rounds_while_it_trains_and_after_the_end(tmp_path):
  sync = {"interval_steps": 12, "warmup_steps": 48, "quorum_min": 2}
  settings = own_loop.SETTINGS | {
    "sync": own_loop.SETTINGS["sync"]
    | sync
    | {"wait": "exact", "outlier_factor": 0.0},
    "stop": {"rounds": 72},
    "learners": {"count": 2},
    "live": {"start_deadline_s": DEADLINE_S},
  }

  def train(learner):
    options = {"learner": learner, "syncer": not learner, **settings}
    island = ddiloco.join(tmp_path, own_loop.params(1.0), **options)
    tree, steps = island.params, 0
    while not island.over:
      tree, steps = own_loop.train(island, tree, 1), steps + 1
      assert steps - 12 <= island.round <= steps + 12
    island.final_params(DEADLINE_S)
    return island.round

  with ThreadPoolExecutor() as threads:
    last, other = threads.map(train, (0, 1))
  assert 72 <= last == other < 78  # A fragment is due in every sixth round.
  assert newest_round(tmp_path) > 100
  with ddiloco.join(tmp_path, own_loop.params(1.0), syncer=False) as late:
    assert late.round == last
