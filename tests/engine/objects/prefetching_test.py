"""Overlapping reads are bounded, and follow the store's latency."""

import itertools
import threading

import pytest

from ddiloco.engine._objects import prefetching
from ddiloco.engine._overlap import Overlap, Read
from ddiloco.engine.ports import Call, ExchangeError, Item, Pause, drive
from ddiloco.live.driver import run_job
from ddiloco.protocol.messages import Commit
from ddiloco.protocol.schedule import make_schedule
from ddiloco.types import MILLISECOND_NS, SECOND_NS
from tests.sim.small import make_config

_LATENCY_NS = 100 * MILLISECOND_NS
_COMMIT = Commit("run", 1, 1, "", (), step_ns=8 * _LATENCY_NS)
_ITEM = Item(b"value", b"1")


class Reader:
  """Drives a prefetcher on a clock of its own."""

  def __init__(self):
    self.prefetcher = prefetching.Prefetcher(make_schedule(make_config().sync))
    self.now_ns, self.sent = 0, []
    self.poll(_LATENCY_NS)

  def poll(self, took_ns):
    def job():
      yield Call("list", ("",))

    def answer(request):
      self.now_ns += 0 if isinstance(request, Pause) else took_ns
      return self.now_ns

    for _ in range(8):
      drive(self.prefetcher.time(job()), answer)

  def read(self, gaps_ns, took_ns=None, result=None):
    """Waits once. With `took_ns`, all reads end after that time."""

    def answer(request):
      self.sent += request.new
      self.now_ns += took_ns or request.wait_ns
      for read in request.reads if took_ns else ():
        read.end(result, self.now_ns)
      return self.now_ns

    return drive(self.prefetcher.read(gaps_ns, self.now_ns, SECOND_NS), answer)


@pytest.mark.parametrize("gap_ns, reads", [(25, 9), (0, 1), (None, 0)])
def test_few_reads_wait_for_a_store_that_is_away(gap_ns, reads):
  reader = Reader()
  for _ in range(100):
    reader.read({"key": gap_ns})
  assert len(reader.sent) == reads
  pairs = itertools.pairwise(reader.sent)
  assert all(b.sent_ns - a.sent_ns == gap_ns for a, b in pairs)
  reader.read({}, took_ns=60 * SECOND_NS)
  assert reader.prefetcher.latency_ns == _LATENCY_NS


def test_only_the_failure_of_a_wanted_read_is_raised():
  reader, error = Reader(), ExchangeError("away")
  reader.read({"old": 0})
  assert reader.read({}, _LATENCY_NS, error)[1] == []
  with pytest.raises(ExchangeError, match="away"):
    reader.read({"new": 0}, _LATENCY_NS, error)


def test_noise_in_the_latency_does_not_switch_prefetching():
  reader, seen = Reader(), []
  for percent in 100, 80, 60, 80, 100:
    reader.poll(_LATENCY_NS * percent // 100)
    seen.append(reader.prefetcher.is_far(_COMMIT))
  assert seen == [True, True, False, False, True]


@pytest.mark.parametrize(
  "percent, overlaps, prefetches",
  [(120, True, True), (180, False, True), (300, None, False)],
)
def test_slow_downloads_are_not_repeated(percent, overlaps, prefetches):
  reader = Reader()
  for _ in range(4):
    reader.read({"key": 0}, _LATENCY_NS * percent // 100, _ITEM)
  assert reader.prefetcher.is_useful(_COMMIT) == prefetches
  assert not prefetches or reader.prefetcher.has_spare_bandwidth() == overlaps


def test_one_pause_is_not_taken_for_a_full_link():
  reader = Reader()
  reader.read(dict.fromkeys("abcdefghijkl", 0), 5 * _LATENCY_NS, _ITEM)
  assert reader.prefetcher.is_useful(_COMMIT)


def test_the_live_driver_goes_on_while_a_read_is_under_way():
  released, error = threading.Event(), ExchangeError("away")
  slow, fast = Read("slow", 0), Read("fast", 0)

  def perform(call):
    if call.args == ("fast",):
      return _ITEM
    assert released.wait(600)
    raise error

  def job():
    yield Overlap((slow,), (slow,), 1)
    yield Overlap((fast,), (slow, fast), 600 * SECOND_NS)
    assert (slow.ended_ns, fast.result) == (None, _ITEM)
    released.set()
    yield Overlap((), (slow,), 600 * SECOND_NS)

  run_job(job(), perform, threading.Event())
  assert slow.result is error
