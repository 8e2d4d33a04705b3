"""A joined loop that diverges is refused, or dismissed if it asks for that."""

import contextlib
import itertools
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import jax
import pytest

import ddiloco
from ddiloco.checks.replay import history
from ddiloco.live.run import exchanges
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.protocol.learner_types import Step
from tests.configs import STRICT_GUARD
from tests.launch.commands import done
from tests.live.hosts.island_test import free_port
from tests.live.processes import DEADLINE_S, newest_round, wait_for
from tests.loop.hosts_test import start_fixture  # noqa: F401 - a fixture
from tests.loop.own_loop import SETTINGS, params
from tests.sim import runs

pytestmark = [pytest.mark.live, pytest.mark.soak]
WAITS = "learner 1 does not train, because it is excluded"


@pytest.fixture(name="run")
def run_fixture(tmp_path):
  """A run with a sound learner, which trains in a thread."""
  run, stop = tmp_path / "run", threading.Event()

  def train_soundly():
    with ddiloco.join(run, params(1.0), learner=0, **SETTINGS) as island:
      tree = island.params
      while not stop.is_set():
        time.sleep(0.02)
        tree = island.step(shifted(tree, 0.01), tokens=3, loss=1.0)

  def has_history():
    assert not sound.done(), sound.result()
    return (run / "exchange").exists() and newest_round(run) > 24

  with ThreadPoolExecutor(1) as threads:
    sound = threads.submit(train_soundly)
    try:
      wait_for("a history of updates", has_history, 3 * DEADLINE_S)
      yield run
    finally:
      stop.set()
    sound.result()


@pytest.fixture(name="ctrl_c")
def ctrl_c_fixture():
  """A shell starts its background jobs with SIGINT ignored."""
  before = signal.signal(signal.SIGINT, signal.default_int_handler)
  yield lambda: signal.pthread_kill(
    threading.main_thread().ident, signal.SIGINT
  )
  signal.signal(signal.SIGINT, before)


def shifted(tree, distance):
  return jax.tree.map(lambda x: x + distance, tree)


def join(run, **settings):
  return ddiloco.join(run, params(1.0), learner=1, syncer=False, **settings)


def diverge(island, until):
  tree, loss = island.params, 1.0
  while not until():
    time.sleep(0.02)
    tree, loss = (
      island.step(shifted(tree, 100.0), tokens=3, loss=loss),
      loss + 1,
    )


def send_outliers(run):
  """Returns the error that ends a faulty loop."""
  end_s = time.monotonic() + DEADLINE_S
  sync = {"dismiss_loops": True}
  with pytest.raises(RuntimeError) as raised, join(run, sync=sync) as island:
    diverge(island, lambda: time.monotonic() > end_s)
  assert island.over.startswith("its updates are not accepted")
  return str(raised.value)


def test_a_loop_that_meets_harder_data_trains_as_before(run):
  with join(run, sync=STRICT_GUARD) as island:
    tree = island.params
    for loss in 1.0, 9.0:
      last, steps = island.round + 32, 0
      while island.round < last or steps < 32:
        time.sleep(0.02)
        tree = island.step(shifted(tree, 0.01), tokens=3, loss=loss)
        steps += 1
  url = workdir_lib.exchange_url(run, "")
  with contextlib.closing(exchanges.open_exchange(url)) as store:
    past = history.load(store)
  (life,) = [x for x in past.lives if x.learner == 1]
  commands = runs.commands_of(life, Step)
  assert len(commands) >= 64 and not any(x.from_merged for x in commands)
  record = past.newest.health.learners[1]
  assert (record.loss, record.refused) == (9_000_000, 0)


@pytest.mark.long
def test_both_processes_of_a_diverging_island_are_told_why(run, start):
  where, loop = f"127.0.0.1:{free_port()}", "tests.loop.diverging_loop"
  for host in [start(loop, run, where, i) for i in range(2)]:
    told = host.succeed().partition("dismissed:")[2]
    assert "its loss had risen" in told
  merged = jax.tree.leaves(ddiloco.load_params(run))
  assert all(abs(x).max() < 100 for x in merged)


@pytest.mark.long
@pytest.mark.parametrize(
  ("sync", "sign"),
  [({}, "refused for their size"), (STRICT_GUARD, "its loss had risen")],
)
def test_a_faulty_loop_is_refused_and_only_warned(run, caplog, sync, sign):
  steps, end_s = itertools.count(1), time.monotonic() + DEADLINE_S

  def count_refusals():
    return sum(ddiloco.load_tables(run).updates["refusal"] == "outlier")

  def has_lasted():
    if next(steps) % 50:
      return False
    return count_refusals() > 12 or time.monotonic() > end_s

  with join(run, sync=sync) as island:
    diverge(island, has_lasted)
    assert not island.over
  (warning,) = (x for x in caplog.messages if sign in x)
  assert "learning rate" in warning and "ddiloco selftest" in warning
  assert count_refusals() > 12
  assert all(abs(x).max() < 100 for x in jax.tree.leaves(island.params))


def test_a_faulty_loop_is_told_why_and_waits_while_excluded(
  run, caplog, ctrl_c
):
  first = send_outliers(run)
  assert "a new optimizer state. Do not reload your own" in first
  assert "because it is excluded" not in first
  assert "because it is excluded" in send_outliers(run)

  def when_it_waits(act):
    wait_for("the wait", lambda: WAITS in caplog.text)
    caplog.clear()
    act()

  def readmit():
    done("steer", f"--workdir={run}", "--readmit=1")

  with ThreadPoolExecutor(1) as threads:
    interrupting = threads.submit(when_it_waits, ctrl_c)
    with pytest.raises(KeyboardInterrupt):
      join(run).start()
    interrupting.result()
    assert not (run / "exchange/members/1.3").exists()

    joining = threads.submit(step_once, run)
    when_it_waits(readmit)
    assert joining.result(DEADLINE_S) == ""


def step_once(run):
  """Joins and makes a step; returns why the learner has left by then."""
  with join(run) as island:
    island.step(shifted(island.params, 0.01), tokens=3, loss=1.0)
    return island.over
