"""The summary names a learner that has stopped following the run."""

from ddiloco.engine.actor import TapeWriter
from ddiloco.report import summary
from tests.sim import runs, worlds
from tests.sim.small import make_config

_CONFIG = make_config(stop={"rounds": 80}, live={"dead_after_s": 3.0})


def list_named(store, workdir, rounds=None):
  warnings = summary.write(store, workdir, rounds=rounds)["warnings"]
  return [x for x in warnings if "has stopped following" in x]


def test_a_learner_that_trains_on_at_one_round(tmp_path, monkeypatch):
  worlds.stop_following(monkeypatch, 10)
  monkeypatch.setattr(TapeWriter, "_pack_segments", 7)
  _, store = runs.run(tmp_path, _CONFIG, seed=0, arrays=False)
  for rounds in (None, "30:"):
    (warning,) = list_named(store, tmp_path, rounds)
    assert warning.startswith("learner 1 has stopped following the run")
    assert "at round 10 while the run reached round" in warning


def test_learners_that_caught_up_or_died_are_not_named(tmp_path):
  for name, faults in {
    "caught up": "at round 5 partition learner 1 for 5s",
    "died": "at round 10 kill learner 1 for 999s",
  }.items():
    workdir = tmp_path / name
    store = runs.train(workdir, _CONFIG, seed=0, arrays=False, faults=faults)
    assert runs.summary(workdir)["faults"][0]["took_effect"]
    assert not list_named(store, workdir)
