"""Scripts that start together agree on the settings, and on the place."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import jax
import pytest

import ddiloco
from ddiloco.config import ConfigError
from ddiloco.loop import place
from ddiloco.protocol.rules import COMPLETED
from ddiloco.report import workdir
from tests.launch.commands import assert_user_error, launch
from tests.live.processes import newest_round, wait_for
from tests.loop.own_loop import SETTINGS, params

STOP = {"stop": {"rounds": 30}}


def find(folder, settings):
  run, exchange = place.find(str(folder), None, None, settings)
  exchange.close()
  return run.config


def test_scripts_that_race_get_each_others_settings(tmp_path):
  given = [STOP, {}, {"sync": {"interval_steps": 48}}, {}, {"seed": 3}]
  together = threading.Barrier(len(given))

  def race(settings):
    together.wait()
    find(tmp_path, settings)

  with ThreadPoolExecutor(len(given)) as threads:
    list(threads.map(race, given))
  config = find(tmp_path, {})
  assert (config.stop.rounds, config.sync.interval_steps) == (30, 48)
  with pytest.raises(ConfigError, match="seed = 4, but another script .* 3"):
    find(tmp_path, {"seed": 4})
  assert find(tmp_path, {}).seed == 3


@pytest.mark.live
@pytest.mark.slow
def test_a_script_leaves_the_waiting_request_of_another_alone(tmp_path):
  with ddiloco.join(tmp_path, params(1.0), **SETTINGS):
    pass
  for settings in STOP, SETTINGS:  # No syncer takes the first one's request.
    run, exchange = place.find(str(tmp_path), None, None, settings)
    place.request_changes(exchange, run.config, settings)
    requests = exchange.list("steer/")
    exchange.close()
    assert len(requests) == 1


def train(island, is_ready=lambda: True):
  tree = island.params
  while not island.over and island.round < 300:
    if island.round > 20:
      wait_for("the other script", is_ready)
    time.sleep(0.02)
    tree = island.step(jax.tree.map(lambda x: 0.99 * x, tree), tokens=2**30)
  return island.over


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.parametrize("order", ["first", "second", "after the creation"])
@pytest.mark.ci_cases("second")
def test_the_stop_holds_whichever_script_has_passed_it(tmp_path, order):
  joined = set()

  def join(learner, settings):
    island = ddiloco.join(
      tmp_path, params(1.0), learner=learner, **SETTINGS, **settings
    )
    joined.add(learner)
    return island

  def run(island):
    with island:
      return train(island, lambda: 1 in joined)

  with ThreadPoolExecutor() as threads:
    islands = [join(0, STOP if order == "first" else {})]
    if order == "after the creation":
      loops = [threads.submit(run, islands[0])]
      wait_for("the run", lambda: newest_round(tmp_path) >= 0)
      loops.append(threads.submit(run, join(1, {"stop": {"rounds": 200}})))
    else:
      islands.append(join(1, {} if order == "first" else STOP))
      loops = [threads.submit(run, island) for island in islands]
    assert [loop.result() for loop in loops] == [COMPLETED] * 2
  last = 200 if order == "after the creation" else 30
  assert newest_round(tmp_path) == last
  with join(2, {"syncer": False}) as late:
    assert late.over == COMPLETED and late.tokens > 2**31
    assert jax.jit(lambda tokens: tokens / 1e9)(late.tokens) > 2
  assert workdir.read_config(tmp_path).stop.rounds == last


@pytest.mark.live
@pytest.mark.slow
def test_late_steps_return_the_parameters_until_one_raises(tmp_path):
  calls = 0
  with (
    pytest.raises(RuntimeError, match="11 times after the run's stop"),
    ddiloco.join(tmp_path, params(1.0), **SETTINGS, **STOP) as island,
  ):
    assert train(island) == COMPLETED
    tree = island.params
    while True:
      assert island.step(tree, tokens=1) is tree
      calls += 1
  assert calls == 10


@pytest.mark.parametrize(
  "name", ["user@host:/data/run", "host:/data", "me@host:run", "gs:/bucket/run"]
)
def test_a_remote_place_is_refused_unless_it_holds_a_run(
  tmp_path, monkeypatch, name
):
  monkeypatch.chdir(tmp_path)
  with pytest.raises(ConfigError, match="looks like a remote place"):
    ddiloco.join(name, params(1.0))
  for flags in [f"--workdir={name}"], ["--workdir=w", f"--exchange={name}"]:
    result = launch("syncer", "--config=quickstart", *flags)
    assert_user_error(result, "looks like a remote place")
  assert list(tmp_path.iterdir()) == []
  assert find(f"./{name}", STOP) == find(name, {})


def test_a_time_in_a_name_is_no_host(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  assert find("run-12:30", STOP).stop.rounds == 30
