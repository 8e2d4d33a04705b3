"""`ddiloco tpu_vm` leaves a run unchanged until a syncer accepts the resume."""

import contextlib

import pytest

from ddiloco.cluster.gcloud import launcher
from ddiloco.config.types import Exit
from ddiloco.live.run import exchanges
from ddiloco.protocol import keys
from tests.engine.steering import worlds
from tests.launch.commands import done, launch
from tests.launch.recipe_test import CONFIG, simulated
from tests.sim.small import make_config


def test_the_check_writes_nothing_and_the_syncer_makes_the_request():
  world = worlds.begin(make_config(stop={"rounds": 20}))
  worlds.steer(world, 3, "outer.learning_rate=0.125")
  store = worlds.finish(world)
  before = dict(store.objects)

  longer = make_config(stop={"rounds": 40})
  (sentence,) = launcher.check_changes(store, longer)
  assert "outer.learning_rate stays at 0.125" in sentence
  assert store.objects == before

  again = worlds.begin(longer, restored=store)
  assert again.run(lambda: again.ended, events_max=100_000)
  change = worlds.changes(again)[-1]
  assert (change.source, change.settings) == ("resume", (("stop.rounds", 40),))
  assert again.committed >= 40


def opened(url):
  return contextlib.closing(exchanges.open_exchange(str(url)))


def first_request(url):
  with opened(url) as exchange:
    return exchange.get(keys.change_request(1))


@pytest.mark.soak
def test_a_resume_that_no_syncer_accepts_leaves_no_request(cloud):
  folder = simulated()[0] / "exchange"
  with opened(folder) as finished, opened(cloud.exchange) as bucket:
    for key in finished.list(keys.COMMITS):
      bucket.put(key, finished.get(key).value)
  flags = [CONFIG, f"--exchange={cloud.exchange}", "--islands=2*v6e:1x1"]
  flags += ["--zones=us-east5-b", "--syncer_machine=n2-standard-8"]
  flags += ["--poll_s=0.05", "--nowait"]
  assert "This run is over" in done("tpu_vm", *flags).out
  flags.append("--config.stop.rounds=75")

  cloud.set(broken=["instances create"])
  failed = launch("tpu_vm", *flags)
  assert failed.code == Exit.FAILED and "instances create" in failed.err
  assert first_request(cloud.exchange) is None

  # The VM is created, but no syncer on it gets as far as accepting the resume.
  cloud.set(broken=[])
  done("tpu_vm", *flags)
  assert cloud.roles() == {"syncer-0": "RUNNING"}
  assert first_request(cloud.exchange) is None
