"""What a run keeps in its exchange, beside the plan and the manual."""

import dataclasses
import functools
import re
import time

import jax
import numpy as np
import pytest

import ddiloco
from ddiloco.config import OWN_LOOP, derived
from ddiloco.engine import model_size, records
from ddiloco.engine.compute import JaxCompute
from ddiloco.engine.ports import run_calls
from ddiloco.engine.sizes import of_shapes
from ddiloco.engine.syncer import storage
from ddiloco.loop import place
from ddiloco.planning import costs
from ddiloco.protocol import keys, wire
from ddiloco.protocol import rounds as rounds_lib
from ddiloco.sim.links import Network
from tests.engine.syncer import losses
from tests.engine.syncer.losses import Run, config_of
from tests.manual.examples import PAGES
from tests.sim.small import MemoryStore, make_config

TENSORS = [jax.ShapeDtypeStruct((512, 512), "f4")] * 24
PARAMETERS = 24 * 512 * 512
JOINED = place.space_full_versions(place.new_config({}), (), TENSORS)
SIZES = of_shapes(derived.widen_codecs(JOINED), TENSORS, 0)  # at their largest


def as_joined(config):
  return dataclasses.replace(config, program=OWN_LOOP)


def measure(monkeypatch, learners, group, large="auto"):
  """Returns a joined run's bytes a parameter at the peak and at the end."""
  monkeypatch.setattr(rounds_lib, "count_steps", lambda *_: group)
  monkeypatch.setattr(model_size, "_DEFERRED_LOOP_BYTES", 0)
  config = make_config(
    learners={"count": learners, "slowdown": (1.0,)},
    sync={"num_fragments": 24, "interval_steps": 24},
    codec={"down": "int4", "down_full_every": JOINED.codec.down_full_every},
    syncer={"large": large},
    snapshot={"restore_hours": (0.0,)},
    live={"checkpoint_every_steps": 0},
    stop={"rounds": 14 * 24},
  )
  run = Run(as_joined(config), arrays=False)
  size = functools.cache(Network(run.heap, config, SIZES).size)

  def weigh():
    names = *run.exchange.list(keys.STATES), *run.exchange.list(keys.ANSWERS)
    values = {x: run.exchange.peek(x) for x in names}
    arrays = (size(*x) - len(x[1]) * ("answer" in x[0]) for x in values.items())
    return sum(arrays) / PARAMETERS

  peaks = []
  run.start_all()
  for t in range(11 * 24, 13 * 24 + 12):  # Every chain has its full length.
    run.run(lambda t=t: run.committed >= t, events_max=10**6)
    peaks.append(weigh())
  run.run_to_the_end()
  markers = [x for x in run.objects().values() if x == storage.FRESH]
  return max(peaks), weigh() - len(markers) * SIZES.outer[0] / PARAMETERS


def estimate(learners, group, config=JOINED):
  size = costs.estimate_store(config, SIZES, learners, rounds=24 // group)
  return size.peak / PARAMETERS, size.each_learner / PARAMETERS


def read_manual():
  table = PAGES["docs/reference/store.md"].partition("### Size")[2]
  return [float(x) for x in re.findall(r"\| ([\d.]+) \|", table)]


def test_the_manual_has_the_figures_of_the_plan():
  (peak, planned), (shared, each, point, _) = estimate(2, 6), read_manual()
  assert (shared, each) == pytest.approx((peak - 2 * planned, planned), abs=0.1)
  assert point == SIZES.model / PARAMETERS
  assert peak + 7 * point < 60
  row = f"without restore points | {shared + 2 * each} |"
  assert row in PAGES["docs/reference/join.md"]


@pytest.mark.slow
@pytest.mark.parametrize("learners, group", [(2, 6), (2, 1), (8, 6)])
def test_the_plan_has_the_size_of_a_simulated_run(monkeypatch, learners, group):
  peak, end = measure(monkeypatch, learners, group)
  assert estimate(learners, group)[0] == pytest.approx(peak, rel=0.05)
  shared, each, _, completed = read_manual()
  assert end == pytest.approx(completed, abs=0.1)
  if group > 1:  # The manual has the worst case.
    assert shared + learners * each == pytest.approx(peak, rel=0.05)
    assert peak < 30 + 4 * (learners - 2)


@pytest.mark.slow
def test_the_plan_has_the_size_if_commits_store_the_outer_state(monkeypatch):
  peak, _ = measure(monkeypatch, 2, 1, large="off")
  planned, _ = estimate(2, 1, JOINED.with_keys("syncer", large="off"))
  assert planned == pytest.approx(peak, rel=0.1)


@pytest.mark.slow
def test_the_interval_of_full_versions_changes_no_trained_bits():
  checksums = []
  for every in (2, 6):
    config = config_of("large", 24, sync={"quorum_min": 2, "wait": "exact"})
    config = config.with_keys("codec", down_full_every=every)
    run = Run(config).start_all()
    run.run_to_the_end()
    refs = run.commits[run.committed].fragments
    checksums.append([(x.params_checksum, x.outer_checksum) for x in refs])
  assert checksums[0] == checksums[1]


def test_a_syncer_marks_a_lost_outer_state_as_fresh_and_goes_on():
  objects, _ = losses.stored_run("large", "stopped", arrays=True)
  kept = {k: v for k, v in objects.items() if not k.endswith(".outer")}
  run = Run(config_of("large", 40), objects=kept).start_all()
  run.run_until(lambda: run.committed >= losses.DAMAGED_AT + 3)
  assert storage.FRESH in run.objects().values()
  run.run_to_the_end()
  assert run.committed == 40 and not run.damage_found


def test_a_fresh_outer_state_keeps_its_place_in_the_schedule():
  rates = {"name": "sgd", "schedule": "linear", "decay": 20, "clock": "merges"}
  config = config_of("large", 24, outer=rates)
  arrays = JaxCompute(config, "").syncer_arrays(new=True)
  arrays.load(1, arrays.pack(arrays.capture()[1])[0], b"")
  state = arrays._fitted(arrays.capture()[1].outer, 1, t=31)
  assert jax.tree.leaves(state)[-1] == 10  # earlier merges, at H = 3


# --- A completed run of joined loops ------------------------------------------


@functools.cache
def complete():
  run = Run(as_joined(config_of("large", 24))).start_all()
  run.run_to_the_end()
  return run.objects(), run.commits[run.committed], run.compute.downlink


def test_a_completed_run_survives_the_loss_of_any_array():
  objects, commit, downlink = complete()
  assert not any(map(keys.answer_round, objects))
  names = list(filter(keys.state_parts, objects))
  assert [objects[x] for x in names if "outer" in x] == [storage.FRESH] * 3
  for name in names:
    store = losses.damaged_store(objects, losses.remove, name)
    for p, ref in enumerate(commit.fragments):
      params = run_calls(records.read_params(p, ref, downlink), store)
      assert wire.matches(params, ref.params_checksum)


def test_it_is_extended_and_a_take_over_is_exact():
  config = as_joined(config_of("large", 40))
  run = Run(config, objects=complete()[0]).start_all()
  run.run_until(lambda: run.committed >= 26)
  store, recomputed = MemoryStore(run.objects()), []
  for p, ref in enumerate(run.commits[run.committed].fragments):
    scratch = run.compute.syncer_arrays(new=False)
    found = run_calls(storage.read_fragment(p, ref, scratch), store)
    assert not found.warning
    if found.stored <= 24 < ref.version:
      recomputed.append(wire.matches(found.outer, ref.outer_checksum))
  assert recomputed and all(recomputed)
  run.run_to_the_end()
  assert run.committed == 40 and not run.damage_found


@pytest.mark.live
@pytest.mark.soak
@pytest.mark.long
def test_a_live_run_is_small_once_it_is_complete_and_is_extended(tmp_path):
  rng = np.random.default_rng(0)
  params = {f"w{i}": rng.standard_normal((128, 256), "f") for i in range(24)}
  for rounds in 72, 144:
    with ddiloco.join(tmp_path, params, stop={"rounds": rounds}) as island:
      tree = island.params
      assert np.abs(tree["w0"] - params["w0"]).max() < 1e-6
      while not island.over:
        time.sleep(0.02)
        tree = island.step({k: 0.999 * x for k, x in tree.items()}, tokens=1)
    assert island.round == rounds
    params = ddiloco.load_params(tmp_path, like=params)
    folders = (tmp_path / "exchange" / x for x in ("state", "answer", "loop"))
    files = [x for folder in folders for x in folder.rglob("*") if x.is_file()]
    assert sum(x.stat().st_size for x in files) < 16 * 24 * 128 * 256
  logs = [x.read_text() for x in tmp_path.rglob("*.log")]
  assert logs and not any("starts fresh" in x for x in logs)
