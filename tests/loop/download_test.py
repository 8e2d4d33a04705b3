"""What a loop downloads after its last step, in bytes a parameter."""

import contextlib
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import ddiloco
from ddiloco.live.run import exchanges
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.protocol import keys
from ddiloco.store.sealing import SealedExchange
from tests.live.processes import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

SHAPE = 4, 256, 256
SETTINGS = {
  "sync": {"num_fragments": 4, "interval_steps": 4, "warmup_steps": 0},
  "live": {"dead_after_s": DEADLINE_S, "start_deadline_s": DEADLINE_S},
}
WEIGHTS = keys.LAST_WEIGHTS, keys.FINALS


class Loop:
  """A loop whose steps add noise, and the objects that it has read."""

  def __init__(self, folder, learner, **more):
    first = np.random.default_rng(9).standard_normal(SHAPE, "f") * 0.02
    self.island = ddiloco.join(
      folder, list(first), learner=learner, **SETTINGS, **more
    )
    self._rng, self.last = np.random.default_rng(learner), first

  def step(self):
    time.sleep(0.02)
    noise = self._rng.standard_normal(SHAPE, "f") * 1e-4
    self.last = np.stack(self.island.params) + noise
    self.island.step(list(self.last), tokens=8)


@pytest.fixture(name="download")
def download_fixture(monkeypatch):
  """Returns what this thread has read of weights since the previous call."""
  get, sizes = SealedExchange.get, {}

  def count(exchange, key):
    item = get(exchange, key)
    if item and key.startswith(WEIGHTS) and re.search(r"(\.\d+){2}$", key):
      sizes.setdefault(threading.get_ident(), []).append(len(item.value))
    return item

  monkeypatch.setattr(SealedExchange, "get", count)
  return lambda: sum(sizes.pop(threading.get_ident(), [])) / np.prod(SHAPE)


def list_weights(folder):
  url = workdir_lib.exchange_url(folder, "")
  with contextlib.closing(exchanges.open_exchange(url)) as exchange:
    return [key for prefix in WEIGHTS for key in exchange.list(prefix)]


def test_two_loops_download_the_other_ones_weights_once(tmp_path, download):
  both = threading.Barrier(2, timeout=DEADLINE_S)

  def run(learner):
    loop = Loop(tmp_path, learner, stop={"rounds": 24}, syncer=not learner)
    with loop.island as island:
      both.wait()
      while not island.over:
        loop.step()
    final = np.stack(island.params)
    leaving = download()
    np.testing.assert_array_equal(island.final_params(), final)
    return island, final, leaving, download()

  with ThreadPoolExecutor() as threads:
    results = list(threads.map(run, range(2)))
  islands, finals, leaving, again = zip(*results, strict=True)
  assert 3 < max(leaving) < 3.4 and again == (0, 0)
  for final in finals:
    np.testing.assert_array_equal(ddiloco.load_params(tmp_path), final)
  islands[0].params[1][2, 3] += 1e-6
  np.testing.assert_array_equal(islands[0].final_params(), finals[0])


def test_loops_that_leave_one_by_one_download_no_weights(tmp_path, download):
  """The weights of the first one are deleted while the second one trains."""
  first, second = Loop(tmp_path, 0, syncer=False), Loop(tmp_path, 1)
  has_stepped, has_left = threading.Event(), threading.Event()

  def train_on():
    with second.island as island:
      while not has_left.is_set():
        second.step()
        has_stepped.set()
      wait_for("a sweep", lambda: second.step() or not list_weights(tmp_path))
    np.testing.assert_array_equal(island.final_params(), second.last)
    return download()

  with ThreadPoolExecutor() as threads:
    later = threads.submit(train_on)
    try:
      assert has_stepped.wait(DEADLINE_S)
      with first.island:
        for _ in range(4):
          first.step()
    finally:
      has_left.set()
    assert later.result() == download() == 0
  np.testing.assert_array_equal(first.island.params, first.last)
