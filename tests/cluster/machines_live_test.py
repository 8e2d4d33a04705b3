"""Two hosts share a run, each with `ddiloco local --learners`."""

import contextlib
import json
import os
import shutil
import signal
import subprocess

import pytest

from ddiloco.engine.records import read_record
from ddiloco.live.run import exchanges, stored_run
from ddiloco.live.run.monitor import Monitor
from ddiloco.protocol import keys
from ddiloco.protocol.messages import Lease
from ddiloco.report import numbering, peers
from ddiloco.report.workdir import read_evaluations
from tests.live import processes
from tests.live.processes import wait_for
from tests.store import stores

pytestmark = pytest.mark.live

ENDLESS = 1_000_000
# Like two rented machines, these hosts have one name and their own process IDs.
NAMESPACE = "unshare --map-root-user --pid --fork --mount-proc".split()
SLEEPY = {"program": "tests.live.program:build", "learners_batch_size": "(4,)"}


class Hosts:
  """Host i runs learner i, in a process group and a workdir of its own."""

  def __init__(self, commands, folder, url, prefix=(), **config):
    self.commands, self.folder, self.url = commands, folder, url
    self.prefix, self.running, self.own = prefix, {}, {0: {}, 1: {}}
    self.config = {"sync_quorum_min": 1, "stop_rounds": ENDLESS} | config
    self.exchange = exchanges.open_exchange(url)

  def workdir(self, host):
    return self.folder / f"host-{host}"

  def start(self, host, *more, learners=None, **changes):
    config = self.config | self.own.get(host, {}) | changes
    learners = host if learners is None else learners
    self.running[host] = self.commands.start(
      "local",
      *processes.run_flags(self.workdir(host), **config),
      f"--exchange={self.url}",
      *([f"--learners={learners}"] if learners != "" else []),
      *more,
      workdir=self.workdir(host),
      prefix=self.prefix,
    )
    return self.running[host]

  def run(self, host, command, *flags):
    workdir = self.workdir(host)
    flags = f"--workdir={workdir}", *flags
    started = self.commands.start(command, *flags, workdir=workdir)
    assert started.finish() == 0, started.explain()
    return started

  def assert_refused(self, *words, **options):
    """Starts a third host, which must fail before it starts any process."""
    third = self.start(2, **options)
    del self.running[2]
    assert third.finish() == 2, third.explain()
    assert all(word in third.stderr for word in words), third.stderr
    assert not processes.journal(third.workdir)
    assert not (third.workdir / "config.json").exists()

  def read_commit(self):
    if not stored_run.has_run(self.exchange):
      return None
    monitor = Monitor(self.exchange, stored_run.read_start(self.exchange)[1])
    monitor.poll()
    return monitor.view.commit

  def count_merged(self):
    """The incarnation and the steps of each learner in the newest commit."""
    for run in self.running.values():
      assert run.process.poll() is None, run.explain()
    commit = self.read_commit()
    progress = commit.progress if commit else ()
    return {x.learner: (x.incarnation, x.steps) for x in progress}

  def wait_for_merges(self, *learners):
    """Waits for three commits that have new work of these learners."""
    for _ in range(3):
      before = self.count_merged()

      def have_advanced(before=before):
        now = self.count_merged()
        return all(now.get(i, ()) > before.get(i, ()) for i in learners)

      wait_for(f"merge of learners {learners}", have_advanced)

  def read_lease(self):
    return read_record(Lease, self.exchange.get(keys.lease(0)))

  def find_merging(self):
    """The host whose syncer has the lease."""
    lease = self.read_lease()
    learners = [x.record for x in peers.read_peers(self.exchange)][1:]
    machine = lease.nonce.partition("_")[0]
    (host,) = (
      x.learner
      for x in learners
      if x.nonce.startswith(machine)
      and lease.pid
      in processes.noted(self.workdir(x.learner), "start", "syncer")
    )
    return host

  def kill(self, host):
    """Kills all of a host's processes at once, and proves it."""
    run = self.running.pop(host)
    assert len(processes.processes_of(run.workdir)) >= 3
    os.killpg(run.process.pid, signal.SIGKILL)
    assert run.finish() == -signal.SIGKILL
    wait_for("death", lambda: not processes.processes_of(run.workdir))
    assert processes.journal(run.workdir)[-1]["what"] != "end"

  def interrupt(self, host):
    """Presses Ctrl-C, which signals the whole group."""
    run = self.running.pop(host)
    os.killpg(run.process.pid, signal.SIGINT)
    assert run.finish() == 4, run.explain()
    assert "Stopped on this machine only" in run.stdout

  def end_run(self, host):
    """Lowers the limit, and waits for the hosts that are running."""
    rounds = numbering.get_round(self.read_commit())
    self.run(host, "steer", f"stop.rounds={rounds + 12}", "--wait_s=0")
    return self.finish()

  def finish(self):
    """Returns the hosts' summaries, which must agree on the final model."""
    summaries = []
    for host in list(self.running):
      run = self.running.pop(host)
      assert run.finish() == 0, run.explain()
      summary = json.loads((run.workdir / "summary.json").read_text())
      rounds = numbering.get_round(self.read_commit())
      assert (summary["status"], summary["rounds"]) == ("completed", rounds)
      assert summary["eval"]["round"] == rounds
      assert sorted(summary["learners"]) == ["0", "1"]
      summaries.append(summary)
    assert len({(x["run_id"], x["eval"]["loss"]) for x in summaries}) == 1
    return summaries


@pytest.fixture
def make_hosts(tmp_path):
  with processes.commands_in(tmp_path) as commands:

    def make(url=str(tmp_path / "exchange"), **options):
      return Hosts(commands, tmp_path, url, **options)

    yield make
    for process in commands.started:
      if process.poll() is None:
        with contextlib.suppress(ProcessLookupError):
          os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.slow
def test_a_host_trains_on_when_the_one_that_merges_dies(make_hosts):
  hosts = make_hosts(**SLEEPY, learners_slowdown="(1.0,)")
  for host in 0, 1:
    hosts.start(host)
  hosts.wait_for_merges(0, 1)
  dead, epoch = hosts.find_merging(), hosts.read_lease().epoch
  hosts.kill(dead)
  hosts.wait_for_merges(1 - dead)
  assert hosts.find_merging() == 1 - dead and hosts.read_lease().epoch > epoch
  hosts.end_run(1 - dead)


@pytest.mark.soak
@pytest.mark.long
@pytest.mark.parametrize("where, large", [("cpu", "off"), ("islands", "on")])
def test_each_host_dies_in_turn_on_s3(make_hosts, tmp_path, where, large):
  """The built-in model. `make test-s3` runs this on SeaweedFS."""
  if subprocess.call([*NAMESPACE, "true"]):
    pytest.skip("this user may not create a PID namespace")
  hosts = make_hosts(
    stores.new_s3_url(),
    prefix=NAMESPACE,
    eval_where=where,
    syncer_large=large,
    learners_slowdown="(30.0,)",
    live_lease_s=10,  # On a busy machine, only a death moves the lease.
  )
  shutil.copytree(processes.text(), tmp_path / "copy")
  hosts.own[1] = {"data_path": tmp_path / "copy", "learners_threads": 2}
  for host in 0, 1:
    hosts.start(host)
  hosts.wait_for_merges(0, 1)
  for loses_workdir in False, True:
    dead, epoch = hosts.find_merging(), hosts.read_lease().epoch
    hosts.kill(dead)
    hosts.wait_for_merges(1 - dead)
    if loses_workdir:
      shutil.rmtree(hosts.workdir(dead))
    hosts.start(dead)
    hosts.wait_for_merges(0, 1)
    assert hosts.find_merging() == 1 - dead
    assert hosts.read_lease().epoch == epoch + 1
  first, second = hosts.end_run(0)
  assert first["tokens"] == second["tokens"]
  assert [x["incarnations"] for x in first["learners"].values()] == [2, 2]
  for host in 0, 1:
    assert "data.path" not in (hosts.workdir(host) / "summary.json").read_text()
  exports = []
  for host in 0, 1:
    output = tmp_path / f"model-{host}"
    hosts.run(host, "export", f"--output={output}")
    exports.append(json.loads((output / "export.json").read_text()))
  assert exports[0]["params_digest"] == exports[1]["params_digest"]
  assert exports[0]["round"] == first["rounds"]


@pytest.mark.soak
@pytest.mark.long
def test_mistakes_harm_nothing_and_the_run_resumes_and_grows(make_hosts):
  hosts = make_hosts(**SLEEPY, learners_slowdown="(1.0,)")
  script = "--faults=at round 5 kill learner 0; at round 9 kill learner 1"
  hosts.start(1, script)
  hosts.wait_for_merges(1)
  hosts.start(0, script)
  for host in 0, 1:
    wait_for(
      "restart",
      lambda i=host: processes.noted(hosts.workdir(i), "exit", f"learner {i}"),
    )
  hosts.wait_for_merges(0, 1)
  lives = keys.newest_lives(hosts.exchange.list(keys.MEMBERS))
  hosts.assert_refused("learner 1 is already training", learners=1)
  hosts.assert_refused("is already training", "--learners", learners="")
  hosts.assert_refused("learners.count = 2", learners=2)
  hosts.assert_refused("cannot change", "seed = 7", learners=0, seed=7)
  hosts.assert_refused("stop.rounds = 9 ", learners=0, stop_rounds=9)
  assert keys.newest_lives(hosts.exchange.list(keys.MEMBERS)) == lives
  assert not hosts.exchange.list("steer/")

  first = hosts.find_merging()
  hosts.interrupt(first)
  hosts.wait_for_merges(1 - first)
  hosts.interrupt(1 - first)
  # A resume may change a key that the exchange's commits do not record.
  hosts.config["learners_batch_size"] = "(8,)"
  for host in 0, 1:
    hosts.start(host)
    hosts.wait_for_merges(host)
  hosts.interrupt(0)
  (summary,) = hosts.end_run(1)
  assert [x["took_effect"] for x in summary["faults"]] == [True]

  # A host that has missed the end gets its results, even without its workdir.
  for loses_workdir in False, True:
    if loses_workdir:
      shutil.rmtree(hosts.workdir(0))
    hosts.start(0)
    assert hosts.finish()[0]["rounds"] == summary["rounds"]

  hosts.config["stop_rounds"] = 2 * ENDLESS
  for host in 0, 1:
    hosts.start(host)
  hosts.wait_for_merges(0, 1)
  assert hosts.end_run(0)[0]["rounds"] > summary["rounds"]
  assert read_evaluations(hosts.workdir(0), [])


@pytest.mark.soak
@pytest.mark.long
@pytest.mark.parametrize(
  "mistake, words",
  [
    ({"seed": 7}, "seed = "),
    ({"inner_learning_rate": 0.5}, "inner.learning_rate = "),
    ({"learners": 0}, "own IDs"),
  ],
)
def test_of_two_that_disagree_and_start_at_once_one_goes_on(
  make_hosts, mistake, words
):
  hosts = make_hosts(**SLEEPY, learners_slowdown="(1.0,)")
  runs = hosts.start(0), hosts.start(1, **mistake)
  (loser,) = wait_for(
    "refusal", lambda: [i for i in (0, 1) if runs[i].process.poll() is not None]
  )
  assert hosts.running.pop(loser).finish() == 2, runs[loser].explain()
  assert words in runs[loser].stderr
  if "learners" in mistake:
    hosts.start(loser, learners=1)
  else:
    hosts.start(loser, **({} if loser else mistake))
  hosts.wait_for_merges(0, 1)
  hosts.end_run(0)
