"""Loops that read the same batches are told so, wherever their user looks."""

import contextlib
import json
import time

import jax.numpy as jnp
import numpy as np
import pytest

import ddiloco
from ddiloco.live.run import exchanges
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.live.run.status import Watch
from ddiloco.loop import timing
from ddiloco.loop.advice import BatchCheck
from ddiloco.loop.observers import LoopStep
from ddiloco.report import same_batches
from ddiloco.report.same_batches import STEPS
from tests.live.processes import DEADLINE_S
from tests.loop.own_loop import SETTINGS

WARNING = "learners 0 and 2 seem to read the same batches"


def train(island, seed, steps=STEPS + 1):
  """Fits a linear model to noisy targets."""
  rng, w = np.random.default_rng(seed), island.params["w"]
  for _ in range(steps):
    time.sleep(0.005)
    x = rng.normal(size=(16, 8)).astype("f")
    error = x @ w - x - rng.normal(size=x.shape).astype("f")
    params = {"w": w - 0.005 * x.T @ error}
    w = island.step(params, tokens=16, loss=np.mean(error**2))["w"]


@pytest.mark.live
@pytest.mark.slow
def test_the_log_the_status_and_the_report_name_them(tmp_path, caplog):
  def join(learner):
    params, own = {"w": np.zeros((8, 8), "f")}, learner == 0
    return ddiloco.join(
      tmp_path, params, learner=learner, syncer=own, **SETTINGS
    )

  with join(0) as first:
    train(first, seed=0)
    with join(1) as other:
      train(other, seed=1)
    assert "same batches" not in caplog.text
    with join(2) as late:
      train(late, seed=0)
    assert caplog.text.count(WARNING) == 1
    deadline_s = time.monotonic() + DEADLINE_S
    while caplog.text.count(WARNING) == 1:  # It need not leave to be told.
      assert time.monotonic() < deadline_s
      train(first, seed=0, steps=1)
  assert caplog.text.count(WARNING) == 2, "once for each of the two"
  url = workdir_lib.exchange_url(tmp_path, "")
  with contextlib.closing(exchanges.open_exchange(url)) as exchange:
    watch = Watch(exchange)
    assert WARNING in watch.look()
  (problem,) = [x for x in watch.problems if x.kind == "same_batches"]
  assert not problem.current, "status must keep its exit code"
  summary = json.loads((tmp_path / "summary.json").read_text())
  assert sum(WARNING in x for x in summary["warnings"]) == 1
  assert WARNING in (tmp_path / "report.html").read_text()


def test_the_learner_that_is_ahead_warns_soon_too(
  tmp_path, caplog, monkeypatch
):
  def begin(exchange, learner, losses):
    check = BatchCheck(exchange, learner)
    check.after_step(LoopStep({}, first_losses=losses))
    return check

  def step(check, steps):
    check._thread.join()
    for _ in range(steps):
      check.after_step(LoopStep({}))
      check._thread.join()

  losses, other = np.random.default_rng(0).normal(size=(2, STEPS)).tolist()
  with contextlib.closing(exchanges.open_exchange(str(tmp_path))) as exchange:
    step(first := begin(exchange, 0, losses), 20)
    step(begin(exchange, 2, losses), 0)
    assert caplog.text.count(WARNING) == 1
    step(first, 20)
    assert caplog.text.count(WARNING) == 2
    step(first, 100)
    first.close(has_failed=False)
    listings = []
    monkeypatch.setattr(same_batches, "find_same_batches", listings.append)
    step(begin(exchange, 1, other), 10_000)
  assert caplog.text.count(WARNING) == 2 and len(listings) == 12


def test_the_first_losses_do_not_depend_on_when_they_are_ready(monkeypatch):
  rng = np.random.default_rng(0)
  monkeypatch.setattr(timing, "_is_ready", lambda _: rng.random() < 0.5)
  limiter, taken = timing.DispatchLimiter(lambda _: None), []
  for step in range(2 * STEPS + 2):
    limiter.step(None, {"loss": jnp.float32(step)})
    taken.append(limiter.take_first_losses())
  assert list(filter(None, taken)) == [list(range(STEPS))]
