"""The merged model holds each step of a loop once; see `counting_loop`."""

import json
import re
import shutil
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ddiloco
from ddiloco.engine.learner.arrays import LearnerArrays
from ddiloco.live.run import exchanges, restore
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.protocol import keys
from tests.launch.commands import done
from tests.live.hosts.island_test import free_port
from tests.loop import counting_loop as loop
from tests.loop.counting_loop import FIRST, RATE, SETTINGS, STEPS
from tests.loop.hosts_test import start_fixture  # noqa: F401 - a fixture

pytestmark = [pytest.mark.live, pytest.mark.slow]


def assert_counted(run, final, steps):
  """Asserts that the last merge and the final model hold each step once."""
  shutil.rmtree(run / "exchange" / keys.FINALS)
  merged = ddiloco.load_params(run)
  assert list(merged) == ["a", "b"]
  for name, values in merged.items():
    exact, own = FIRST + RATE * steps, np.asarray(final[name])
    np.testing.assert_allclose(values, exact, rtol=0, atol=2e-3)
    rounded = exact.astype(own.dtype).astype("f4")
    np.testing.assert_allclose(own.astype("f4"), rounded, rtol=0, atol=2e-3)


@pytest.mark.soak
@pytest.mark.long
def test_an_f32_loop_needs_no_residual(tmp_path, monkeypatch):
  held, apply = [], LearnerArrays.apply

  def record(arrays, command):
    apply(arrays, command)
    held.extend((x.residual, x.origin) for x in arrays._fragments)

  monkeypatch.setattr(LearnerArrays, "apply", record)
  params = loop.make_params(jnp.float32, jnp.float32)
  settings = SETTINGS | {"codec": {"up": "int4", "down": "none"}}
  with ddiloco.join(tmp_path, params, **settings) as island:
    loop.count(island)
  assert held and not jax.tree.leaves(held)
  assert_counted(tmp_path, island.final_params(), STEPS)


@pytest.mark.soak
@pytest.mark.long
def test_leaves_of_two_types_lose_no_work(tmp_path):
  params = loop.make_params(jnp.bfloat16, jnp.float32)
  with ddiloco.join(tmp_path, params, **SETTINGS) as island:
    loop.count(island)
  assert_counted(tmp_path, island.final_params(), STEPS)


def list_snapshots(run, idle_steps):
  """Returns the steps of each snapshot with two intervals of them, by round."""
  exchange = exchanges.open_exchange(workdir_lib.exchange_url(run, ""))
  taken = {
    manifest.commit.round: header.state.step - idle_steps
    for manifest in restore.listing(exchange)
    for header in manifest.learners
  }
  exchange.close()
  return {t: count for t, count in taken.items() if count > 2 * loop.INTERVAL}


def test_a_bf16_loop_and_a_restore_of_its_snapshot(tmp_path):
  run, restored = tmp_path / "run", tmp_path / "restored"
  params = loop.make_params(jnp.bfloat16, jnp.bfloat16)
  snapshot = {"every_rounds": 8, "keep": 1000}
  with ddiloco.join(run, params, snapshot=snapshot, **SETTINGS) as island:
    island.step = mock.Mock(wraps=island.step)
    params = loop.idle(island, island.params, loop.INTERVAL)
    idle_steps = island.step.call_count
    params = loop.train(island, params, STEPS)
    for _ in range(100):  # The syncer skips snapshots while it writes one.
      params = loop.idle(island, params)
      if taken := list_snapshots(run, idle_steps):
        break
  assert_counted(run, island.final_params(), STEPS)

  t = min(taken)
  flags = f"--workdir={run}", f"--round={t}", f"--into={restored}"
  done("restore", *flags, "--nostart")
  params = loop.make_params(jnp.bfloat16, jnp.bfloat16)
  with ddiloco.join(restored, params, learner=island.learner) as island:
    loop.idle(island, island.params)
  assert_counted(restored, island.final_params(), min(taken[t], STEPS))


@pytest.mark.soak
@pytest.mark.long
def test_an_island_of_two_hosts(tmp_path, start):
  run, where = tmp_path / "run", f"127.0.0.1:{free_port()}"
  hosts = [start(loop.__name__, run, where, i) for i in range(2)]
  first, other = (
    json.loads(re.search(r"^\{.*", host.succeed(), re.M)[0]) for host in hosts
  )
  assert first == other
  final = {"a": jnp.bfloat16(first["a"]), "b": jnp.float32(first["b"])}
  assert_counted(run, final, STEPS)
