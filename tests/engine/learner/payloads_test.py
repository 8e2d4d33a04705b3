"""A difference between replicas is merged once at most, and then it is gone."""

import threading

import jax
import numpy as np
import pytest
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from ddiloco.engine.learner import payloads
from tests.live.hosts import island_replicas as replicas
from tests.live.hosts.island_test import printed_by


def assert_healed(found, kind, codec, device):
  expected = np.zeros((2, 256))
  expected[:, 0] = replicas.ERROR * (device == 0)
  if codec == "f32":
    np.testing.assert_allclose(found["errors"], expected, rtol=0, atol=1e-6)
    assert found["distances"] == [0] * replicas.MERGES, kind
  else:  # What it leaves out stays in the parameters, for the next update.
    np.testing.assert_allclose(found["errors"], expected, rtol=0, atol=0.02)
    first, *_, last = found["distances"]
    assert first < replicas.ERROR / 7 and last < 0.02


@pytest.mark.slow
@pytest.mark.parametrize("kind, codec, device", replicas.list_cases())
@pytest.mark.ci_cases("program-f32-1", "bf16 loop-f32-1", "program-int4-1")
def test_the_devices_of_one_process_agree_again(kind, codec, device):
  assert_healed(replicas.measure(kind, codec, device), kind, codec, device)


def test_every_replica_is_fetched_before_any_is_read(monkeypatch):
  devices = jax.devices()[:4]
  where = NamedSharding(Mesh(devices, "x"), PartitionSpec())
  payload = tuple((jax.device_put(np.ones(n), where),) for n in (2, 3))
  calls = []
  monkeypatch.setattr(
    type(payload[0][0]),
    "copy_to_host_async",
    lambda x: calls.append((x.size, x.devices())),
  )
  monkeypatch.setattr(payloads, "_HostArray", lambda _: calls.append("read"))
  payloads.move_to_host(payload)
  assert calls == [(n, {x}) for n in (2, 3) for x in devices] + ["read"] * 2


def make_updates(count):
  where = NamedSharding(Mesh(jax.devices()[:2], "x"), PartitionSpec())
  arrays = [jax.device_put(np.full(8, i, "u1"), where) for i in range(count)]
  return [{0: ((x,),)} for x in jax.block_until_ready(arrays)]


def list_places(updates):
  return [isinstance(x[0][0][0], jax.Array) for x in updates]


@pytest.fixture
def movers(monkeypatch):
  """The threads that have moved a payload."""
  threads, move = [], payloads.move_to_host

  def note(payload):
    threads.append(threading.current_thread().name.split("_")[0])
    return move(payload)

  monkeypatch.setattr(payloads, "move_to_host", note)
  return threads


@pytest.mark.parametrize("slack, waits, left", [(8, 0, 2), (0, 1, 1)])
def test_a_thread_moves_late_payloads(monkeypatch, movers, slack, waits, left):
  monkeypatch.setattr(payloads, "_SLACK_BYTES", slack)
  mover, updates = payloads.PayloadMover(), make_updates(6)
  for count in range(1, 7):
    mover.make_room(updates[:count], kept=1)
    mover._thread.submit(int).result()  # A step passes.
  assert movers.count("MainThread") == waits and "payloads" in movers
  assert list_places(updates) == [False] * (6 - left) + [True] * left
  assert [np.asarray(x[0][0][0])[0] for x in updates] == list(range(6))


def test_a_burst_of_updates_stays_within_the_slack(monkeypatch):
  monkeypatch.setattr(payloads, "_SLACK_BYTES", 16)
  updates = make_updates(9)
  payloads.PayloadMover().make_room(updates, kept=1)
  assert sum(list_places(updates)) == 1 + 2


@pytest.mark.live
@pytest.mark.slow
def test_two_hosts_agree_again():
  for host in printed_by(2, 4, "hosts.island_replicas"):
    for found, case in zip(host, replicas.list_cases(), strict=True):
      assert_healed(found, *case)
