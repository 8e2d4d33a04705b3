"""Loops whose frozen weights differ from those of their run."""

import re
import shutil

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import NamedSharding, PartitionSpec

import ddiloco
from ddiloco.engine._streaming import device_sums
from ddiloco.live._loop import frozen, initial
from ddiloco.live.exchange import TensorStoreExchange
from ddiloco.protocol import keys
from tests.live.island_test import free_port
from tests.live.loop.frozen_loop import SETTINGS, params
from tests.live.loop.hosts_test import start_fixture  # noqa: F401
from tests.live.own_loop import train

NUMBERS = np.arange(-24, 24).reshape(8, 6)


@pytest.mark.parametrize(
  "tensor",
  [
    NUMBERS.astype(jnp.bfloat16),
    NUMBERS.astype(np.int8),
    (NUMBERS * (1 + 2j)).astype(np.complex64),
    NUMBERS > 0,
  ],
  ids=lambda tensor: tensor.dtype.name,
)
def test_a_checksum_is_the_same_on_the_host_and_on_a_mesh(tensor, monkeypatch):
  monkeypatch.setattr(device_sums, "_CHUNK", 7)
  mesh = jax.sharding.Mesh(np.array(jax.devices()[:2]), "x")
  sharded = jax.device_put(
    tensor, NamedSharding(mesh, PartitionSpec(None, "x"))
  )
  expected = device_sums.hash_on_host(tensor)
  assert int(device_sums.hash_on_devices(sharded)) == expected


def test_a_checksum_gathers_nothing():
  mesh = jax.sharding.Mesh(np.array(jax.devices()[:2]), "x")
  where = NamedSharding(mesh, PartitionSpec(None, "x"))
  tensor = jax.ShapeDtypeStruct((64, 64), np.float32, sharding=where)
  text = device_sums.hash_on_devices.lower(tensor).compile().as_text()
  moved = re.findall(r"= (\S+) (all-\w+|collective-\w+)[\w-]*\(", text)
  assert moved == [("u32[]", "all-reduce")]


def test_similar_tensors_have_different_checksums():
  base = np.random.default_rng(0).normal(size=(32, 32)).astype(np.float32)
  nudged = base.copy()
  nudged[3, 4] = np.nextafter(base[3, 4], np.float32(9))
  similar = [base, -base, 2 * base, base.T, base[::-1], nudged]
  similar += [np.full_like(base, value) for value in (0, 1, 2)]
  assert len(set(map(device_sums.hash_on_host, similar))) == len(similar)


def test_values_that_another_loop_has_written_meanwhile_stay(tmp_path):
  for value in (1.0, 2.0):
    tensors = {"x": jnp.full(3, value)}
    initial.save_shapes(tensors, tmp_path)
    initial.save_values(tensors, tmp_path, may_replace=lambda: False)
  assert initial.values(tmp_path)["x"].tolist() == [1.0] * 3
  assert len(list(tmp_path.iterdir())) == 2


@pytest.fixture(name="created", scope="module")
def created_fixture(tmp_path_factory):
  run = tmp_path_factory.mktemp("frozen") / "run"
  with ddiloco.join(run, params(1), learner=0, **SETTINGS) as island:
    tree = island.params
    while island.round < 8:  # This loop trains its frozen leaves too.
      tree = train(island, tree, 1)
  return run


@pytest.fixture(name="run")
def run_fixture(created, tmp_path):
  return shutil.copytree(created, tmp_path / "run")


@pytest.fixture(name="warnings_of")
def warnings_fixture(run, caplog):
  def warnings_of(tree, learner=1, **options):
    """Joins with this tree, which it must keep; returns what it is told."""
    caplog.clear()
    with ddiloco.join(
      run, tree, learner=learner, syncer=False, **options
    ) as island:
      np.testing.assert_array_equal(
        island.params["base"]["w"], tree["base"]["w"]
      )
    return [x for x in caplog.messages if "frozen" in x]

  return warnings_of


def assert_has_first_base(run):
  loaded = ddiloco.load_params(run)["base"]["w"]
  np.testing.assert_array_equal(loaded, params(1)["base"]["w"])


@pytest.mark.soak
@pytest.mark.live
def test_another_base_is_named_and_replaces_nothing(run, warnings_of):
  """The same holds for a restart of a loop that trains its frozen leaves."""
  for learner in (1, 0):
    (told,) = warnings_of(params(2), learner)
    assert "other frozen parameters than the run: 'base/w'. " in told
  assert not warnings_of(params(1))
  assert_has_first_base(run)


@pytest.mark.soak
@pytest.mark.live
def test_another_workdir_is_told_too(run, warnings_of, tmp_path, caplog):
  (told,) = warnings_of(params(2), workdir=tmp_path / "other")
  assert "'base/w'" in told
  caplog.clear()
  assert_has_first_base(run)
  assert "frozen" not in caplog.text
  ddiloco.load_params(tmp_path / "other", exchange=str(run / "exchange"))
  assert "than the run's record: 'base/w'. " in caplog.text


@pytest.mark.soak
@pytest.mark.live
def test_an_older_run_is_checked_against_its_workdir(run, warnings_of):
  exchange = TensorStoreExchange(str(run / "exchange"))
  recorded = frozen.read(exchange)
  exchange.delete(keys.FROZEN)
  # Release 0.3.0 wrote the same file, without checksums.
  initial.save_values(initial.values(run / "cache"), run / "cache")
  (told,) = warnings_of(params(2))
  assert "than the run: 'base/w'. " in told
  assert frozen.read(exchange) == recorded
  assert_has_first_base(run)


@pytest.mark.soak
@pytest.mark.live
def test_a_damaged_record_is_reported_and_stops_nothing(run, warnings_of):
  TensorStoreExchange(str(run / "exchange")).put(keys.FROZEN, b"garbage")
  (told,) = warnings_of(params(1))
  assert "loop/frozen is damaged" in told


@pytest.mark.soak
@pytest.mark.live
@pytest.mark.long
def test_a_difference_on_the_second_host_is_found(run, start):
  where = f"127.0.0.1:{free_port()}"
  hosts = [start("tests.live.loop.frozen_loop", run, where, i) for i in (0, 1)]
  for host in hosts:
    host.succeed()
  assert "than the run: 'base/w'. " in hosts[0].err
