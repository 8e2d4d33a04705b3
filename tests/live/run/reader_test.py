"""Reading the model of a run that keeps training, on links of any speed."""

import collections
import logging
import threading
import types
from unittest import mock

import pytest

import ddiloco
from ddiloco.engine import download, records, startup
from ddiloco.engine.arrays.placing import fragment_of
from ddiloco.engine.compute import JaxCompute
from ddiloco.engine.ports import run_calls
from ddiloco.live import driver
from ddiloco.live.run import exchanges, reader
from ddiloco.protocol import keys, wire
from ddiloco.protocol.schedule import make_schedule
from ddiloco.sim.compute import NullCompute
from ddiloco.sim.faults import FaultRunner
from ddiloco.sim.world import World
from ddiloco.store.interface import DamagedCommit, ExchangeError
from tests.sim.small import make_config

# The flagship's sizes in GB, and its interval.
SIZES, INTERVAL_S = {"params": 47, "step": 6.24}, 80.6


class Link:
  """The exchange of a simulated run, which advances while it is being read."""

  url = "memory://run"

  def __init__(self, gbps, *, large="on", arrays=False):
    self.count = 3 if arrays else 16
    self.config = make_config(
      learners={"count": 1},
      syncer={"large": large},
      codec={"down": "int4", "down_full_every": 8},
      sync={"num_fragments": self.count, "interval_steps": self.count},
      stop={"rounds": 10**6},
      live={"checkpoint_every_steps": 0, "start_deadline_s": 60},
    )
    config = self.config
    self.compute = JaxCompute(config, "") if arrays else NullCompute(config)
    self.world = World(config, self.compute, seed=0)
    FaultRunner(self.world, ()).start_everybody()
    self.gbps, self.seconds, self.first = gbps, 0.0, 20 * self.count
    self.reads, self.lock = collections.Counter(), threading.Lock()
    self.commits, self.lost, self.said = {}, set(), []
    self.advance()

  def advance(self):
    t = self.first + int(self.seconds / INTERVAL_S * self.count)
    assert self.world.run(lambda: self.world.committed >= t, events_max=10**6)

  def get(self, key):
    with self.lock:
      item = None if key in self.lost else self.world.exchange.get(key)
      if item and key.startswith(keys.COMMITS):
        self.commits[key] = item.value
      if item and (size := SIZES.get(key.rpartition(".")[2])):
        self.reads[key] += 1
        self.seconds += 8 * size / self.count / self.gbps
        assert self.reads.total() < 2000, "the download does not end"
        self.advance()
      return item

  def list(self, prefix):
    return self.world.exchange.list(prefix)

  def close(self):
    pass

  def read(self, into, interrupt=None):
    newest = run_calls(
      startup.find_newest(make_schedule(self.config.sync)), self
    )
    run = self, self.config, newest, self.compute.downlink
    return reader.read_model(*run, into, interrupt, say=self.said.append)


@pytest.fixture
def connect(monkeypatch):
  """Makes a link, whose virtual time becomes the download's clock."""

  def connect(*args, **options):
    link = Link(*args, **options)
    clock = types.SimpleNamespace(monotonic_ns=lambda: int(link.seconds * 1e9))
    monkeypatch.setattr(reader, "time", clock)
    monkeypatch.setattr(driver, "time", clock)
    monkeypatch.setattr(download, "_LOOK_EVERY_NS", 10**6)
    return link

  return connect


def assert_of_commit(fragments, commit):
  for p, ref in enumerate(commit.fragments):
    assert wire.matches(fragments[p], ref.params_checksum), p


@pytest.mark.slow
@pytest.mark.parametrize("gbps", [2, 1])
def test_all_fragments_are_those_of_the_returned_round(connect, gbps, tmp_path):
  link, files = connect(gbps), reader.FragmentFiles(tmp_path)
  commit = link.read(files)
  assert_of_commit(files, commit)
  assert commit.round > link.first and link.seconds < 7200
  assert "of 16 fragments" in link.said[0] and "Gbit/s" in link.said[0]
  assert f"round {commit.round}" in link.said[-1]
  if gbps == 2:
    assert sum(n for x, n in link.reads.items() if x.endswith("params")) == 16


@pytest.mark.slow
@pytest.mark.parametrize("large", ["on", "off"])
def test_a_link_that_cannot_keep_up_gets_a_remedy(connect, large):
  link = connect(0.1, large=large)
  with pytest.raises(ExchangeError, match="Gbit/s.*faster link"):
    link.read({})


@pytest.mark.slow
@pytest.mark.parametrize("large", ["on", "off"])
def test_a_stopped_run_is_handed_over_once_and_not_read_back(connect, large):
  taken = []

  class WriteOnly:
    def __setitem__(self, p, params):
      taken.append((p, params))

  commit = connect(1e9, large=large).read(WriteOnly())
  assert len(taken) == 16
  assert_of_commit(dict(taken), commit)


@pytest.mark.slow
@pytest.mark.parametrize("large", ["on", "off"])
def test_a_lost_fragment_is_damage_and_costs_no_other(connect, large):
  link = connect(1e9, large=large)
  link.lost = {x for x in link.list(keys.STATES) if keys.state_parts(x)[1] == 3}
  with pytest.raises(DamagedCommit, match="gone"):
    link.read({})
  assert set(link.reads.values()) == {1}


def test_an_interrupt_ends_the_download_and_its_threads(connect):
  interrupt = threading.Event()
  interrupt.set()
  with pytest.raises(KeyboardInterrupt):
    connect(2).read({}, interrupt)
  assert not any(x.name.startswith("download") for x in threading.enumerate())


@pytest.mark.soak
def test_load_params_names_its_round_or_a_remedy(connect, monkeypatch):
  link, log = connect(2, arrays=True), mock.Mock(spec=logging.Logger)
  monkeypatch.setattr(exchanges, "open_exchange", lambda *_: link)
  monkeypatch.setattr("ddiloco.api.params.logger", log)
  program, state, layout = link.compute.model[:3]
  params = ddiloco.load_params(link.url, like=program.params(state))
  _, t = log.info.call_args.args
  commit, _ = records.read_commit(link.commits[keys.commit(t)], t, None)
  assert link.world.committed > link.first
  assert_of_commit([fragment_of(layout, params, p) for p in range(3)], commit)
  link.gbps = 0.1
  with pytest.raises(ddiloco.ExchangeError, match="faster link"):
    ddiloco.load_params(link.url)


@pytest.mark.slow
def test_a_link_slower_than_the_outer_steps_ends_within_two_hours(connect):
  link, fragments = connect(0.5), {}
  try:  # The outcome depends on the order in which the threads read.
    assert_of_commit(fragments, link.read(fragments))
  except download.SlowLinkError as error:
    assert "faster link" in str(error)
  assert link.seconds < 7200
