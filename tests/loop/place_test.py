"""What a loop finds and is told when it joins, and what it shares beside."""

import contextlib
import logging
import sys

import jax.numpy as jnp
import numpy as np
import pytest

import ddiloco
from ddiloco.live import children
from ddiloco.live.log import logger
from ddiloco.live.run import exchanges
from ddiloco.loop import average, place, ties
from ddiloco.store.interface import DamagedRun
from tests.formats import runs as stored
from tests.store import stores


def workdir_of(url, given=None):
  """The workdir for a URL. Only a directory's exchange is read."""
  with contextlib.closing(exchanges.open_exchange(url)) as exchange:
    return place.workdir_of(url, given, exchange)


def test_two_urls_never_share_a_workdir(tmp_path, monkeypatch, warnings):
  monkeypatch.chdir(tmp_path)
  urls = [f"file://{tmp_path}/{name}/run" for name in "ab"]
  urls.append("s3://bucket/run?endpoint=http://127.0.0.1:9")
  folders = [workdir_of(url) for url in urls]
  assert folders[0] == tmp_path / "runs/run" and len(set(folders)) == 3
  assert all(folder.name.startswith("run") for folder in folders)
  assert [workdir_of(url) for url in urls] == folders
  assert workdir_of(f"{urls[1]}/") == folders[1]
  assert not warnings
  first, second = (workdir_of(url, "mine") for url in urls[:2])
  assert first == second.parent == tmp_path / "mine"
  assert "belongs to another URL" in warnings[0]


def test_a_workdir_of_an_earlier_release_stays_with_its_run(
  tmp_path, monkeypatch
):
  monkeypatch.chdir(tmp_path)
  folder = tmp_path / "runs/run"
  folder.parent.mkdir()
  stored.unpack(10, tmp_path).workdir.rename(folder)
  other = stored.unpack(14, tmp_path, variant="_joined").workdir
  for name, workdir in ("its", folder), ("other", other):
    (tmp_path / name).mkdir()
    (workdir / "exchange").rename(tmp_path / name / "run")
  assert workdir_of(f"file://{tmp_path}/new/run") != folder
  assert workdir_of(f"file://{tmp_path}/other/run") != folder
  assert workdir_of(f"file://{tmp_path}/its/run") == folder


def test_loops_with_their_own_workdirs_share_a_directory(tmp_path, warnings):
  def found(workdir):
    run, exchange = place.find(str(tmp_path / "run"), workdir, None, {})
    exchange.close()
    assert run.workdir == workdir and (workdir / "config.json").exists()
    return run.url

  urls = {found(tmp_path / name) for name in ("a", "b", "run")}
  assert urls == {str(tmp_path / "run/exchange")} and not warnings


def test_only_settings_without_effect_draw_a_warning(warnings):
  useful = {"data": {"shards": 9}, "learners": {"count": 2}, "seed": 1}
  place.warn_of_unused(useful | {"live": {"lease_s": 1.0}})
  assert not warnings
  place.warn_of_unused(
    useful | {"inner": {"b1": 0.5}, "live": {"checkpoint_every_steps": 5}}
  )
  assert warnings[0].endswith(": inner.b1, live.checkpoint_every_steps")


def test_the_line_is_shown_without_any_logging_setup(monkeypatch, capsys):
  alone = logging.Logger(logger.name)
  alone.parent = logging.RootLogger(logging.WARNING)
  monkeypatch.setattr(place, "logger", alone)
  place.announce("plain")
  alone.parent.addHandler(logging.StreamHandler(sys.stdout))
  place.announce("handled")
  alone.setLevel(logging.WARNING)
  place.announce("silenced")
  assert capsys.readouterr() == ("handled\n", "plain\n")


@pytest.mark.parametrize("learner", [0, None])
def test_a_syncer_that_cannot_start_is_an_error_with_its_cause(
  tmp_path, monkeypatch, learner
):
  failing = [
    sys.executable,
    "-S",
    "-c",
    "print('no luck'); raise SystemExit(9)",
  ]
  monkeypatch.setattr(children._shipped, "python", lambda: failing)
  monkeypatch.setattr(children, "_KEEP_S", 0.005)
  settings = {"live": {"restart_limit": 0}, "learner": learner}
  island = ddiloco.join(tmp_path, {"w": jnp.ones((4, 32))}, **settings)
  with pytest.raises(RuntimeError, match="(?s)no syncer.*code 9.*no luck"):
    island.start()
  assert "no syncer" in island.over


def test_an_average_leaves_out_what_is_old_or_damaged(tmp_path, warnings):
  exchange = stores.open_new("memory", tmp_path)

  def mean(learner, value, rounds):
    values = np.full(3, value, np.float32)
    return average.mean(exchange, "kind", learner, values, rounds)[0]

  assert mean(0, 1.0, range(0, 11)) == 1.0
  assert mean(1, 3.0, range(10, 21)) == 2.0
  assert mean(2, 7.0, range(11, 21)) == 5.0
  mean(0, np.nan, range(20, 31))
  exchange.put("loop/average.kind.1", b"garbage")
  assert mean(2, 7.0, range(20, 31)) == 7.0
  assert "finite numbers" in warnings[0] and len(warnings) == 2


def test_the_last_average_waits_once_for_a_killed_peer(tmp_path, monkeypatch):
  exchange = stores.open_new("memory", tmp_path)
  monkeypatch.setattr(average, "_WAIT_S", 0.0)
  peers, values = average.Peers({0, 1}, {0}, 0.0), np.ones(3, np.float32)
  mean = average.mean(exchange, "kind", 0, values, range(9), peers)
  assert mean.tolist() == [1, 1, 1] and peers.awaited == {0}


def test_a_record_of_ties_must_fit_the_model(tmp_path):
  exchange = stores.open_new("memory", tmp_path)
  ties.write_ties(exchange, [("a", "b")])
  assert ties.read_ties(exchange, {"a": (2,), "b": (2,)}) == [("a", "b")]
  for shapes in {"a": (2,), "b": (3,)}, {"a": (2,)}:
    with pytest.raises(DamagedRun, match="no parameters of one shape"):
      ties.read_ties(exchange, shapes)
