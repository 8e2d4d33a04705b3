"""A learner's programs compile without libtpu, and export for TPUs."""

import json

import jax
import jax.numpy as jnp
import pytest

from ddiloco.engine import loading
from ddiloco.lm import attention, train_step
from ddiloco.planning import aot, island
from ddiloco.planning import memory as memory_lib
from ddiloco.report.formats import GIB
from tests.launch.commands import done
from tests.planning import lowering
from tests.planning.island_test import SLICE, small
from tests.planning.resident_test import flagship

pytestmark = pytest.mark.skipif(aot.available(), reason="libtpu is installed")
OF_ROUNDS = {"take", "encode", "gather step", "add step", "keep steps", "put"}
OF_STATE = {"copy state", "copy anchors", "check state", "checksum state"}
OF_STATE |= {"read block", "write block"}
FRAGMENT_BYTES, STEP_BYTES = 490e6, 65.5e6  # the flagship's


def export_for_tpu(function, *args):
  exported = jax.export.export(function, platforms=["tpu"])(*args)
  assert exported.platforms == ("tpu",)
  return exported.mlir_module()


@pytest.mark.slow
def test_the_flagships_step_exports_for_tpus_with_its_kernel(
  monkeypatch, request
):
  config = flagship(learners={"devices": (8,), "processes": (2,)})
  model = loading.load_program(config, 0, "")
  args, _ = model.lower().args_info
  monkeypatch.setattr(attention, "_choose_kernel", lambda *_: "splash")
  train_step.make_trainer.cache_clear()
  request.addfinalizer(train_step.make_trainer.cache_clear)
  step = loading.load_program(config, 0, "")._trainer.step
  args = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), args)
  assert "tpu_custom_call" in export_for_tpu(step, *args)


@pytest.mark.slow
@pytest.mark.parametrize("keeps", [True, False])
@pytest.mark.ci_cases("True")
def test_the_flagships_other_programs_export_for_tpus(keeps):
  config = flagship(learners={"devices": (8,), "processes": (2,)})
  config = config.with_keys("sync", keep_progress=keeps)
  shapes = memory_lib.read_shapes(loading.load_program(config, 0, ""))
  listed = memory_lib.list_engine_programs(config, shapes, hosts=2)
  by_name = {program.name: program for program, _ in listed}
  assert by_name.keys() >= OF_ROUNDS | OF_STATE
  assert ("copy version" in by_name) != keeps
  for program in by_name.values():
    assert "stablehlo" in export_for_tpu(program.function, *program.args)


@pytest.mark.slow
def test_the_flagships_gradient_sizes_cost_little():
  config = flagship(
    learners={"devices": (8,), "processes": (2,)},
    merge={"rule": "average"},
    outer={"name": "adaptive", "momentum": 0.9},
  )
  shapes = memory_lib.read_shapes(loading.load_program(config, 0, ""))
  layout = loading.lay_out(config, shapes.params)
  bare = loading.traffic_bytes(config.with_keys("outer", name="sgd"), layout)[0]
  assert 1 < sum(loading.traffic_bytes(config, layout)[0]) / sum(bare) < 1.01
  listed = memory_lib.list_engine_programs(config, shapes, hosts=2)
  measuring = [x for x in listed if x[0].name == "measure gradients"]
  assert sum(len(fragments) for _, fragments in measuring) == len(bare)
  program, _ = measuring[0]  # It cuts the axis that the devices split.
  assert "stablehlo" in export_for_tpu(program.function, *program.args)
  memory = program.lower().compile().memory_analysis()
  assert memory.temp_size_in_bytes < 3 * FRAGMENT_BYTES / 8


def test_the_cpus_peak_includes_temporaries():
  def function(x):
    return jnp.tanh(x @ x.T) @ x

  x = jax.ShapeDtypeStruct((1 << 17, 8), jnp.float32)
  memory, _ = aot.compile_lowered(jax.jit(function).lower(x), SLICE)
  assert not memory.fits and memory.needed > 64 * GIB


@pytest.mark.soak
def test_collectives_are_counted_on_a_mesh_with_data_and_fsdp_axes():
  config = small(learners={"mesh": (2, -1, 1)})
  study = island.study(config, SLICE, exchange=False, search=False)
  collectives = study.speed.moved.collectives
  assert collectives and all(x.sent_bytes for x in collectives)
  assert "CPU" in study.compiler and study.speed.least.network_s == 0


def test_a_round_can_still_be_lowered_as_two_programs():
  config = small(sync={"fragmentation": "balanced_sub_tensor"})
  params = loading.load_program(config, 0, "").abstract_params()
  layout = loading.lay_out(config, params)
  lowered = lowering.lower_exchange(config, layout, params, 1)
  assert lowered.keys() == {"encode", "apply"}
  shapes = [x.shape for x in jax.tree.leaves(params)]
  assert [x.shape for x in lowered["apply"].out_info] == shapes


@pytest.mark.soak
def test_the_flagship_fits_its_smallest_chips(tmp_path):
  output = tmp_path / "compile.json"
  flags = "--config=flagship", "--learner=2", "--topology=v6e:8x8"
  result = done("compile", *flags, "--nolargest_batch", f"--output={output}")
  study = json.loads(output.read_text())
  assert "CPU" in study["compiler"] and study["compiler"] in result.out
  assert study["memory"]["fits"] and study["memory"]["needed"] < 31.25 * GIB
  held = study["resident"]
  assert 0.65 * GIB < held["anchors"] < 0.75 * GIB and not held["residuals"]

  by_name = {program["name"]: program for program in study["programs"]}
  purposes = {program["purpose"] for program in study["programs"]}
  assert purposes >= {"training", "initialisation", "loading", "evaluation"}
  assert by_name["copy anchors"]["purpose"] == "probe"
  for name in OF_ROUNDS | OF_STATE:
    assert by_name[name]["temporary_bytes"] <= FRAGMENT_BYTES, name
    assert by_name[name]["peak_bytes"] >= sum(held.values()), name
  # Hosts get one share of a step each, and the chips exchange these.
  assert (
    0.9 * STEP_BYTES < by_name["gather step"]["sent_bytes"] < 2 * STEP_BYTES
  )
  assert by_name["write block"]["sent_bytes"] == 0
