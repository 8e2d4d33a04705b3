"""A host's service, with a shell script in the place of the role's process."""

import io
import os
import shutil
import signal
import tarfile
import threading
import time
import types

import pytest

from ddiloco._cloud import bundle, service, staging
from ddiloco._cloud.deployment import Deployment, Ending, Machine
from ddiloco._cloud.gcloud import Gcloud
from ddiloco._cloud.host import Host
from ddiloco._cloud.shared_progress import SharedProgress
from ddiloco.config import Config
from tests.live.processes import wait_for

SLICE = Machine("learner-1", "a-learner-1", "us-east5-b", "v6e:4x4")


@pytest.fixture
def host(cloud, tmp_path):
  head = Machine("syncer-0", "a-syncer-0", "us-east5-b", "n2-standard-8")
  deployment = Deployment(
    "launch", "mine", cloud.exchange, "", (head,), (SLICE,), "3.12", poll_s=0.05
  )
  config = Config().with_keys("live", restart_limit=2, restart_backoff_s=0.01)
  config = config.with_keys("learners", devices=(1, 4), processes=(1, 4))
  config = config.with_keys("stop", rounds=1)
  code = io.BytesIO(bundle.pack(deployment, config, []))
  with tarfile.open(fileobj=code) as archive:
    for name in ("deployment.json", "workdir/config.json"):
      archive.extract(name, tmp_path, filter="data")
  return Host(tmp_path, "learner-1", 1)


def serve(host, script, condition):
  """Runs the service until the condition holds, and then shuts it down."""
  serving = service.Service(host)
  serving._command = lambda: ["sh", "-c", f"cd '{host.root}'; {script}"]

  def shut_down():
    try:
      wait_for("the condition", condition)
    finally:
      os.kill(os.getpid(), signal.SIGTERM)

  before = signal.getsignal(signal.SIGTERM)
  signal.signal(signal.SIGTERM, lambda *_: None)
  watcher = threading.Thread(target=shut_down)
  watcher.start()
  try:
    serving.run()
  finally:
    watcher.join()
    signal.signal(signal.SIGTERM, before)


def ending(host):
  key = staging.ending_key("launch", "learner-1", 1)
  return host.staging.read(key, Ending)


def test_an_island_of_several_hosts_lets_jax_find_them(host):
  command = service.Service(host)._command()
  assert command[4:7] == ["learner", "--learner=1", "--process=auto"]


@pytest.mark.parametrize(
  "end, code, starts",
  [("exit 0", 0, 1), ("exit 2", 2, 1), ("exit 4", 4, 3), ("kill -9 $$", -9, 3)],
)
def test_restarts_back_off_and_end(host, caplog, end, code, starts):
  serve(host, f"echo >> starts; {end}", lambda: ending(host))
  assert ending(host).code == code
  assert len((host.root / "starts").read_text()) == starts
  assert ("restarting in 0.02 s" in caplog.text) == (starts == 3)


def test_progress_resets_the_count_and_age_does_not(host, monkeypatch):
  starts = host.root / "starts"
  starts.touch()
  # By the service's clock, each process runs for an hour.
  clock = types.SimpleNamespace(
    monotonic=lambda: time.monotonic() + 3600 * starts.stat().st_size,
    sleep=time.sleep,
  )
  monkeypatch.setattr(service, "time", clock)
  monkeypatch.setattr(service, "_ORPHAN_LEAST_S", 1e9)
  script = 'echo >> starts; [ "$(wc -l < starts)" -le 4 ]'
  script += ' && touch "$DDILOCO_PROGRESS_FILE"; kill -9 $$'
  serve(host, script, lambda: ending(host))
  assert starts.stat().st_size == 4 + 2
  assert ending(host).code == -9 and "3 failures" in ending(host).reason


def test_all_hosts_of_an_island_learn_of_its_progress_once(host):
  root = host.root / "other"
  shutil.copytree(host.workdir, root / "workdir")
  shutil.copy(host.root / "deployment.json", root)
  hosts = [SharedProgress(x) for x in (host, Host(root, "learner-1", 1))]
  for _ in range(2):
    assert [x.collect() for x in hosts] == [False, False]
    hosts[0].marker.set()
    assert [x.collect() for x in hosts] == [True, True]


def test_a_shutdown_stops_the_role_and_is_no_ending(host):
  script = "trap 'touch saved; exit 4' TERM; touch up"
  script += "; while :; do sleep 0.05; done"
  serve(host, script, (host.root / "up").exists)
  assert (host.root / "saved").exists() and ending(host) is None


def test_a_slice_without_a_keeper_deletes_itself(cloud, host, monkeypatch):
  monkeypatch.setattr(service, "_ORPHAN_LEAST_S", 0)
  monkeypatch.setattr(service, "_ORPHAN_POLLS", 2)
  Gcloud("mine").create(host.deployment, SLICE, "")
  assert cloud.roles() == {"learner-1": "ACTIVE"}
  serve(host, "exec sleep 600", lambda: not cloud.roles())
  assert not cloud.roles()
