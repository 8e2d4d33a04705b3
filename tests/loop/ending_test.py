"""The only syncer is at work from a loop's first step to its last merge."""

import contextlib
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import ddiloco
from ddiloco.live import children
from ddiloco.live.run import exchanges
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.live.run.monitor import View
from ddiloco.loop import ending
from ddiloco.protocol import keys
from ddiloco.protocol.messages import Lease, Member
from tests.live import processes
from tests.live.processes import DEADLINE_S, newest_round, wait_for
from tests.loop.own_loop import SETTINGS, params, train
from tests.sim.small import MemoryStore

LEAVES = "leaves with its syncer"


def join(folder, learner, **more):
  return ddiloco.join(folder, params(1.0), learner=learner, **SETTINGS, **more)


def is_all_merged(folder):
  url = workdir_lib.exchange_url(folder, "")
  with contextlib.closing(exchanges.open_exchange(url)) as exchange:
    return ending.find_last_round(exchange) <= newest_round(folder)


def train_until(island, event):
  with island:
    tree = island.params
    while not event.is_set():
      tree = train(island, tree, 1)


@pytest.mark.live
@pytest.mark.slow
def test_the_syncer_stays_for_a_peer_that_ends_a_little_later(tmp_path, caplog):
  live = {"dead_after_s": DEADLINE_S}
  has_stepped = threading.Event()

  def end_later(owner):
    with join(tmp_path, 1, syncer=False) as island:
      tree = train(island, island.params, 8)
      has_stepped.set()
      while not owner.over:
        tree = train(island, tree, 1)
      left_at = island.round
      train(island, tree, 30)
    return left_at

  with ThreadPoolExecutor() as threads:
    with join(tmp_path, 0, live=live) as owner:
      peer, tree = threads.submit(end_later, owner), owner.params
      while not (has_stepped.is_set() or peer.done()):
        tree = train(owner, tree, 1)
    assert is_all_merged(tmp_path)
    assert owner.round == newest_round(tmp_path) > peer.result()
  assert LEAVES not in caplog.text


@pytest.mark.live
@pytest.mark.slow
def test_a_peer_that_trains_on_is_awaited_only_by_final_params(
  tmp_path, caplog
):
  live = {"dead_after_s": 3.0, "heartbeat_s": 0.2, "lease_s": 1.0}
  enough = threading.Event()
  with ThreadPoolExecutor() as threads, contextlib.ExitStack() as stack:
    stack.callback(enough.set)
    with join(tmp_path, 0, live=live) as owner:
      other = join(tmp_path, 1, syncer=False)
      peer = threads.submit(train_until, other, enough)
      while other._role.round < 4 and not peer.done():
        train(owner, owner.params, 1)
    assert not peer.done() and processes.processes_of(tmp_path) == {}
    assert f"learner 0 {LEAVES}" in caplog.text
    stopped_at = newest_round(tmp_path)
    final = threads.submit(owner.final_params)
    wait_for("merges", lambda: newest_round(tmp_path) > stopped_at + 8)
    enough.set()
    peer.result(), final.result()
  assert is_all_merged(tmp_path) and owner.round == newest_round(tmp_path)
  assert processes.processes_of(tmp_path) == {}


@pytest.mark.live
@pytest.mark.soak
@pytest.mark.long
def test_nobody_stays_for_a_peer_that_has_a_syncer(tmp_path, caplog):
  enough = threading.Event()
  with ThreadPoolExecutor() as threads, contextlib.ExitStack() as stack:
    stack.callback(enough.set)
    with join(tmp_path, 0) as owner:
      other = join(tmp_path, 1)
      peer = threads.submit(train_until, other, enough)
      while other._role.round < 4 and not peer.done():
        train(owner, owner.params, 1)
    wait_for("a take-over", lambda: newest_round(tmp_path) > owner.round + 8)
    enough.set()
    peer.result()
  assert is_all_merged(tmp_path) and LEAVES not in caplog.text


@pytest.mark.live
@pytest.mark.slow
def test_a_loop_that_continues_a_run_awaits_its_syncer(tmp_path, monkeypatch):
  with join(tmp_path, 0) as island:
    train(island, island.params, 8)
  start, order, has_trained = children.Child.start, [], threading.Event()

  def start_late(child, journal):
    has_trained.wait(5.0)  # It times out if the loop waits, as it should.
    order.append("syncer")
    start(child, journal)

  monkeypatch.setattr(children.Child, "start", start_late)
  with join(tmp_path, 0) as island:
    order.append("loop")
    train(island, island.params, 8)
    has_trained.set()
  assert order == ["syncer", "loop"] and is_all_merged(tmp_path)


@pytest.mark.parametrize(
  "lease, is_at_work",
  [
    pytest.param(Lease(1, "a", "", 7, 4, round=9), False, id="killed"),
    pytest.param(Lease(1, "a", "", 0, 0, round=9), False, id="released"),
    pytest.param(Lease(2, "b", "", 8, 3), False, id="loading"),
    pytest.param(Lease(1, "a", "", 7, 5, round=9), True, id="renewed"),
    pytest.param(Lease(2, "b", "", 8, 2, quiet_ns=1), True, id="at round 0"),
  ],
)
def test_a_syncer_is_at_work_once_it_has_loaded_the_run(lease, is_at_work):
  before = {0: Lease(1, "a", "", 7, 4, round=9)}
  assert ending.has_renewal(View(leases={0: lease}), before) == is_at_work


def test_only_the_start_that_has_announced_a_syncer_has_one():
  store = MemoryStore()
  ending.announce_syncer(store, 1, 1)
  starts = [(1, 1), (1, 2), (11, 1)]
  members = [Member("run", m, life, "", "", 0) for m, life in starts]
  assert ending.select_with_syncer(store, members) == members[:1]
  store.put(keys.answer_header(7, 1, 1, 1), b"")
  assert ending.find_last_round(store) == 7


@pytest.mark.live
@pytest.mark.soak
@pytest.mark.long
def test_a_syncer_that_is_killed_as_the_loop_leaves_is_awaited(
  tmp_path, monkeypatch, caplog
):
  """Its restart takes longer than a loop waits for a syncer that is at work."""
  live = {"dead_after_s": 5.0, "restart_backoff_s": 8.0}
  look, victims = ending.MergeDeadline.look_if_stalled, []

  def kill_first(deadline, state):
    if victims:
      os.kill(victims.pop(), signal.SIGKILL)
    return look(deadline, state)

  monkeypatch.setattr(ending.MergeDeadline, "look_if_stalled", kill_first)
  with join(tmp_path, 0, live=live) as island:
    tree = train(island, island.params, 8)
    victims += processes.processes_of(tmp_path)
    os.kill(victims[0], signal.SIGSTOP)
    train(island, tree, 2)
  assert "the syncer ended with -9" in caplog.text
  assert is_all_merged(tmp_path)
