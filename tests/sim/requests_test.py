"""How many requests a run makes, and how often it writes one name."""

import collections
import time

import pytest

from ddiloco.config.types import SECOND_NS
from ddiloco.engine.ports import Await
from ddiloco.live.driver import Pace
from ddiloco.protocol import keys
from ddiloco.sim.faults import FaultRunner
from ddiloco.sim.process import Process
from tests.configs import override, without_warmup
from tests.sim import reading, worlds

_FOUR_LEARNERS = {
  "learners": {"count": 4},
  "sim": {"step_s": 0.1, "delay_s": 0.01, "merge_s": 0.01, "drift_ppm": 0},
  "stop": {"rounds": 10**6},
  "live": {"checkpoint_every_steps": 0},
}
_USD = collections.defaultdict(lambda: 5e-6, get=4e-7, delete=0.0)


def wait(world, seconds):
  passed = []
  world.heap.after(round(seconds * SECOND_NS), passed.append, True)
  assert world.run(lambda: passed, events_max=10**6)


def count_an_hour(world, seconds):
  """Returns the requests an hour by method, measured over so many seconds."""
  counts, submit = collections.Counter(), world.exchange.submit

  def count(actor, call, *more):
    counts[call.method] += 3600 / seconds
    submit(actor, call, *more)

  world.exchange.submit = count
  wait(world, seconds)
  world.exchange.submit = submit
  return counts


def price(counts):
  return sum(_USD[method] * count for method, count in counts.items())


@pytest.fixture(params=["told of writes", "polling"])
def begin(request, monkeypatch):
  """Starts a run. `polling` processes look for keys as live ones do."""
  told, paces = Process._await, {}

  def poll(process, task, awaited: Await):
    if awaited.key is None:
      return told(process, task, awaited)
    with monkeypatch.context() as patch:
      patch.setattr(time, "monotonic", lambda: process.clock.now_ns() / 1e9)
      pace, found_ns = paces.get(task) or (Pace(0.002, 0.05), 0)
      if task.found_ns != found_ns:
        pace.found()
      paces[task] = pace, task.found_ns
      return process._ask(task, pace._pause_for(awaited))

  if request.param == "polling":
    monkeypatch.setattr(Process, "_await", poll)

  def start(**groups):
    config = override(without_warmup(_FOUR_LEARNERS), groups)
    world = worlds.make_world(config)
    world.standbys = 1
    FaultRunner(world, ()).start_everybody()
    assert world.run(lambda: world.committed >= 48, events_max=10**6)
    assert len(world.processes) == 6
    return world

  return start


def pause(world):
  learners = [world.processes[name] for name in world.learners]
  for process in learners:
    process.hang()
  wait(world, 20)
  assert all(process.alive and process.held for process in learners)
  return learners


def measure_next_commit_s(world):
  t, begin_ns = world.committed, world.heap.now_ns
  assert world.run(lambda: world.committed > t, events_max=10**5)
  return (world.heap.now_ns - begin_ns) / SECOND_NS


def test_the_price_of_a_running_run(begin):
  world = begin()
  t = world.committed
  assert price(count_an_hour(world, 20)) < 1.5
  assert world.committed - t >= 192


def test_listings_follow_the_time_between_rounds(begin):
  world = begin(sim={"step_s": 1.0}, sync={"num_fragments": 6})
  assert price(count_an_hour(world, 24)) < 0.4


def test_a_paused_run_makes_few_requests_and_resumes_soon(begin):
  world = begin()
  learners, t = pause(world), world.committed
  # A live process also checks twice a minute that the run is still there.
  assert count_an_hour(world, 120).total() < 34_000
  syncer = world.processes[world.find_at_work("syncer")].actor
  assert world.committed == t
  assert len(syncer.state.live(syncer.now_ns, syncer.rules)) == 4
  for process in learners:
    process.unblock()
  assert measure_next_commit_s(world) < 2.5


@pytest.mark.parametrize("is_paused, most_s", [(False, 3.5), (True, 5.0)])
def test_a_standby_takes_over_in_time(begin, is_paused, most_s):
  world = begin()
  if is_paused:
    pause(world)
  world.processes[world.find_at_work("syncer")].pause()
  wait(world, 0.1)
  lease = world.exchange.peek(keys.lease(0))
  wait(world, most_s)
  assert world.exchange.peek(keys.lease(0)) != lease


@pytest.mark.slow
@pytest.mark.parametrize(
  "learners, step_s, epoch_s",
  [(1, 0.05, 10), (4, 0.1, 25), (8, 0.5, 60), (16, 2.0, 120)],
)
@pytest.mark.ci_cases("4-0.1-25")
def test_no_name_is_written_more_than_once_a_second(learners, step_s, epoch_s):
  config = reading.make_config(
    learners,
    sim={"step_s": step_s, "delay_s": 0.01},
    snapshot={"every_rounds": 48},
  )
  run = reading.Run(config, round(4 * learners * epoch_s / step_s))
  world, times = run.world, collections.defaultdict(list)
  # Learners that start together make their first claims at once.
  wait(world, 3 + 2 * step_s)
  world.exchange.on_write.append(
    lambda key, value: times[key].append(world.heap.now_ns)
  )
  run.until(epochs=2.1)
  assert len(times[keys.DATA_ORDER]) > 2 * learners
  assert len(times[keys.lease(0)]) > 5 and len(times[keys.member(0, 1)]) > 5
  for key, written in times.items():
    for first_ns, sixth_ns in zip(written, written[5:], strict=False):
      assert sixth_ns - first_ns >= 5 * SECOND_NS, key
  assert run.before_repeat() >= 0.95
