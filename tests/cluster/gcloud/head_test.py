"""What the keeper's service reads of a run, and what is downloaded."""

import types

from ddiloco.cluster.gcloud import deployment as deployment_lib
from ddiloco.cluster.gcloud import keeper, launcher
from ddiloco.cluster.gcloud.deployment import (
  Deployment,
  KeeperRecord,
  LaunchState,
)
from ddiloco.cluster.gcloud.launcher import Launch
from ddiloco.live.run import steer
from ddiloco.report.workdir import EVALUATIONS, append_line
from tests.engine.steering import worlds
from tests.sim.small import make_config


def test_a_readmission_counts_before_any_commit_shows_it():
  config = make_config(stop={"rounds": 20})
  world = worlds.begin(config)
  worlds.run_to(world, 8)
  store = worlds.store_of(world)
  genesis, newest = world.commits[0].genesis, world.commits[world.committed]
  for request, excluded in (("exclude", {1}), ("readmit", set())):
    steer.Helm(store, worlds.NO_WORKDIR).request({}, **{request: (1,)})
    assert keeper.find_excluded(store, config, genesis, newest) == excluded


def test_the_keeper_records_the_progress_line(cloud, tmp_path, monkeypatch):
  config = make_config(stop={"rounds": 100})
  world = worlds.begin(config)
  store = types.SimpleNamespace()
  monkeypatch.setattr(keeper.exchanges, "open_exchange", lambda *_: store)
  deployment = Deployment("launch", "mine", cloud.exchange, "", (), (), "")
  host = types.SimpleNamespace(
    root=tmp_path,
    workdir=tmp_path,
    deployment=deployment,
    config=config,
    key_file=None,
  )
  service = keeper.Head(host, "digest")
  append_line(tmp_path / EVALUATIONS, {"unix_ns": 0, "round": 3, "loss": 2.5})
  for t in (10, 20, 30):
    worlds.run_to(world, t)
    store.get, store.list = world.exchange.get, world.exchange.list
    monkeypatch.setattr(keeper.time, "monotonic", lambda t=t: 1000.0 + t)
    service._progress()
  line = service._keeper.record.progress_line
  assert line.startswith("round 30/100, ")
  assert "held-out 2.500 at round 3, " in line and ", 70 s left" in line


def test_following_prints_new_progress_once_a_minute(
  cloud, monkeypatch, capsys
):
  lines = [""] * 2 + [f"round {t}" for t in range(9)] + ["round 8"] * 9
  records = [
    KeeperRecord([], unix_s=15.0 * i, progress_line=line)
    for i, line in enumerate(lines)
  ]
  records.append(KeeperRecord([], outcome=LaunchState.COMPLETED))
  launch = Launch(Deployment("launch", "mine", cloud.exchange, "", (), (), ""))
  monkeypatch.setattr(launch, "is_alive", lambda: len(records) > 1)
  monkeypatch.setattr(launch, "record", lambda: records.pop(0))
  monkeypatch.setattr(launcher.time, "sleep", lambda _: None)
  assert launch.follow() == (LaunchState.COMPLETED, "")
  printed = [x.split("  ")[1] for x in capsys.readouterr().out.splitlines()]
  assert printed == ["round 0", "round 4", "round 8"]


def test_only_results_are_downloaded_and_only_into_the_workdir(
  cloud, tmp_path, monkeypatch
):
  names = ["summary.json", "profile/a/trace", "run.py", "profile/../../up"]
  monkeypatch.setattr(deployment_lib.Staging, "names", lambda *_: names)
  monkeypatch.setattr(deployment_lib.Staging, "get", lambda *_: b"content")
  launch = Launch(Deployment("launch", "mine", cloud.exchange, "", (), (), ""))
  folder = tmp_path / "parent"
  launch.download_results(folder / "workdir")
  files = [x.relative_to(folder) for x in folder.rglob("*") if x.is_file()]
  assert sorted(map(str, files)) == [
    "workdir/profile/a/trace",
    "workdir/summary.json",
  ]
