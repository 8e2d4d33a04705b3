"""What the keeper's service reads of a run, and what is downloaded."""

from ddiloco._cloud import head, staging
from ddiloco._cloud.deployment import Deployment
from ddiloco._cloud.launcher import Launch
from ddiloco.live._stored_run import steer
from tests.sim.small import make_config
from tests.steering import worlds


def test_a_readmission_counts_before_any_commit_shows_it():
  config = make_config(stop={"rounds": 20})
  world = worlds.begin(config)
  worlds.run_to(world, 8)
  store = worlds.store_of(world)
  genesis, newest = world.commits[0].genesis, world.commits[world.committed]
  for request, excluded in (("exclude", {1}), ("readmit", set())):
    steer.Helm(store, worlds.NO_WORKDIR).request({}, **{request: (1,)})
    assert head.find_excluded(store, config, genesis, newest) == excluded


def test_only_results_are_downloaded_and_only_into_the_workdir(
  cloud, tmp_path, monkeypatch
):
  names = ["summary.json", "profile/a/trace", "run.py", "profile/../../up"]
  monkeypatch.setattr(staging.Staging, "names", lambda *_: names)
  monkeypatch.setattr(staging.Staging, "get", lambda *_: b"content")
  launch = Launch(Deployment("launch", "mine", cloud.exchange, "", (), (), ""))
  folder = tmp_path / "parent"
  launch.download_results(folder / "workdir")
  files = [x.relative_to(folder) for x in folder.rglob("*") if x.is_file()]
  assert sorted(map(str, files)) == [
    "workdir/profile/a/trace",
    "workdir/summary.json",
  ]
