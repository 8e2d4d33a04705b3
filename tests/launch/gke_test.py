"""What GKE is told: one job for each island, and one for the syncers."""

import shlex
import socket

import pytest

from tests.launch.commands import done, launch
from tests.launch.errors_test import GKE

CONFIG = (
  "--config=experiments/tpu/config.py:dense_2b --config.codec.up=int8 "
  "--config.learners.count=2 '--config.learners.devices=(64, 8)' "
  "'--config.learners.processes=(16, 1)' --exchange=gs://bucket/runs/One "
  "--workdir=/run/runs/One-workdir"
)
REST = (
  "--mount=gs://bucket:/run:rw --restarts=1000"
  " --restart-on-exit-codes=1,4,137,143 --grace-period=30s"
).split()


def job(name, command, *machine):
  return [
    *("gcluster", "job", "submit", "--project=mine", f"--name={name}"),
    "--image=IMAGE",
    f"--command=python -m {command}",
    *machine,
    *REST,
  ]


def test_the_commands():
  result = done(*GKE.split(), "--config.codec.up=int8", "--project=mine")
  spot = "--gke-nap-provisioning=spot"
  jobs = result.out.replace("\\\n", "").split("\n\n")
  assert list(map(shlex.split, jobs)) == [
    job(
      "runs-one-syncers",
      f"ddiloco syncer {CONFIG} --standby",
      "--compute-type=n2-standard-32",
      "--num-nodes=2",
    ),
    job(
      "runs-one-learner-0",
      f"ddiloco learner {CONFIG} --learner=0 --process=auto",
      "--compute-type=ct5p-hightpu-4t",
      "--topology=4x4x4",
    ),
    job(
      "runs-one-learner-1",
      f"ddiloco learner {CONFIG} --learner=1",
      "--compute-type=ct6e-standard-8t",
      "--topology=2x4",
    ),
  ]
  result = launch(*GKE.split(), "--spot", "--islands=h100:8")
  assert result.out.count(spot) == 1 and "a3-highgpu-8g" in result.out


def test_a_dry_run_does_not_contact_the_exchange(monkeypatch):
  with socket.create_server(("127.0.0.1", 0)) as server:
    url = f"http://127.0.0.1:{server.getsockname()[1]}"
    monkeypatch.setenv("TENSORSTORE_GCS_HTTP_URL", url)
    assert done(*GKE.split()).err == ""
    server.setblocking(False)
    with pytest.raises(BlockingIOError):
      server.accept()
