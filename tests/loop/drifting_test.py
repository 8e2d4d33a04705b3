"""Joined loops learn a new task to which one loop's data drifts."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import ddiloco
from tests.live.processes import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

OUTPUTS, INPUTS, BATCH = 24, 16, 64  # Each task has its own inputs.
NOISE = 0.5  # of the targets, so the best loss is 0.25
OLD, NEW = np.random.default_rng(9).normal(size=(2, OUTPUTS, INPUTS))
TRUTH = np.concatenate([OLD, NEW], axis=1)
RATE, STEPS = 0.02, 600


def take_step(params, rng, share):
  """Trains on a batch with that share of the new task."""
  inputs = rng.normal(size=(BATCH, 2 * INPUTS))
  is_new = np.arange(BATCH) < round(BATCH * share)
  inputs[is_new, :INPUTS], inputs[~is_new, INPUTS:] = 0, 0
  weights = np.stack(params)
  errors = inputs @ (weights - TRUTH).T + rng.normal(0, NOISE, (BATCH, OUTPUTS))
  weights = weights - RATE * errors.T @ inputs / BATCH
  return list(weights.astype("f")), float(np.mean(errors**2))


def test_the_new_task_is_learned_and_nothing_is_refused(tmp_path):
  trained = list(np.concatenate([OLD, 0 * NEW], axis=1).astype("f"))
  together = threading.Barrier(2, timeout=3 * DEADLINE_S)

  def train(m):
    rng = np.random.default_rng(m)
    with ddiloco.join(tmp_path, trained, learner=m, syncer=not m) as island:
      params = island.params
      for step in range(STEPS):
        together.wait()
        time.sleep(0.02)
        share = m * np.clip((step - 50) / 50, 0, 1)
        params, loss = take_step(params, rng, share)
        metrics = {"loss": loss, "learning_rate": RATE}
        params = island.step(params, tokens=BATCH, loss=metrics)

  with ThreadPoolExecutor(2) as threads:
    list(threads.map(train, range(2)))
  final = ddiloco.load_params(tmp_path)
  errors = np.stack([final[str(i)] for i in range(OUTPUTS)]) - TRUTH
  for task in np.split(errors, 2, axis=1):
    assert NOISE**2 + INPUTS * np.mean(task**2) < 0.27  # The new one had 16.
  assert "outlier" not in ddiloco.load_tables(tmp_path).updates["refusal"]
