"""Which devices a study's jobs and `ddiloco simulate` use."""

import os
from unittest import mock

import pytest

from ddiloco import config
from ddiloco.cluster import devices as cluster_devices
from ddiloco.live import accelerators
from ddiloco.live.accelerators import GPU, TPU, Found
from experiments._runner import catalogue, pages
from experiments._runner import devices as devices_lib
from experiments._runner.jobs import local_pool
from tests.experiments.jobs.users import User

GPUS, CHIPS = Found(GPU, (0, 1)), Found(TPU, (0, 1, 2, 3))
CPU = {"JAX_PLATFORMS": "cpu"}


def plan(found, devices=1, jobs=0, environment=None, trains=True):
  with (
    mock.patch.dict(os.environ, environment or {}, clear=True),
    mock.patch.object(accelerators, "find", return_value=found),
    mock.patch.object(local_pool, "cores", return_value=3),
  ):
    return local_pool.plan_jobs(devices, jobs, trains=trains)


@pytest.mark.parametrize(
  "given, shares",
  [
    ({}, ["0", "1", "2", "3"]),
    ({"jobs": 2}, ["0", "1"]),
    ({"jobs": 9}, ["0", "1", "2", "3"]),
    ({"devices": 2}, ["0,1", "2,3"]),
    ({"devices": 3}, ["0,1,2,3"]),
    ({"environment": {"TPU_VISIBLE_CHIPS": "2,3"}}, ["2", "3"]),
  ],
)
def test_jobs_have_their_own_chips_and_need_no_other_host(given, shares):
  environments, text = plan(CHIPS, **given)
  assert [x["TPU_VISIBLE_CHIPS"] for x in environments] == shares
  assert {x["TPU_PROCESS_BOUNDS"] for x in environments} == {"1,1,1"}
  ports = [int(x["TPU_MESH_CONTROLLER_PORT"]) for x in environments]
  assert ports == [8476 + int(share[0]) for share in shares]
  assert text.startswith(f"Using {len(shares)} job(s), each on")
  assert ("--jobs=9 would need more" in text) == (given.get("jobs") == 9)


def test_more_jobs_than_gpus_divide_the_memory():
  environments, _ = plan(GPUS, jobs=4)
  assert [x["CUDA_VISIBLE_DEVICES"] for x in environments] == [*"0101"]
  assert {x["XLA_PYTHON_CLIENT_MEM_FRACTION"] for x in environments} == {"0.45"}


@pytest.mark.parametrize(
  "found, given, reason",
  [
    (Found(), {}, "CPU."),
    (GPUS, {"environment": CPU}, "CPU."),
    (GPUS, {"environment": {"JAX_PLATFORMS": "cpu,cuda"}}, "CPU."),
    (GPUS, {"trains": False}, "CPU."),
    (GPUS, {"devices": 4}, "a learner has 4 devices, but only 2 GPU(s) are"),
    (Found(GPU, unusable="2 GPUs need a plugin; "), {}, "need a plugin."),
  ],
)
def test_otherwise_each_core_has_a_job_on_the_cpu(found, given, reason):
  environments, text = plan(found, **given)
  assert environments == [CPU] * 3
  assert text.startswith("Using 3 job(s) on the CPU") and reason in text


def test_another_platform_that_the_user_names_gets_one_job():
  planned = plan(Found(), environment={"JAX_PLATFORMS": "rocm"})
  assert planned == ([{}], "Using 1 job(s) on JAX_PLATFORMS=rocm.")


@pytest.mark.parametrize(
  "found, trains, platforms",
  [(CHIPS, True, "tpu,cpu"), (CHIPS, False, "cpu"), (Found(), True, None)],
)
def test_what_simulate_may_open(found, trains, platforms):
  with (
    mock.patch.dict(os.environ, clear=True),
    mock.patch.object(accelerators, "find", return_value=found),
  ):
    cluster_devices.take(config.Config(), trains=trains)
    assert os.environ.get("JAX_PLATFORMS") == platforms


def test_a_page_says_if_paired_runs_had_different_devices():
  def describe(*pairs):
    return devices_lib.describe([{"seed": x, "device": y} for x, y in pairs])

  assert describe((0, "cpu"), (0, "cpu")) == devices_lib.describe([{}]) == ""
  by_seed = describe((0, "cpu"), (0, "cpu"), (1, "TPU v4"), (1, "TPU v4"))
  assert by_seed == "The runs trained on `cpu` (2) and `TPU v4` (2).\n"

  results = catalogue.published("precision")
  warning = "Paired runs had different kinds of device** (seed 7000)"
  assert warning not in pages.page("precision", results)
  first, *others = results["runs"]
  runs = [
    first | {"device": "TPU v4"},
    *(x | {"device": "cpu"} for x in others),
  ]
  assert warning in pages.page("precision", results | {"runs": runs})


@pytest.mark.slow
def test_each_gpu_gets_one_job_and_the_syncers_stay_on_the_cpu(tmp_path):
  user = User(tmp_path, runs=3)
  user.install_gpus()
  text = user.study("--output=out")
  assert "Using 2 job(s), each on 1 of 2 GPU(s)." in text
  opened = [x["gpus"] for x in user.read_notes("opened")]
  assert sorted(opened) in (["0", "1"], ["0"], ["1"])  # One may take all runs.
  places = [x["learners_and_syncer_on_cpu"] for x in user.read_notes("devices")]
  assert places == [[False, True]] * 3
  assert [run["device"] for run in user.read_runs("out")] == ["cpu"] * 3


@pytest.mark.slow
def test_an_unknown_accelerator_is_not_opened(tmp_path):
  user = User(tmp_path)
  user.install_gpus(is_known=False)
  assert "Using 2 job(s) on the CPU" in user.study("--output=out", "--jobs=2")
  assert len(user.read_runs("out")) == 2 and not user.read_notes("opened")


@pytest.mark.slow
def test_simulate_takes_the_gpus_of_one_learner(tmp_path):
  user = User(tmp_path)
  user.install_gpus()
  user.environment["PYTHONPATH"] += f":{user.folder / 'idea'}"
  text = user.run("simulate", "--config=idea/config.py", "--workdir=run")
  assert "The learners take turns on 1 of 2 GPU(s)." in text
  assert [x["gpus"] for x in user.read_notes("opened")] == ["0"]
  (noted,) = user.read_notes("devices")
  assert noted["learners_and_syncer_on_cpu"] == [False, True]
