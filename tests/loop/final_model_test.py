"""The model that loops end with: all of their steps, ranges and masks."""

import contextlib
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ddiloco
from ddiloco.engine import startup
from ddiloco.live.driver import run_job
from ddiloco.live.run import exchanges, reader, stored_run
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.protocol import keys
from ddiloco.protocol.rules import COMPLETED
from ddiloco.protocol.schedule import make_schedule
from ddiloco.store.exchange import TensorStoreExchange
from tests.live.processes import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

SYNC = {
  "num_fragments": 4,
  "interval_steps": 8,
  "warmup_steps": 0,
}  # and the default codecs
SHAPE = 4, 8, 8
TRUTH = np.random.default_rng(9).normal(size=SHAPE).astype("f4")
MASK = np.random.default_rng(8).random(SHAPE) < 0.5
LOW, HIGH = np.float32(0.1), np.float32(0.7)


def join(folder, learner=0, **more):
  weights = list(np.full(SHAPE, LOW) * MASK)
  return ddiloco.join(folder, weights, learner=learner, sync=SYNC, **more)


def open_exchange(folder):
  url = workdir_lib.exchange_url(folder, "")
  return contextlib.closing(exchanges.open_exchange(url))


def train_step(weights, rng):
  """Returns weights that are clipped and masked, and the loss."""
  x, weights = rng.normal(size=(8, 8)).astype("f4"), np.stack(weights)
  error = x @ (weights - TRUTH)
  weights = np.clip(weights - 0.01 * x.T @ error / 8, LOW, HIGH) * MASK
  return list(weights), float(np.mean(error**2))


def train(island, steps, sleep_s=0.02):
  """Returns what the last step has handed in."""
  rng, weights = np.random.default_rng(island.learner), island.params
  for _ in range(steps):
    time.sleep(sleep_s)
    stepped, loss = train_step(weights, rng)
    weights = island.step(stepped, tokens=8, loss=loss)
    if island.over:
      break
  return np.stack(stepped)


def assert_constrained(weights):
  weights = np.stack(weights)
  assert not weights[~MASK].any()
  assert weights[MASK].min() == LOW and weights[MASK].max() == HIGH


def read_summary(folder):
  return json.loads((folder / "summary.json").read_text())


@pytest.fixture(name="lone", scope="module")
def lone_fixture(tmp_path_factory):
  """A run whose only loop has ended with steps that outran the merges."""
  folder = tmp_path_factory.mktemp("lone")
  with join(folder) as island:
    while island.round < 12:
      train(island, 1)
    own = train(island, 100, sleep_s=0.0)
  return folder, island, own


def test_every_step_of_a_loop_that_ends_by_itself_is_merged(lone):
  summary = read_summary(lone[0])
  assert summary["tokens_merged"] == summary["tokens_processed"] > 800


def test_a_lone_loop_ends_with_its_own_bits(lone):
  folder, island, own = lone
  assert_constrained(own)
  for final in (
    island.params,
    island.final_params(),
    ddiloco.load_params(folder),
  ):
    np.testing.assert_array_equal(final, own)


def test_a_later_start_begins_with_the_final_model(lone, caplog):
  folder, _, own = lone
  with ddiloco.join(folder, list(own), learner=1, syncer=False) as island:
    np.testing.assert_array_equal(island.params, own)
  assert "replaced" not in caplog.text


def test_reading_a_large_final_model_shows_progress_and_can_be_interrupted(
  lone, monkeypatch
):
  monkeypatch.setattr(reader, "_AT_ONCE_BYTES_MAX", 0)
  interrupt, lines, fragments = threading.Event(), [], {}

  def say(line):
    lines.append(line)
    interrupt.set()

  with open_exchange(lone[0]) as exchange, pytest.raises(KeyboardInterrupt):
    config = stored_run.launched_config(exchange)
    job = startup.find_newest(make_schedule(config.sync))
    newest = run_job(job, lambda call: call.on(exchange), interrupt)
    where = exchange, config, newest, None, fragments
    reader.read_model(*where, interrupt, say=say)
  assert lines == ["downloading the final model: fragment 1 of 4"]
  assert list(fragments) == [0]


def test_a_damaged_final_model_is_refused(lone):
  with open_exchange(lone[0]) as exchange:
    key = keys.last_fragment(0, 1, 2)
    intact = exchange.get(key).value
    exchange.put(key, intact[:-1] + bytes([intact[-1] ^ 1]))
    try:
      with pytest.raises(ddiloco.DamagedRun, match="final model.*checksum"):
        ddiloco.load_params(lone[0])
    finally:
      exchange.put(key, intact)


def test_without_a_syncer_leaving_raises_and_the_script_has_its_weights(
  tmp_path,
):
  """One tensor is cut into fragments, so that merges donate it."""
  live, add = {"start_deadline_s": DEADLINE_S}, jax.jit(lambda x: x + 1)
  with ddiloco.join(tmp_path, jnp.zeros((4, 8)), sync=SYNC, live=live) as first:
    weights = first.params
    for _ in range(20):
      weights = first.step(add(weights), tokens=1)
  np.testing.assert_allclose(weights, 20, rtol=1e-6)
  with (
    pytest.raises(RuntimeError, match="last steps are not merged.*no syncer"),
    ddiloco.join(
      tmp_path, first.params, syncer=False, live={"start_deadline_s": 1.0}
    ) as island,
  ):
    weights = island.step(add(island.params), tokens=1)
  np.testing.assert_array_equal(weights, add(first.params))
  np.testing.assert_array_equal(island.params, weights)


@pytest.mark.soak
@pytest.mark.parametrize("stop", [{}, {"rounds": 60}], ids=["itself", "stop"])
def test_two_loops_end_with_one_model_that_keeps_their_limits(tmp_path, stop):
  both = threading.Barrier(2, timeout=DEADLINE_S)
  live = {"dead_after_s": DEADLINE_S}

  def run(learner):
    with join(tmp_path, learner, stop=stop, live=live, syncer=not learner) as x:
      both.wait()
      own = train(x, 10**6 if stop else 60)
      if not stop:
        both.wait()
    return x, own

  with ThreadPoolExecutor() as threads:
    islands, owns = zip(*threads.map(run, range(2)), strict=True)
  if stop:
    assert [x.over for x in islands] == [COMPLETED] * 2
    np.testing.assert_array_equal(islands[0].params, islands[1].params)
  final = np.stack(ddiloco.load_params(tmp_path))
  for island in islands:
    assert_constrained(island.params)
    np.testing.assert_array_equal(island.final_params(), final)
  assert_constrained(final)
  assert (np.minimum(*owns) <= final).all() and (
    final <= np.maximum(*owns)
  ).all()
  assert not any(np.array_equal(final, own) for own in owns)
  with open_exchange(tmp_path) as exchange:
    assert exchange.list(keys.LAST_WEIGHTS) == []


@pytest.mark.soak
def test_a_loop_that_never_tests_over_raises_instead_of_skipping_its_save(
  tmp_path,
):
  with (
    pytest.raises(RuntimeError, match="11 times after the run's stop"),
    join(tmp_path, stop={"rounds": 16}) as island,
  ):
    weights = island.params
    for _ in range(10**4):
      time.sleep(0.01)
      weights = island.step([x + 1 for x in weights], tokens=1)
  np.testing.assert_array_equal(island.params, ddiloco.load_params(tmp_path))


@pytest.mark.soak
def test_a_store_that_fails_while_the_loop_leaves_raises(tmp_path, monkeypatch):
  def fail(*arguments, **options):
    raise ddiloco.ExchangeError("the test has cut the link")

  with join(tmp_path):
    pass
  with (
    pytest.raises(RuntimeError, match="not merged.*does not answer"),
    join(tmp_path, live={"start_deadline_s": 3.0}) as island,
  ):
    own = train(island, 3)
    for method in "get", "list", "put":
      monkeypatch.setattr(TensorStoreExchange, method, fail)
  np.testing.assert_allclose(island.params, own, atol=1e-6)


@pytest.mark.soak
def test_steps_that_no_quorum_can_merge_are_in_the_final_model(tmp_path):
  weights, sync = [np.zeros(3, "f4")] * 4, SYNC | {"quorum_min": 2}
  live = {"dead_after_s": 3.0, "heartbeat_s": 0.5, "lease_s": 1.0}
  settings = {"sync": sync, "learners": {"count": 2}, "live": live}
  for total in 5, 10:  # The second start continues from the first one's model.
    weights = [np.array(x) for x in weights]
    with ddiloco.join(tmp_path, weights, learner=0, **settings) as island:
      weights = island.params
      for _ in range(5):
        weights = island.step([x + 1 for x in weights], tokens=1)
    assert island.round == 0
    np.testing.assert_array_equal(ddiloco.load_params(tmp_path), total)
