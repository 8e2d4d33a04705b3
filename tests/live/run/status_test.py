"""What the status says of simulated runs, whose clock it shares."""

import sys
import time

import pytest
from msgspec.structs import replace

from ddiloco.config import Config
from ddiloco.config.types import SECOND_NS
from ddiloco.live.run.monitor import Monitor
from ddiloco.live.run.status import Watch
from ddiloco.protocol import evaluation, keys, messages
from ddiloco.protocol.messages import Conduct, Health, Lease
from ddiloco.protocol.retention import SWEPT
from ddiloco.protocol.rules import StopRequested
from ddiloco.report.workdir import EVALUATIONS, append_line
from tests.configs import CONSTANT_H, override
from tests.engine.syncer.load_test import Machine
from tests.sim import worlds

FOREVER_NS = 10**6 * SECOND_NS


class Run:
  """A simulated run, and an onlooker's exchange."""

  url = "the simulated exchange"

  def __init__(self, monkeypatch, **groups):
    base = {
      "learners": {"count": 2, "slowdown": (1.0,)},
      "sync": {"num_fragments": 4, "interval_steps": 8},
      "sim": {"step_s": 1.0},
      "stop": {"rounds": 10_000},
      "live": {"checkpoint_every_steps": 5},
    }
    config = override(override(Config().to_dict(), base).to_dict(), groups)
    self.world, _ = worlds.begin(config)
    self.delays_ns = {}  # of the next step or merge, by process
    self.health = None  # replaces that of the commits
    compute_ns = self.world.compute_ns
    self.world.compute_ns = lambda x: (
      self.delays_ns.pop(x.who, 0) or compute_ns(x)
    )
    self.list = self.world.exchange.list
    monkeypatch.setattr(time, "sleep", self.wait)
    monkeypatch.setattr(time, "monotonic", lambda: self.now_s)

  @property
  def now_s(self):
    return 1000 + self.world.heap.now_ns / SECOND_NS

  def get(self, key):
    item = self.world.exchange.get(key)
    if self.health and keys.commit_round(key) and item and item.value != SWEPT:
      commit = messages.decode(messages.Commit, item.value)
      commit = replace(commit, health=self.health(commit.round))
      return item._replace(value=messages.encode(commit))
    return item

  def wait(self, seconds):
    passed = []
    self.world.heap.after(round(seconds * SECOND_NS), passed.append, True)
    self.world.run(lambda: passed, events_max=100_000)

  def lease(self):
    return messages.decode(Lease, self.get(keys.lease(0)).value)

  def look(self):
    watch = Watch(self)
    self.text = watch.look()
    self.healthy = watch.healthy
    return {x.identity for x in watch.problems if x.current}

  def row(self, learner):
    return self.text.splitlines()[2 + learner].split()


@pytest.fixture
def run(monkeypatch):
  run = Run(monkeypatch)
  run.wait(20)
  assert run.look() == set() and run.healthy, run.text
  return run


def test_hung_steps_are_named_and_then_the_missing_commits(run):
  assert "newest commit seen" in run.text and "ends in about" in run.text
  run.delays_ns = {"learner-0": FOREVER_NS, "learner-1": FOREVER_NS}
  run.wait(45)
  assert ("no_commit", None) in run.look() and not run.healthy
  assert "running but not received: learner 0, learner 1" in run.text
  assert "newest commit seen 4" in run.text and "ends in" not in run.text


def test_the_headline_has_both_losses(monkeypatch, tmp_path):
  run = Run(monkeypatch, eval={"where": "islands"})
  run.wait(20)
  run.health = lambda t: messages.Health(
    learners=(messages.Conduct(0, t, loss=2_000_000),)
  )
  append_line(tmp_path / EVALUATIONS, {"unix_ns": 0, "round": 2, "loss": 3.0})
  watch = Watch(run, workdir=tmp_path)
  headline, table = watch.look().split("\n", 1)
  assert ", loss 2.000/token, held-out 3.000/byte at round 2, " in headline
  assert " loss/token " in table
  run_id, put = run.world.commits[0].run_id, run.world.exchange.put
  result = evaluation.Result(run_id, 4, 0, 0, 1, 0, 0, '{"loss": 2.5}')
  put(evaluation.result_key(4), messages.encode(result))
  put(evaluation.CLAIM, messages.encode(evaluation.Claim(run_id, 4)))
  assert ", held-out 2.500/byte at round 4, " in watch.look()


def test_a_terminal_gets_the_headline_in_whole_phrases(monkeypatch):
  run = Run(monkeypatch)
  run.wait(20)
  monkeypatch.setenv("COLUMNS", "80")
  monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
  *broken, last = Watch(run).look().partition("\nlearner ")[0].splitlines()
  assert broken and all(x.endswith(",") for x in broken)
  assert max(map(len, [*broken, last])) <= 80


def test_a_syncer_whose_merge_hangs_says_so_and_lets_its_lease_expire(run):
  run.delays_ns = {"syncer": 60 * SECOND_NS}
  run.wait(16)
  lease = run.lease()
  assert run.look() == {("syncer_stuck", None)}
  assert "the syncer is stuck: a merge has not finished for 1" in run.text
  assert run.lease() == lease
  run.wait(60)
  assert run.look() == set(), run.text


def test_a_suspended_syncer_is_not_stuck_when_it_returns(run):
  run.delays_ns = {"syncer": 3 * SECOND_NS}
  while run.delays_ns:
    run.wait(0.1)
  syncer = run.world.processes["syncer"]
  syncer.pause()
  run.wait(60)
  assert run.look() == {("no_syncer", None)}
  syncer.resume()
  for _ in range(50):
    run.wait(0.1)
    assert not run.lease().stall


@pytest.mark.parametrize(
  "learners, problem, most_s", [(2, "stopped", 0), (1, "no_syncer", 3.2)]
)
def test_a_lease_that_was_given_back_is_not_waited_out(
  run, learners, problem, most_s
):
  for name in ("syncer", *run.world.learners[:learners]):
    run.world.stopped[name] = "it is not restarted"
    run.world.processes[name].deliver(StopRequested("SIGTERM"))
  run.wait(3)
  begun_s = run.now_s
  assert not run.lease().pid and (problem, None) in run.look()
  assert run.now_s - begun_s <= most_s


def test_one_silent_shard_is_named(monkeypatch):
  run = Run(monkeypatch, syncer={"shards": 2})
  run.wait(20)
  run.world.processes["syncer-1"].pause()
  run.wait(2)
  assert run.look() == {("no_syncer", None)}
  assert "ddiloco syncer --shard=1" in run.text


@pytest.mark.slow
@pytest.mark.parametrize(
  "groups, compile_s",
  [
    ({"stop": {"rounds": 16}}, 200),
    ({"sync": {"interval_steps": 64, "num_fragments": 32}}, 0),
    ({"sync": {"interval_steps": 64, "num_fragments": 1}}, 0),
  ],
  ids=["compiling", "closing rounds", "rare rounds"],
)
def test_no_commit_is_overdue_in_a_healthy_run(monkeypatch, groups, compile_s):
  run = Run(monkeypatch, **{"stop": {"rounds": 128}} | groups)
  for learner in ("learner-0", "learner-1"):
    run.delays_ns[learner] = compile_s * SECOND_NS
  longest_ns = 0
  run.wait(2)
  while not run.world.ended:
    lease = run.lease()
    assert not lease.overdue and not lease.stall
    longest_ns = max(longest_ns, lease.quiet_ns)
    run.wait(1)
  assert longest_ns > 50 * SECOND_NS


def test_faulty_learners_are_named_with_their_figures(run):
  def health(t, **faults):
    sound = Conduct(0, t, 250_000_000, 2_087_000, merged=99)
    faulty = Conduct(1, t, 9 * 10**9, 2_100_000, refused=12, refused_round=t)
    return Health(learners=(sound, replace(faulty, **faults)))

  run.health = health
  assert run.look() == {("outliers", 1)} and not run.healthy
  assert run.row(0)[6:9] == ["2.087", "0.25", "0"]
  assert run.row(0)[5].endswith("%")
  assert run.row(1)[6:9] == ["2.1", "9", "12"]
  run.health = lambda t: health(t, refused_round=1)
  assert run.look() == set() and "12 of its updates were refused" in run.text
  run.world.processes["learner-1"].pause()
  run.health = lambda t: health(t, excluded="steer")
  assert run.look() == set() and run.healthy, run.text
  assert run.row(1)[1] == "excluded"
  run.health = lambda t: health(t, excluded="syncer")
  assert run.look() == {("excluded", 1)}


def test_a_learner_that_stops_following_the_run_is_named(run, monkeypatch):
  worlds.stop_following(monkeypatch, run.world.committed)
  run.wait(30)
  assert ("behind", 1) in run.look() and not run.healthy
  assert "learner 1 has stopped following the run: it trained on" in run.text
  assert "learner 0 has stopped" not in run.text


def test_a_learner_that_catches_up_is_not_named(run):
  exchange, lags = run.world.exchange, []
  exchange.begin("partition", "learner-1")
  run.wait(60)
  monitor = Monitor(run, run.world.config)
  assert exchange.end("partition", "learner-1")
  for _ in range(60):
    monitor.poll()
    lags.append(monitor.view.round - monitor.view.members[1].seen)
    assert not monitor.view._list_behind()
    run.wait(0.5)
  assert lags[0] > 50 and lags[-1] < 8


def test_a_learner_that_is_behind_within_one_long_step_is_not_named(
  monkeypatch,
):
  run = Run(monkeypatch, sync=CONSTANT_H)
  run.wait(20)
  worlds.stop_following(monkeypatch, run.world.committed)
  run.delays_ns = {"learner-1": FOREVER_NS}
  run.wait(30)
  assert ("behind", 1) not in run.look()
  assert run.world.processes["learner-1"].actor.state.seen < 30


def test_the_launchers_monitor_backs_off_while_the_run_is_idle(run):
  monitor, get, reads = Monitor(run, run.world.config), run.get, []
  run.delays_ns = {"learner-0": FOREVER_NS, "learner-1": FOREVER_NS}
  for _ in range(2):
    run.get = lambda key: reads.append(key) or get(key)
    reads.clear()
    for _ in range(600):
      monitor._poll_if_due()
      run.wait(0.1)
  assert len(reads) < 120  # in a minute
  assert monitor.view.is_live(0) and monitor.view.is_live(1)


def test_a_syncer_that_lacks_cores_is_a_warning(monkeypatch):
  Machine(monkeypatch, round_s=4.0)
  run = Run(monkeypatch)
  run.wait(150)
  assert run.look() == set() and run.healthy
  assert "\nthe syncer needs about 3 cores for H = 8, and gets 1.0" in run.text
