"""The simulator charges for bytes, requests and listing pages."""

import dataclasses
import json

import pytest

from ddiloco.checks.swarm.draws import draw
from ddiloco.config import from_dict
from ddiloco.config.types import SECOND_NS
from ddiloco.engine import sizes as sizes_lib
from ddiloco.engine.compute import JaxCompute
from ddiloco.engine.ports import Call
from ddiloco.protocol import keys
from ddiloco.sim import measures as measures_lib
from ddiloco.sim.clock import Heap, stream
from ddiloco.sim.compute import NullCompute
from ddiloco.sim.exchange import SimExchange, Weather
from ddiloco.sim.links import Network, SizedBytes
from ddiloco.sim.null_arrays import STATE
from ddiloco.sim.world import World
from ddiloco.store import bulk, scheduler
from ddiloco.store.interface import ExchangeError
from tests.sim import runs, scenarios, small

GB = 10**9
SIZES = sizes_lib.Sizes(
  params=(8 * GB, 4 * GB),
  outer=(16 * GB, 8 * GB),
  answer=(GB, GB // 2),
  step=(GB, GB // 2),
  checkpoint=36 * GB,
  transfer=24 * GB,
  snapshot=60 * GB,
)
PARAMS, SMALLER = keys.params(0, 0, 1), keys.params(0, 1, 1)
ANSWER = keys.answer_header(2, 0, 1, 1)


def make_config(**sim):
  """Two fragments, and links of 1 GB/s."""
  return from_dict(
    {
      "stop": {"rounds": 1000},
      "learners": {"count": 2},
      "sync": {"num_fragments": 2, "interval_steps": 2, "overlap_steps": 1},
      "sim": {"link_gbps": (8.0,), **sim},
    }
  )


class Store:
  """An exchange with limited links; it notes when each reply comes."""

  def __init__(self, delay_s=0.0, **sim):
    self.heap = Heap()
    self.exchange = SimExchange(self.heap, stream(0, "exchange"))
    self.exchange.weather = Weather(round(delay_s * SECOND_NS), spread=0.0)
    self.exchange.deadline_ns = 2 * SECOND_NS
    self.network = Network(self.heap, make_config(**sim), SIZES)
    self.exchange.network = self.network
    self.times_s, self.results = [], []

  def send(self, method, *args, who="learner-0", vital=False):
    index = len(self.results)
    self.times_s.append(None)
    self.results.append(None)

    def reply(result):
      self.times_s[index] = self.heap.now_ns / SECOND_NS
      self.results[index] = result

    self.exchange.submit(who, Call(method, args, vital=vital), reply)

  def at(self, seconds, action, *args):
    self.heap.after(round(seconds * SECOND_NS), action, *args)

  def settle(self):
    while self.heap.step():
      pass
    return pytest.approx(self.times_s, abs=0.01)


@pytest.mark.parametrize(
  "key, value, seconds",
  [
    (PARAMS, b"x", 8),
    (SMALLER, b"x", 4),
    (keys.outer_state(2, 0, 1), b"", 16),
    (keys.step(3, 1, 1), b"x", 0.5),
    (ANSWER, b"x", 1),
    (keys.transfer_part(0, 1, "n", 0), SizedBytes(24 * GB), 24),
    (keys.snapshot_params(keys.snapshot(4), 1), b"x", 4),
    (keys.snapshot_part(keys.snapshot(4), 0, 1, 0), STATE, 60),
    (keys.commit(1), b"x", 0),
  ],
)
def test_a_stand_in_is_charged_by_its_kind_and_fragment(key, value, seconds):
  store = Store()
  store.send("put", key, value)
  assert store.settle() == [seconds]
  store.send("get", key)
  assert store.settle() == [seconds, 2 * seconds]
  assert store.results[1].value == value


def test_each_actor_and_direction_has_a_link_of_its_own():
  store = Store(link_gbps=(8.0, 4.0), syncer_gbps=32.0)
  store.exchange.put(PARAMS, b"x")
  for who in ("learner-0", "learner-1", "syncer"):
    store.send("get", PARAMS, who=who)
  store.send("put", SMALLER, b"x")
  assert store.settle() == [8, 16, 2, 4]


def test_answers_overtake_other_arrays_and_records_wait_for_nothing():
  store = Store()
  store.send("put", PARAMS, b"x")
  store.send("put", SMALLER, b"x")
  store.send("put", ANSWER, b"x")
  store.send("put", keys.lease(0), b"x")
  # The answer has 32 of the 34 requests in flight.
  assert store.settle() == [9, 13, 34 / 32, 0]


def test_slow_requests_and_round_trips_limit_a_transfer():
  store = Store(request_gbps=0.08)
  store.send("put", ANSWER, b"x")
  assert store.settle() == [GB / (32 * 10e6)]
  store = Store(delay_s=0.5)
  store.send("put", PARAMS, b"x")
  assert store.settle() == [2 + 8 * GB / (8 * 2**23)]


def test_a_listing_takes_a_request_for_each_page():
  store = Store(delay_s=0.05, page_s=0.2)
  for t in range(7001):
    store.exchange.put(keys.commit(t), b"")
  store.send("list", "commit/000000")
  store.send("list", "commit/000001")
  store.exchange.put("commit/000001x", b"")
  assert store.settle() == [0.3, 0.6]
  store.send("list", keys.COMMITS)  # Eight pages exceed the deadline.
  store.settle()
  assert isinstance(store.results[2], ExchangeError)


@pytest.mark.parametrize(
  "cut_s, vital, end_s", [(1, False, 9), (5, False, 3), (5, True, 13)]
)
def test_a_transfer_fails_only_without_progress(cut_s, vital, end_s):
  store = Store()
  store.send("put", PARAMS, b"x", vital=vital)
  store.at(1, store.exchange.begin, "partition", "learner-0")
  store.at(1 + cut_s, store.exchange.end, "partition", "learner-0")
  assert store.settle() == [end_s]
  failed = isinstance(store.results[0], ExchangeError)
  assert failed == (end_s < 8) == (store.exchange.peek(PARAMS) is None)


def test_an_upload_dies_with_its_writer_and_a_download_with_its_object():
  store = Store()
  store.exchange.put(SMALLER, b"x")
  store.send("put", PARAMS, b"x")
  store.send("get", SMALLER, who="learner-1")
  store.at(1, store.network.drop, "learner-0")
  store.at(1, store.exchange.delete, SMALLER)
  assert store.settle() == [None, 4]
  assert store.results[1] is None and store.exchange.peek(PARAMS) is None


@pytest.mark.parametrize("checkpoint_gbps, seconds", [(0.0, 36), (80.0, 3.6)])
def test_a_checkpoint_exists_once_it_has_been_written(checkpoint_gbps, seconds):
  config = make_config(checkpoint_gbps=checkpoint_gbps, step_s=100.0)
  config = config.with_keys("live", checkpoint_every_steps=1)
  compute = NullCompute(config)
  world = World(config, compute, seed=0, sizes=SIZES)
  for name in ("syncer", "learner-0"):
    world.start(name)
  learner = world.processes["learner-0"]
  assert world.run(
    lambda: learner.actor and learner.actor.state.step, events_max=1000
  )
  begin_ns = world.heap.now_ns
  assert world.run(lambda: compute.restore(0), events_max=1000)
  taken_s = (world.heap.now_ns - begin_ns) / SECOND_NS
  assert seconds <= taken_s < seconds + 2  # Answers share the link.


def test_a_peers_state_travels_in_as_many_parts_as_a_real_one():
  config = make_config(step_s=5.0).with_keys("live", checkpoint_every_steps=0)
  sizes = dataclasses.replace(SIZES, params=(GB, GB), transfer=GB)
  world = World(config, NullCompute(config), seed=0, sizes=sizes)
  written = []
  world.exchange.on_write.append(lambda key, value: written.append(key))
  for name in ("syncer", *world.learners):
    world.start(name)
  assert world.run(lambda: world.committed >= 3, events_max=1000)
  world.crash("learner-1")
  assert world.run(
    lambda: (life := world.processes["learner-1"]).alive and life.actor,
    events_max=1000,
  )
  assert sum(".part-" in key for key in written) == 15  # of 64 MiB
  moved = world.exchange.network.moved
  assert moved["learner-0", "up", "transfer"] == GB
  assert moved["learner-1", "down", "transfer"] == GB


def test_nothing_is_charged_by_default_and_some_seeds_are():
  config = from_dict({"stop": {"rounds": 1}})
  assert World(config, NullCompute(config), seed=0).exchange.network is None
  plans = [draw(seed) for seed in range(20)]
  charged = [plan for plan in plans if any(plan.config.sim.link_gbps)]
  assert len(charged) == 5 and all(plan.sizes for plan in charged)


def test_the_limits_are_those_of_the_live_exchange():
  live = bulk.Limits()
  assert make_config().live.part_bytes == live.part_bytes
  assert sizes_lib.THRESHOLD_PARTS * live.part_bytes == live.threshold_bytes
  urgent = min(live.in_flight_bytes // live.part_bytes, scheduler.REQUESTS_MAX)
  background = live.background_bytes // live.part_bytes
  assert sizes_lib.URGENT_REQUESTS == urgent
  assert sizes_lib.BACKGROUND_REQUESTS == background
  assert sizes_lib.YIELDING_REQUESTS == background // scheduler._YIELD_FACTOR


def test_the_flagship_has_its_true_sizes():
  sizes = sizes_lib.of_config(scenarios.flagship())
  assert sizes.model == pytest.approx(47.06e9, rel=1e-3)
  assert max(sizes.answer) == pytest.approx(34.8e6, rel=0.02)
  assert sizes.checkpoint == pytest.approx(3 * sizes.model, rel=1e-3)
  assert sizes.transfer == pytest.approx(sizes.model / 4, rel=1e-3)


def test_computed_sizes_are_those_of_real_arrays():
  codec = {"up": "int4", "down": "int4"}
  config = small.make_config(codec=codec, outer={"momentum": 0.9})
  sizes, compute = sizes_lib.of_config(config), JaxCompute(config, "")
  arrays = compute.syncer_arrays(new=True)
  for p, fragment in arrays.capture().items():
    params, outer, _ = arrays.pack(fragment)
    assert (sizes.params[p], sizes.outer[p]) == (len(params), len(outer))
    assert sizes.step[p] == compute.downlink.payload_bytes(p)
  assert sizes.answer == compute.answer_bytes
  assert sizes.transfer == compute.travel(0).num_bytes
  assert sizes.checkpoint == compute.state_bytes(0).num_bytes


@pytest.mark.parametrize(
  "arrays", [False, pytest.param(True, marks=pytest.mark.soak)]
)
def test_a_simulation_reports_its_start_and_pace(arrays, tmp_path):
  model = sizes_lib.of_config(small.make_config()).model
  config = small.make_config(
    sim={"link_gbps": (model * 8 / 1e9 / 5,), "step_s": 4.0},
    learners={"slowdown": (1.0,)},
    stop={"rounds": 15},
  )
  runs.train(tmp_path, config, seed=0, arrays=arrays)
  measures = json.loads((tmp_path / measures_lib.FILE).read_text())
  assert measures["copy_s"] == pytest.approx(5)
  assert measures["start_s"] > 5 + 4
  assert 0 < measures["rounds_per_step"] < 1.2
  assert measures["rejoin_s"] is measures["takeover_steps"] is None
  assert measures["moved_bytes"]["learner-0"]["params down"] >= model


def test_the_final_merge_does_not_raise_the_merged_share(tmp_path):
  shares = []
  for merge_all in False, True:
    config = small.make_config(
      sim={"link_gbps": (1.0,)},
      sync={"num_fragments": 12, "interval_steps": 12, "keep_progress": False},
      learners={"slowdown": (1.0,)},
      stop={"rounds": 48, "merge_all": merge_all},
    )
    workdir = tmp_path / str(merge_all)
    runs.train(workdir, config, seed=0, arrays=False)
    measures = json.loads((workdir / measures_lib.FILE).read_text())
    shares.append(measures["merged_share"])
  assert shares[1] == pytest.approx(shares[0], abs=0.02) and shares[1] < 1
