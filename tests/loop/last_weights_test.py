"""How long a loop waits for its peers' last weights, and when they go."""

import types

import pytest

from ddiloco.config import Config
from ddiloco.loop import last_weights
from ddiloco.loop.observers import LoopStep, Progress
from ddiloco.protocol import keys, messages
from ddiloco.protocol.final import Offer
from tests.sim.small import MemoryStore


@pytest.mark.parametrize("stores", [False, True])
def test_a_peer_that_only_renews_its_offer_is_awaited_for_an_hour(
  monkeypatch, stores
):
  clock = types.SimpleNamespace(monotonic=lambda: minute * 60.0)
  monkeypatch.setattr(last_weights, "time", clock)
  minute, names = 0, []
  patience = last_weights._Patience(dead_after_s=30)
  for minute in range(200):
    if stores and minute % 50 == 0:
      names.append(keys.last_fragment(1, 1, len(names)))
    renewed = {(1, 1): Offer((1, 1), 100, beat=minute)}
    assert patience.is_over(renewed, names) == (minute > 60 and not stores)
  minute += 1
  assert patience.is_over(renewed, names)  # It has stopped renewing.


def test_training_deletes_the_weights_that_it_has_left_behind():
  config, store = Config(), MemoryStore()
  interval = config.sync.interval_steps
  ends = {0: 2 * interval, 1: 4 * interval, 2: None}  # 2 is still storing.
  for m, end in ends.items():
    record = messages.encode(Offer((m, 1), interval, end))
    store.put(keys.last_weights(m, 1), record)
    store.put(keys.last_fragment(m, 1, 0), b"")
  for t in ends[0], ends[1]:
    store.put(keys.final(t, 0), b"")
    store.put(f"{keys.final(t, 0)}.0", b"")
  before, sweeper = store.list("loop/"), last_weights.Sweeper(store, config, 0)

  def list_deleted(seen):
    progress = Progress(types.SimpleNamespace(seen=seen), None, "")
    sweeper.after_step(LoopStep({}, progress=progress))
    sweeper.close(has_failed=False)
    return set(before) - set(store.list("loop/"))

  assert not list_deleted(4 * interval)
  old = keys.last_weights(0, 1), keys.final(ends[0], 0)
  assert list_deleted(5 * interval) == {*old, *(f"{key}.0" for key in old)}
