"""`ddiloco tpu_vm` against the stand-in gcloud, whose hosts are processes."""

import base64
import io
import json
import os
import shlex
import subprocess
import sys
import tarfile
import time

import pytest

from ddiloco.cluster.gcloud import deployment as deployment_lib
from ddiloco.cluster.gcloud import placement
from ddiloco.cluster.gcloud.launcher import Launch
from ddiloco.config import from_dict
from ddiloco.config.types import Exit
from ddiloco.live.run import exchanges
from ddiloco.live.run.monitor import Monitor
from tests.cluster.gcloud import standin
from tests.launch.commands import assert_user_error, done, launch
from tests.live import processes
from tests.live.processes import wait_for

FIRST_RUN = (
  "--config=experiments/tpu/config.py:first_run",
  "--islands=2*v6e:2x2",
  "--zones=us-east5-b",
)
UNPLANNED = (*FIRST_RUN, "--syncer_machine=n2-standard-8", "--poll_s=0.05")
DRY = ("--exchange=gs://bucket/run", "--dry_run")


def code_key(cloud):
  return deployment_lib.code_key(
    Launch.newest(cloud.exchange).deployment.launch
  )


def gcloud_commands(printed):
  lines = [x for x in printed.splitlines() if x.startswith("gcloud ")]
  return [standin.parse(shlex.split(line)[1:])[2] for line in lines]


@pytest.mark.slow
def test_a_dry_run_prints_the_plan_and_calls_nothing(cloud):
  printed = done("tpu_vm", *FIRST_RUN, *DRY).out
  head, *slices = gcloud_commands(printed)
  assert head["machine-type"] == "n2-standard-8"  # A merge takes 2 ms.
  assert [x["accelerator-type"] for x in slices] == ["v6e-4"] * 2
  for need in ("8 N2 cores in us-east5", "3 external addresses", "8 v6e chips"):
    assert need in printed
  assert "billed for up to 24 hours (--idle_hours)" in printed
  assert "gs://bucket/run-checkpoints" in printed and not cloud.get("calls")


@pytest.mark.soak
def test_the_flagship_has_a_zone_for_each_island_and_large_syncers():
  printed = done(
    "tpu_vm",
    *("--config=flagship", "--islands=v5p:4x4x4,v5e-64,2*v6e:8x8", *DRY),
    "--zones=us-east5-a,us-west4-a:spot,europe-west4-a,asia-northeast1-b:spot",
    *("--config.data.source=tokens", "--config.data.path=gs://bucket/tokens"),
    "--nocheck_data",
    "--config.live.checkpoints=gs://near-{learner}/run",
    *("--config.syncer.shards=2", "--tpu_flags=--network=mine --internal-ips"),
  ).out
  head, other, *slices = gcloud_commands(printed)
  # A shard holds 82 GB with outer momentum. The islands evaluate.
  assert head["machine-type"] == "n2-standard-32"
  assert other["machine-type"] == "n2-standard-32"
  assert [
    (x["zone"], x["accelerator-type"], x["runtime-version"], "spot" in x)
    for x in slices
  ] == [
    ("us-east5-a", "v5p-128", "v2-alpha-tpuv5", False),
    ("us-west4-a", "v5litepod-64", "v2-alpha-tpuv5-lite", True),
    ("europe-west4-a", "v6e-64", "v2-alpha-tpuv6e", False),
    ("asia-northeast1-b", "v6e-64", "v2-alpha-tpuv6e", True),
  ]
  assert all(x["network"] == "mine" for x in slices)


@pytest.mark.slow
@pytest.mark.parametrize(
  "flags, words",
  [
    ("--exchange=runs/a", "as gs://bucket/run"),
    ("--zones=us-east5", "is not a zone"),
    ("--zones=us-east5-a,us-east5-b,us-east5-c", "each of the 2"),
    ("--zones=us-east5-a,europe-west4-a", "{learner}"),
    ("--islands=h100:8", "is not a TPU slice"),
    ("--islands=v5p:4x4x16", "Use v5p:4x8x8"),
    ("--config.live.checkpoints=here", "lost with its slice"),
    ("--config.data.source=text --config.data.path=docs", "ddiloco prepare"),
    ("--include=../other", "--include=../other"),
    ("--requirements=nowhere.txt", "--requirements cannot be read"),
    ("--run_key_file=nowhere.key", "nowhere.key"),
    ("--idle_hours=inf", "0 for no limit"),
    ("--env=XLA_FLAGS", "--env=NAME=VALUE"),
    ("stop", "unexpected arguments: stop"),
  ],
)
def test_bad_input_is_refused(flags, words):
  assert_user_error(launch("tpu_vm", *UNPLANNED, *DRY, *flags.split()), words)


def test_a_config_file_may_omit_the_keys_that_the_islands_set():
  flags = "--config=tests/sim/small.py", *UNPLANNED[1:], *DRY
  assert len(gcloud_commands(done("tpu_vm", *flags).out)) == 3


def test_internal_addresses_reach_all_machines():
  printed = done("tpu_vm", *UNPLANNED, *DRY, "--internal_ips").out
  head, *slices = gcloud_commands(printed)
  assert "no-address" in head and all("internal-ips" in x for x in slices)
  assert "external addresses" not in printed


@pytest.mark.soak
def test_the_plan_says_if_an_evaluation_on_cpus_takes_long():
  flags = (
    "--config=tpu:dense_12b",
    "--islands=2*v5p:4x4x4",
    "--zones=us-east5-a",
  )
  flags += (
    "--config.data.source=tokens",
    "--config.data.path=gs://bucket/tokens",
    "--nocheck_data",
  )
  printed = done("tpu_vm", *flags, *DRY, "--config.eval.where=cpu").out
  assert "One evaluation there takes at least" in printed


def test_the_results_of_a_local_run_are_not_overwritten(tmp_path):
  (tmp_path / "exchange").mkdir()
  result = launch("tpu_vm", *UNPLANNED, *DRY, f"--workdir={tmp_path}")
  assert_user_error(result, "holds a local run")


@pytest.mark.parametrize(
  "flag", ["--preemptible", "--spot=1", "--worker=all", "--runtime_version=x"]
)
def test_the_stand_in_refuses_what_gcloud_lacks(flag):
  create = "compute tpus queued-resources create a".split()
  with pytest.raises(standin.Failure, match="unrecognized arguments"):
    standin.parse([*create, flag])


def test_names_are_legal_and_distinct():
  urls = ["gs://a/x/seed-1", "gs://a/y/seed-1", "gs://b/x/seed-1", "gs://a/7_B"]
  urls += [f"gs://a/{'long-' * 9}{i}" for i in (1, 2)] + ["gs://a/é"]
  names = {placement.run_name(url, 16) for url in urls}
  assert len(names) == len(urls)
  for name in names:
    assert len(name) <= 16 and name[0].isalpha() and "--" not in name
    assert name.isascii() and name.replace("-", "").isalnum()


@pytest.fixture
def key(tmp_path):
  path = tmp_path / "run.key"
  path.write_bytes(os.urandom(32))
  path.chmod(0o600)
  return path


@pytest.mark.soak
def test_starting_again_attaches_and_delete_leaves_nothing(cloud, key):
  where = f"--exchange={cloud.exchange}"
  early = launch("tpu_vm", "status", where)
  assert early.code == Exit.USER_ERROR and "has started no run" in early.err
  start = (*UNPLANNED, where, f"--run_key_file={key}", "--nowait")
  done("tpu_vm", *start)
  assert "already has machines" in done("tpu_vm", *start).out
  changed = launch("tpu_vm", *start, "--config.seed=1")
  assert changed.code == Exit.USER_ERROR and "other settings" in changed.err
  assert "the config or --islands differs" in changed.err
  assert len(cloud.get("created")) == len(cloud.get("secrets")) == 1
  assert "The run is starting" in done("tpu_vm", "status", where).out

  cloud.change("syncer-0", "TERMINATED")
  stopped = launch("tpu_vm", "status", where)
  assert stopped.code == Exit.FAILED and "machines are left" in stopped.out
  done("tpu_vm", *start)
  assert cloud.roles() == {"syncer-0": "RUNNING"}

  cloud.set(broken=["compute"])
  failed = launch("tpu_vm", where, "delete")
  assert failed.code == Exit.FAILED and "may still be billed" in failed.err
  cloud.set(broken=[])
  assert "No machine is left" in done("tpu_vm", "delete", where).out
  assert not cloud.roles() and not cloud.get("secrets")


@pytest.mark.soak
def test_starting_again_with_more_islands_adds_them(cloud):
  where = f"--exchange={cloud.exchange}"
  start = (*UNPLANNED, where, "--nowait")
  done("tpu_vm", *start)
  more = (
    "--islands=2*v6e:2x2,v6e:4x4",
    "--config.learners.batch_size=(16,16,32)",
  )
  assert "adding learner-2" in done("tpu_vm", *start, *more).out
  (text,) = cloud.machine("syncer-0")["metadata"].values()
  learners = json.loads(text)["learners"]
  assert learners["devices"] == [4, 4, 16] and learners["batch_size"][2] == 32
  assert len(Launch.newest(cloud.exchange).deployment.slices) == 3
  assert "adding" not in done("tpu_vm", *start, *more).out
  for other in (start, (*start, more[0])):
    assert "other settings" in launch("tpu_vm", *other).err
  assert len(cloud.get("created")) == 1


@pytest.mark.soak
def test_starting_again_changes_the_idle_limit_but_no_variable(cloud):
  where = f"--exchange={cloud.exchange}"
  start = (
    "tpu_vm",
    *UNPLANNED,
    where,
    "--nowait",
    "--env=XLA_FLAGS=~/1e3,b=$c",
  )
  done(*start)
  done(*start, "--idle_hours=72")
  (text,) = cloud.machine("syncer-0")["metadata"].values()
  assert json.loads(text)["idle_s"] == 72 * 3600
  done(*start)
  assert "up to 72 hours" in done("tpu_vm", "status", where).out
  assert "--env differs" in launch(*start, "--env=A=1").err
  assert "--env differs" in launch(*start, "--env=HF_TOKEN=abc").err
  deployment = Launch.newest(cloud.exchange).deployment
  assert deployment.env == (("XLA_FLAGS", "~/1e3,b=$c"),)


@pytest.mark.soak
def test_a_copied_run_leaves_the_machines_of_the_original_alone(cloud):
  done("tpu_vm", *UNPLANNED, f"--exchange={cloud.exchange}", "--nowait")
  copy = f"{cloud.exchange}-copy"
  stored = deployment_lib.Staging(cloud.exchange).get(deployment_lib.DEPLOYMENT)
  deployment_lib.Staging(copy).put(deployment_lib.DEPLOYMENT, stored)
  refused = launch("tpu_vm", "delete", f"--exchange={copy}")
  assert refused.code == Exit.USER_ERROR and "must be a copy" in refused.err
  done("tpu_vm", *UNPLANNED, f"--exchange={copy}", "--nowait")
  done("tpu_vm", "delete", f"--exchange={copy}")
  original, _ = cloud.get("created")
  assert list(cloud.get("machines")) == [original["name"]]


@pytest.mark.soak
def test_a_project_that_is_not_ready_gets_no_machine(cloud):
  cloud.set(policies={})
  result = launch("tpu_vm", *UNPLANNED, f"--exchange={cloud.exchange}")
  assert result.code == Exit.USER_ERROR and not cloud.get("created")
  assert "\n    gcloud projects add-iam-policy-binding mine" in result.err


@pytest.mark.soak
@pytest.mark.live
def test_a_vm_without_roles_is_noticed_and_powers_off(cloud):
  where = f"--exchange={cloud.exchange}"
  cloud.set(boots=True, denied_on_hosts=["gcloud"])
  done("tpu_vm", *UNPLANNED, where, "--nowait")
  wait_for(
    "power-off", lambda: cloud.machine("syncer-0").get("power_off") == "+15"
  )
  status = launch("tpu_vm", "status", where)
  assert status.code == Exit.FAILED and "has no role" in status.out
  followed = launch("tpu_vm", *UNPLANNED, where)
  assert followed.code == Exit.FAILED and "could not download" in followed.err
  assert not cloud.roles()


@pytest.mark.soak
def test_a_vm_that_cannot_be_created_leaves_no_secret(cloud, key):
  cloud.set(broken=["instances create"])
  flags = (f"--exchange={cloud.exchange}", f"--run_key_file={key}")
  result = launch("tpu_vm", *UNPLANNED, *flags)
  assert result.code == Exit.FAILED and "instances create" in result.err
  assert any("secrets create" in call for call in cloud.get("calls"))
  assert not cloud.get("secrets")


@pytest.mark.soak
@pytest.mark.live
@pytest.mark.parametrize("fault", ["install", "verify"])
@pytest.mark.ci_cases("install")
def test_a_machine_whose_start_up_fails_deletes_itself(cloud, fault):
  where = f"--exchange={cloud.exchange}"
  done("tpu_vm", *UNPLANNED, where, "--nowait")
  if fault == "verify":
    deployment_lib.Staging(cloud.exchange).put(code_key(cloud), b"other code")
  cloud.set(boots=True, broken=["uv pip install"])
  cloud.change("syncer-0", "ACTIVE")
  wait_for("deletion", lambda: not cloud.roles())
  status = launch("tpu_vm", "status", where)
  assert status.code == Exit.FAILED and f"could not {fault}" in status.out
  assert ".startup.log <==" in done("tpu_vm", "logs", where).out
  tries = [n for call, n in cloud.get("calls").items() if "uv pip" in call]
  assert tries == [5] * (fault == "install")


MINE = """
def sink(name):
  print("the user's module serves", name, flush=True)
  return lambda values, step: None
"""
SMALL = {
  "model.width": 16,
  "model.layers": 1,
  "model.hidden": 32,
  "data.source": "text",
  "data.path": "text",
  "data.heldout_documents": 2,
  "data.sequence_length": 16,
  "data.shards": 2,
  "learners.threads": 1,
  "learners.slowdown": "(10.0,)",
  "learners.batch_size": "(8,)",
  "sync.num_fragments": 2,
  "sync.interval_steps": 4,
  "sync.overlap_steps": 1,
  "inner.warmup": 2,
  "eval.sequences": 8,
  "eval.batch_size": 8,
  "eval.prompt": "",
  "stop.rounds": 12,
  "live.poll_min_s": 0.05,
  "live.poll_max_s": 0.25,
  "live.metrics": "mine:sink",
}


@pytest.mark.soak
@pytest.mark.live
@pytest.mark.long
def test_from_nothing_to_a_run_and_back_to_nothing(cloud, key, tmp_path):
  """No round can close until island 1's second request is granted, so island 0
  is certainly preempted before the run ends."""
  (tmp_path / "mine.py").write_text(MINE)
  (tmp_path / "text").symlink_to(processes.text())
  where = f"--exchange={cloud.exchange}"
  flags = [*FIRST_RUN, "--islands=2*v6e:1x1", "--spot", where]
  flags += [f"--config.{name}={value}" for name, value in SMALL.items()]
  flags += [f"--run_key_file={key}", "--include=text,run.key", "--poll_s=2"]
  flags += ["--syncer_machine=n2-standard-8", "--workdir=results"]
  flags += ["--tpu_flags=--autocheckpoint-enabled"]

  command = (sys.executable, "-m", "ddiloco", "tpu_vm")

  def start(*more, once_attached=None):
    printed = ""
    with subprocess.Popen(
      ["timeout", "540", *command, *flags, *more],
      cwd=tmp_path,
      env=processes.environment(PYTHONPATH=str(processes.ROOT)),
      stdout=subprocess.PIPE,
      text=True,
    ) as process:
      for line in process.stdout:
        printed += line
        if "already has machines" in line:
          once_attached()
    assert process.returncode == Exit.OK, printed
    return printed

  cloud.set(boots=True, answers={"1": ["FAILED", "WAITING_FOR_RESOURCES"]})
  start("--nowait")  # From here on, the run needs nothing of this machine.
  code = deployment_lib.Staging(cloud.exchange).get(code_key(cloud))
  with tarfile.open(fileobj=io.BytesIO(code)) as archive:
    assert "user/run.key" not in archive.getnames()
    stored = json.load(archive.extractfile("workdir/config.json"))
  run_key = exchanges.read_key(str(key))
  exchange = exchanges.open_exchange(cloud.exchange, run_key)
  monitor = Monitor(exchange, from_dict(stored["config"]))

  def is_training():
    time.sleep(0.5)
    monitor.poll()
    return 0 in monitor.view.members and monitor.view.members[0].steps

  wait_for("a step of learner 0", is_training, 2 * processes.DEADLINE_S)
  cloud.change("learner-0", "SUSPENDING")
  wait_for("a second request", lambda: len(cloud.created("learner-1")) == 2)
  printed = start(once_attached=lambda: cloud.change("learner-1", "ACTIVE"))

  for words in (
    "already has machines",
    "learner-0: its slice was preempted",
    "learner-1: its request failed: no capacity",
    "the run has completed",
  ):
    assert words in printed
  assert not cloud.roles() and not cloud.get("secrets")
  assert len(cloud.created("syncer-0")) == 1
  assert len(cloud.created("learner-0")) == 2
  monitor.poll()
  commit = monitor.view.commit
  assert commit.round >= 12
  lives = sorted((x.learner, x.incarnation) for x in commit.counted)
  assert lives == [(0, 2), (1, 1)]
  evaluations = (tmp_path / "results/eval.jsonl").read_text().splitlines()
  first, last = (json.loads(evaluations[i]) for i in (0, -1))
  assert last["round"] == commit.round and last["loss"] < first["loss"]
  assert (tmp_path / "results/report.html").exists()
  assert list(tmp_path.glob("results/tensorboard/learner-1/*"))
  logs = done("tpu_vm", "logs", where, "--role=learner-0", "--lines=99").out
  assert "the user's module serves learner-0" in logs

  # Neither a command line nor any metadata has held the key.
  secret = key.read_bytes()
  seen = json.dumps([cloud.get("calls"), cloud.get("created")])
  assert secret.hex() not in seen
  assert base64.b64encode(secret).decode() not in seen
  assert "This run is over" in start() and not cloud.roles()
