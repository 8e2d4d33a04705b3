"""A syncer that cannot keep up names the cores with which it can."""

import dataclasses
import logging
import math
import re

import pytest

from ddiloco.config.types import SECOND_NS
from ddiloco.engine.interfaces import Host
from ddiloco.engine.syncer import load
from ddiloco.live.run import health
from ddiloco.protocol import cores, keys, messages
from ddiloco.report import summary as summary_lib
from ddiloco.sim.world import LEARNER, World
from experiments._networks import cells
from tests.sim import runs
from tests.sim.small import make_config

CELL = cells.Cell(step_s=0.5, request_s=0.002, learners=1, fragments=4)
CELL = dataclasses.replace(CELL, interval=4)


class Machine:
  """The `Cpu` of a simulated syncer, whose merges follow Amdahl's law."""

  def __init__(self, monkeypatch, round_s, *, others=0.0, **limits):
    """Takes a round's CPU time, and the cores that other processes use."""
    self.round_s, self.others = round_s, others
    self.host = Host(
      **{"cores": 1, "quota": math.inf, "threads": 64} | limits, busy_ns=0
    )
    self._used_ns, self._world = 0, None
    make_place, compute_ns = World._place, World.compute_ns

    def place(world, process):
      self._world, log = world, logging.getLogger(f"load_test.{process.role}")
      changes = {"cpu": self, "now_ns": process.clock.now_ns, "log": log}
      return dataclasses.replace(make_place(world, process), **changes)

    def compute(world, process):
      is_step = process.role == LEARNER
      return compute_ns(world, process) if is_step else self._merge()

    monkeypatch.setattr(World, "_place", place)
    monkeypatch.setattr(World, "compute_ns", compute)
    monkeypatch.setattr(load, "THREADS_FROM_VALUES", 0)

  def _merge(self):
    host, cpu_ns = self.host, round(self.round_s * SECOND_NS)
    self._used_ns += cpu_ns
    usable = min(host.cores - self.others, host.quota, host.threads)
    return round(cpu_ns / cores.speedup(usable, cores.SERIAL_SHARE))

  def read_process_ns(self):
    return self._used_ns

  def read_thread_ns(self):
    return 0

  def read_host(self):
    others_ns = round(self.others * self._world.heap.now_ns)
    return self.host._replace(busy_ns=self._used_ns + others_ns)


def advance(world, rounds=32):
  """Returns what `ddiloco status` says of the cores after so many rounds."""
  cells.run_to(world, world.committed + rounds)
  stored = world.exchange.peek(keys.lease(0))
  lease, newest = messages.decode(messages.Lease, stored), world.committed
  found = health.find_shortage([lease], world.commits[newest])
  assert not any(x.current for x in found)  # The run is still healthy.
  assert [x.text for x in found] == [lease.shortage] * bool(lease.shortage)
  return lease.shortage


def list_lines(caplog):
  lines = [(x.name.split(".")[1], x.message) for x in caplog.records]
  return sorted(x for x in lines if " core" in x[1])


def test_the_named_cores_end_the_throttle_and_fewer_do_not(monkeypatch, caplog):
  machine, world = Machine(monkeypatch, 1.2), cells.start(CELL)
  text = advance(world)
  assert text.startswith("the syncer needs about 4 cores for H = 4, and gets 1")
  (_, of_learner), of_syncer = list_lines(caplog)
  assert re.fullmatch(rf"the real H is \d+: {re.escape(text)}", of_learner)
  assert of_syncer == ("syncer", text)
  machine.host = machine.host._replace(cores=2)
  assert "about 4 cores for H = 4, and gets 2.0" in advance(world, 48)
  machine.host = machine.host._replace(cores=4)
  assert not advance(world, 48) and not world.commits[world.committed].throttle
  assert len(list_lines(caplog)) == 2


@pytest.mark.parametrize(
  "limits, said",
  [
    ({"cores": 8, "others": 6.5}, r"gets 1.5\. .*\(ddiloco syncer\)"),
    ({"cores": 8, "quota": 0.5}, r"gets 0.5\. .*\(ddiloco syncer\)"),
    ({"cores": 8, "threads": 2}, r"gets 2.0\. .*PJRT_NPROC=4 ddiloco syncer"),
  ],
)
def test_the_number_does_not_depend_on_the_limit(monkeypatch, limits, said):
  Machine(monkeypatch, 1.2, **limits)
  assert re.search(f"about 4 cores .*{said}", advance(cells.start(CELL), 48))


@pytest.mark.parametrize("request_s, round_s", [(0.002, 0.3), (3.0, 0.6)])
def test_neither_a_healthy_run_nor_a_slow_store_asks_for_cores(
  monkeypatch, caplog, request_s, round_s
):
  Machine(monkeypatch, round_s)
  world = cells.start(dataclasses.replace(CELL, request_s=request_s))
  assert not advance(world) and not list_lines(caplog)
  assert bool(world.commits[world.committed].throttle) == (request_s > 1)


def test_one_slow_round_asks_for_no_cores(monkeypatch, caplog):
  machine, world = Machine(monkeypatch, 0.2), cells.start(CELL)
  advance(world, 12)
  machine.round_s = 4.0
  advance(world, 1)
  machine.round_s = 0.2
  assert not advance(world, 24) and not list_lines(caplog)


def test_the_first_interval_does_not_count(monkeypatch):
  machine, world = Machine(monkeypatch, 3.0), cells.start(CELL)
  advance(world, 3)
  machine.round_s = 1.2
  judged, judge = [], cores.judge
  monkeypatch.setattr(
    cores,
    "judge",
    lambda x, *args, **more: judged.append(x) or judge(x, *args, **more),
  )
  assert "about 4 cores" in advance(world)
  assert {x.cpu_ns for x in judged} == {12 * SECOND_NS // 10}


def test_the_report_of_a_finished_run_names_the_cores(monkeypatch, tmp_path):
  Machine(monkeypatch, 1.2)
  config = make_config(
    sync={"interval_steps": 4, "num_fragments": 4},
    sim={"step_s": 0.5},
    stop={"rounds": 40},
    live={"checkpoint_every_steps": 0},
  )
  runs.train(tmp_path, config, seed=0, arrays=False)
  text = summary_lib.text(runs.summary(tmp_path))
  assert "warning: the syncer needs about 4 cores for H = 4" in text
