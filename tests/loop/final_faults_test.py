"""The final model under kills, refused steps, outages and lost objects."""

import contextlib
import re
import signal
import sys
import threading

import numpy as np
import pytest

import ddiloco
from ddiloco.checks.chaos import s3
from ddiloco.live.run import final_model
from ddiloco.protocol import keys
from ddiloco.store.requests import RawObjects
from tests.live import processes
from tests.live.hosts.island_test import free_port
from tests.live.processes import DEADLINE_S, newest_round, wait_for
from tests.loop import constrained_loop as loop
from tests.loop.constrained_loop import count_masks
from tests.store import stores

pytestmark = [pytest.mark.live, pytest.mark.soak]
LONG = pytest.mark.long


def assert_equal(first, other):
  np.testing.assert_array_equal(first["count"], other["count"])
  np.testing.assert_array_equal(first["weights"], other["weights"])


@contextlib.contextmanager
def start_peer(workdir, fatal):
  with processes.commands_in(workdir.parent) as commands:
    yield commands.start(loop.__name__, workdir, fatal, workdir=workdir)


def assert_is_the_constrained_merge(workdir, final):
  merge = loop.load_merge(workdir)
  assert not loop.is_constrained(merge), "the merge has nothing to mend"
  assert loop.is_constrained(final)
  merge["weights"] = np.clip(merge["weights"], -0.5, 0.5) * loop.MASK
  assert_equal(final, merge)


@pytest.mark.parametrize("rounds", [6, pytest.param(60, marks=LONG)])
def test_a_loop_that_trains_on_and_is_killed_keeps_its_merged_steps(
  tmp_path, rounds
):
  run = tmp_path / "run"
  with start_peer(run, "never") as peer:
    with loop.join(run, 0) as island:
      wait_for(
        "the loops' constraints",
        lambda: (
          loop.train(island, lambda: True)
          and count_masks(run, 0) == count_masks(run, 1) == 3
        ),
      )
    own, left_at = island.params, newest_round(run)
    wait_for("more rounds", lambda: newest_round(run) > left_at + rounds)
    (run / "go").touch()
    assert peer.finish() == -signal.SIGKILL, peer.explain()
    final = island.final_params()
  assert_equal(ddiloco.load_params(run), final)
  assert_is_the_constrained_merge(run, final)
  assert (final["count"] > own["count"]).all()


def test_a_lone_loop_that_is_killed_leaves_its_constraints(tmp_path):
  run = tmp_path / "run"
  with start_peer(run, "never") as peer:
    wait_for("a run", lambda: newest_round(run) > 0)
    wait_for("its constraints", lambda: count_masks(run, 1) == 3)
    (run / "go").touch()
    assert peer.finish() == -signal.SIGKILL, peer.explain()
    wait_for("its syncer's end", lambda: not processes.processes_of(run))
  final = ddiloco.load_params(run)
  assert_is_the_constrained_merge(run, final)
  first, copy = sorted((run / "exchange").glob(f"{keys.CONSTRAINTS}*"))
  first.unlink()
  assert_equal(ddiloco.load_params(run), final)
  copy.write_bytes(copy.read_bytes()[:-1] + b"?")
  with pytest.raises(ddiloco.DamagedRun, match="masks of learner 1.*delete"):
    ddiloco.load_params(run)


@LONG
def test_an_island_of_two_hosts_records_its_constraints(tmp_path):
  run, where = tmp_path / "run", f"127.0.0.1:{free_port()}"
  with processes.commands_in(tmp_path) as commands:
    hosts = [
      commands.start("tests.loop.constrained_hosts", run, where, i, workdir=run)
      for i in range(2)
    ]
    for host in hosts:
      assert host.finish() == 0, host.explain()
  assert loop.is_constrained(ddiloco.load_params(run))
  assert not loop.is_constrained(loop.load_merge(run))


def test_a_run_that_has_ended_without_last_weights_gives_a_start_its_model(
  tmp_path, monkeypatch
):
  def fail(*arguments):
    raise InterruptedError

  run, stop = tmp_path / "run", {"rounds": 120}
  with monkeypatch.context() as patch, pytest.raises(InterruptedError):
    patch.setattr(final_model, "store_weights", fail)
    with loop.join(run, 0, stop=stop) as island:
      loop.train(island, lambda: island.over)
  final = ddiloco.load_params(run)
  assert_is_the_constrained_merge(run, final)
  with loop.join(run, 0, stop=stop) as island:
    assert_equal(island.params, final)
  assert_equal(island.params, final)


@LONG
@pytest.mark.parametrize(
  "fatal",
  [
    pytest.param(r"loop/last/1\.1\.2", id="weights"),
    pytest.param(r"loop/last/1\.1", id="offer"),
    pytest.param(r"loop/final/\d+\.\d+", id="decision"),
    pytest.param(r"loop/final/.*\.copy", id="copy"),
    pytest.param(r"loop/final/\d+\.\d+\.\d+", id="mean"),
  ],
)
def test_a_loop_may_be_killed_at_any_point_of_leaving(tmp_path, fatal):
  """Its peer has stored its weights, and leaves the decision to it."""
  run, is_dead = tmp_path / "run", threading.Event()
  with start_peer(run, fatal) as peer, loop.join(run, 0) as island:
    while not count_masks(run, 0) == count_masks(run, 1) == 3:
      loop.train(island, lambda: True)
    runner = island._role._runner
    await_merges = runner.await_merges

    def wait_for_the_kill():
      assert peer.finish() == -signal.SIGKILL, peer.explain()
      is_dead.set()
      await_merges()

    runner.await_merges = wait_for_the_kill
    (run / "go").touch()
    island.close()
  assert is_dead.is_set()
  final = island.final_params()
  assert loop.is_constrained(final)
  assert_equal(ddiloco.load_params(run), final)
  # The merge extrapolates a few steps, but the mean does not.
  assert (final["count"] > 0.9 * loop.load_merge(run)["count"]).all()


STRICT = {"outlier_factor": 20, "peer_factor": 3}


@pytest.mark.parametrize(
  "guard, size",
  [({}, 1e6), pytest.param(STRICT, 100, marks=LONG)],
  ids=["default", "strict"],
)
def test_a_refused_last_step_is_not_in_the_final_model(tmp_path, guard, size):
  """The faulty loop leaves last, so its weights are the newest."""
  run, rng = tmp_path / "run", np.random.default_rng(0)
  sync = loop.SETTINGS["sync"] | {"interval_steps": 24} | guard
  with loop.join(run, 1, sync=sync) as faulty:
    with loop.join(run, 0, sync=sync, syncer=False) as sound:
      while min(sound.round, faulty.round) < 72:
        for island in sound, faulty:
          loop.train(island, lambda: True)
      stepped = loop.take_step(faulty.params, rng)
      noise = size * rng.standard_normal(loop.SHAPE, "f")
      stepped["weights"] = list(stepped["weights"] + noise)
      faulty.step(stepped, tokens=8)
      leaving = threading.Thread(target=sound.close)
      leaving.start()
      faulty.close()
      leaving.join(DEADLINE_S)
  final = ddiloco.load_params(run)
  assert np.abs(final["weights"]).max() < 1
  for island in sound, faulty:
    assert_equal(island.final_params(), final)


@pytest.mark.parametrize(
  "trigger",
  [
    r"loop/last/0\.1\.1",
    pytest.param(r"members/0\.1", marks=LONG),
    pytest.param(r"loop/final/.*", marks=LONG),
  ],
)
def test_leaving_outlasts_an_outage(tmp_path, monkeypatch, trigger):
  """The outage lasts for four times the deadline of a request."""
  proxy = s3.Proxy(stores.s3_server().port)
  url, write, outages = stores.new_s3_url(proxy.port), RawObjects.write, []
  is_leaving = False

  def begin_outage(store, name, data, **options):
    is_due = is_leaving and not outages and re.fullmatch(trigger, name)
    if is_due and (b'"left":true' in data() or name.startswith("loop/")):
      outages.append(proxy.inject(s3.error(503, "ServiceUnavailable")))
      threading.Timer(8, proxy.lift, outages).start()
    return write(store, name, data, **options)

  monkeypatch.setattr(RawObjects, "write", begin_outage)
  live = {"store_deadline_s": 2.0, "start_deadline_s": DEADLINE_S}
  with contextlib.closing(proxy):
    with loop.join(url, 0, workdir=tmp_path, live=live) as island:
      own = loop.train(island, lambda: island.round > 12)
      is_leaving = True
    assert outages[0].hits and outages[0].over.is_set()
    assert_equal(island.params, own)
    assert_equal(ddiloco.load_params(url), own)


def test_a_full_disk_is_named_when_the_loop_leaves(tmp_path):
  live = {"store_deadline_s": 1.0, "start_deadline_s": 3.0}
  with processes.small_disk(tmp_path / "disk", "20m") as disk:
    run, workdir = disk / "run", tmp_path / "work"
    with loop.join(run, 0, workdir=workdir):
      pass
    with (
      pytest.raises(RuntimeError, match="no writes.*No space left") as raised,
      loop.join(run, 0, workdir=workdir, live=live) as island,
    ):
      own = loop.train(island, lambda: island.round > 4)
      processes.fill(disk / "filler")
  assert "syncer" not in str(raised.value)
  np.testing.assert_allclose(island.params["count"], own["count"])


@pytest.mark.parametrize("code", [0, None, pytest.param(1, marks=LONG)])
def test_only_an_exit_with_success_leaves_normally(tmp_path, code):
  with pytest.raises(SystemExit), loop.join(tmp_path, 0) as island:
    own = loop.train(island, lambda: island.round > 12)
    sys.exit(code)
  counts = ddiloco.load_params(tmp_path)["count"]
  if code:
    assert not (tmp_path / "exchange" / keys.FINALS).exists()
  else:
    np.testing.assert_array_equal(counts, own["count"])
