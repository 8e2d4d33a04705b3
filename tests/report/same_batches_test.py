"""Losses that jump together reveal the same batches; shared trends do not."""

import numpy as np
import pytest

from ddiloco.protocol import wire
from ddiloco.report import same_batches
from ddiloco.report.same_batches import STEPS, select_alike
from tests.sim.small import MemoryStore

STEP = np.arange(STEPS)
FALL = 3 * np.exp(-STEP / 40)


def noise(seed):
  return np.random.default_rng(seed).normal(0, 0.1, STEPS)


def select(*curves):
  return select_alike(dict(enumerate(x.tolist() for x in curves)))


def test_a_late_learner_with_the_same_batches_is_named_among_others():
  late = 0.5 * noise(0) + 0.2 * noise(9)
  assert select(FALL + noise(0), FALL + noise(1), late) == (0, 2)


def test_many_learners_with_their_own_batches_are_not_named():
  for first in range(0, 640, 32):
    assert not select(*(FALL + noise(first + m) for m in range(32)))


@pytest.mark.parametrize(
  "shared",
  [
    FALL,
    FALL + (STEP % 2),
    FALL + (STEP % 24 == 0),
    FALL - STEP % 50 / 10,
    noise(7).cumsum(),
  ],
  ids=["fall", "two tasks", "merges", "sorted by length", "lasting changes"],
)
@pytest.mark.parametrize("own", [0, 0.01, 1])
def test_what_healthy_learners_share_is_no_evidence(shared, own):
  assert not select(shared + own * noise(0), shared + own * noise(1))


def test_losses_that_seldom_change_are_no_evidence():
  assert not select(np.ones(STEPS), np.ones(STEPS))
  repeated = noise(0)[STEP // 10]
  assert not select(repeated, repeated)


def test_damaged_records_and_losses_that_are_not_finite_do_no_harm():
  store, losses = MemoryStore(), noise(0).tolist()
  losses[50:53] = np.nan, np.inf, -np.inf
  for m in 2, 10, 11:
    store.put(*same_batches.encode_first_losses(m, losses))
  store.put("loop/losses.0", b"garbage")
  store.put("loop/losses.1", wire.frame("losses", losses[:9]))
  store.put("loop/losses.x", b"")
  found = same_batches.find_same_batches(store)
  assert found.text.startswith("learners 2, 10 and 11 seem to read the same")
