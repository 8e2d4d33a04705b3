"""A resume that is refused leaves the run as it was."""

import pytest

from ddiloco.cluster.finishing import BeforeResume
from ddiloco.live.run import resolving, steer, stored_run
from ddiloco.protocol import keys, messages
from tests.engine.steering import worlds
from tests.sim.small import make_config


@pytest.mark.parametrize("meanwhile", ["", "steer", "lease", "commit"])
def test_its_request_is_withdrawn_unless_others_may_know_it(
  meanwhile, tmp_path
):
  world = worlds.begin(make_config(stop={"rounds": 9}))
  store = worlds.finish(world)
  resolving.settle_config(tmp_path, world.config, started=False)
  objects, path = dict(store.objects), tmp_path / "config.json"
  stored = path.read_bytes()

  longer = make_config(stop={"rounds": 30})
  before = BeforeResume(store, longer, tmp_path)
  stored_run.request_changes(store, longer)
  resolving.settle_config(tmp_path, longer, started=True)
  assert store.list("steer/") and path.read_bytes() != stored

  if meanwhile == "steer":
    steer.Helm(store, tmp_path).request({"outer.learning_rate": 0.5})
  elif meanwhile == "lease":
    lease = messages.Lease(2, "nonce", "elsewhere", 7, 0)
    store.put(keys.lease(0), messages.encode(lease))
  elif meanwhile == "commit":
    again = worlds.begin(longer, restored=store)
    assert again.run(lambda: again.ended, events_max=20_000)
    store.objects = worlds.store_of(again).objects
    store.delete(keys.lease(0))
  if meanwhile:
    objects, stored = dict(store.objects), path.read_bytes()
  before.restore()
  assert store.objects == objects and path.read_bytes() == stored
