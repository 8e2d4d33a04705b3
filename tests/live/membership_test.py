"""Learners that nobody planned join, leave, die and come back in a live run.

The run has a key: whoever has it takes part, and nobody sees it.
"""

import base64
import contextlib
import pathlib

import pytest

from ddiloco.live.run.exchanges import open_exchange, read_key
from ddiloco.protocol import keys, messages, syncer_types, wire
from ddiloco.protocol.messages import Member
from ddiloco.store.exchange import TensorStoreExchange
from tests.live import processes
from tests.live.live_run_test import Evidence
from tests.live.processes import wait_for
from tests.sim.runs import commands_of

pytestmark = [pytest.mark.live, pytest.mark.slow]

PLANNED, ALL = 2, 5
ROUNDS = 50
KILLED, STOPPED = 2, 3  # the first of them comes back; 4 stays
SECRET = b"it was a dark and stormy key, Nobody knows 17"
FORMS = (SECRET, SECRET.hex().encode(), base64.b64encode(SECRET))


class Run:
  """A launcher with two learners, and three that are started by hand."""

  def __init__(self, commands, folder):
    self.commands, self.workdir = commands, folder / "run"
    self.key = folder / "key"
    self.key.write_bytes(SECRET)
    self.key.chmod(0o600)
    url = str(self.workdir / "exchange")
    self.exchange = open_exchange(url, read_key(str(self.key)))
    self.local = self.start("local")
    self.learners = {}

  def start(self, module, *flags, workdir=None):
    workdir = workdir or self.workdir
    own = processes.live_flags(
      workdir,
      data_shards=ALL,
      stop_rounds=ROUNDS,
      # What they do while rounds are held is a lot for one answer.
      sync_outlier_factor=0.0,
    )
    key = f"--run_key_file={self.key}"
    return self.commands.start(module, *flags, *own, key, workdir=workdir)

  def join(self, learner):
    """One with an even number has a workdir of its own, as elsewhere."""
    flags, workdir = [f"--learner={learner}"], None
    if learner % 2 == 0:
      workdir = self.workdir.parent / f"machine-{learner}"
      flags.append(f"--exchange={self.workdir / 'exchange'}")
    self.learners[learner] = self.start("learner", *flags, workdir=workdir)

  def members(self):
    found = {}
    for key in self.exchange.list(keys.MEMBERS):
      data = self.exchange.get(key).value
      found[keys.member_life(key)] = messages.decode(Member, data)
    return found

  def wait_until_they_step(self, *lives):
    def stepping():
      members = self.members()
      return all(life in members and members[life].steps for life in lives)

    wait_for(f"steps of {lives}", stepping)

  def wait_until_counted(self, *lives):
    missing = set(lives)

    def counted():
      for key in self.exchange.list(keys.COMMITS)[-12:]:
        with contextlib.suppress(wire.WireError):  # swept meanwhile
          data = self.exchange.get(key).value
          commit = messages.decode(messages.Commit, data)
          missing.difference_update(
            (item.learner, item.incarnation) for item in commit.counted
          )
      return not missing

    wait_for(f"answers of {lives}", counted)


@pytest.mark.soak
@pytest.mark.long
def test_learners_come_and_go(tmp_path):
  with processes.commands_in(tmp_path) as commands:
    run = Run(commands, tmp_path)
    run.wait_until_they_step((0, 1), (1, 1))
    joiners = range(PLANNED, ALL)
    with processes.rounds_held(run.workdir):
      for learner in joiners:
        run.join(learner)
      run.wait_until_they_step(*((m, 1) for m in joiners))
      check_processes(tmp_path)
    run.wait_until_counted(*((m, 1) for m in range(ALL)))
    with processes.rounds_held(run.workdir):
      run.learners[KILLED].process.kill()
      run.learners[STOPPED].process.terminate()
      run.join(KILLED)
      assert run.learners[STOPPED].finish() == 4
      run.wait_until_they_step((KILLED, 2))
    assert run.local.finish() == 0, run.local.explain()
    for learner in (KILLED, 4):
      command = run.learners[learner]
      assert command.finish() == 0, command.stderr
    assert processes.processes_of(tmp_path) == {}, "all end by themselves"
    check_history(run)
    check_what_is_left(run)


def check_processes(folder):
  """Nothing that other users may see of a process tells the key."""
  found = processes.processes_of(folder)
  assert len(found) >= 1 + 1 + ALL  # the launcher, the syncer, the learners
  for pid in found:
    for name in ("cmdline", "environ"):
      with contextlib.suppress(OSError):  # it has ended
        data = pathlib.Path(f"/proc/{pid}/{name}").read_bytes()
        assert not any(form in data for form in FORMS), (pid, name)


def check_history(run):
  evidence = Evidence(run.workdir, run.exchange)
  summary = evidence.summary
  assert (summary["status"], summary["rounds"]) == ("completed", ROUNDS)
  assert summary["params_digest"] == evidence.params_digest
  assert not [w for w in summary["warnings"] if "tape" in w]
  evidence.check_tokens()
  page = (run.workdir / "report.html").read_text()
  accounts = summary["ledger"]["learners"]
  assert sorted(accounts) == [str(m) for m in range(ALL)]
  for m in range(ALL):
    assert f"learner {m}" in page and accounts[str(m)]["merged"] > 0
    joined = f"learner {m} has joined on" in run.local.stderr
    assert joined == (m >= PLANNED), run.local.stderr
  counted = {
    (item.learner, item.incarnation)
    for life in evidence.lives["syncer"]
    for merge in commands_of(life, syncer_types.Merge)
    for item in merge.counted
  }
  assert counted == {(m, 1) for m in range(ALL)} | {(KILLED, 2)}


def check_what_is_left(run):
  raw = TensorStoreExchange(run.exchange.url)
  names = raw.list("")
  rooms = {name.split("/")[0] for name in names}
  assert rooms >= {"commit", "lease", "members", "state", "tape"}
  for name in names:
    assert raw.get(name).value.startswith(b"ddiloco-sealed 2 "), name
  for path in run.workdir.parent.rglob("*"):
    if path.is_file() and path != run.key:
      data = path.read_bytes()
      assert not any(form in data for form in FORMS), path
