"""The keeper's decisions, against the stand-in gcloud and a test's clock."""

import contextlib
import io

import msgspec
import pytest

from ddiloco._cloud import design, gcloud, staging
from ddiloco._cloud.deployment import (
  Deployment,
  Ending,
  Machine,
  Outcome,
  Record,
)
from ddiloco._cloud.keeper import Keeper, Progress
from ddiloco.planning import chips
from tests.cloud import standin


@pytest.fixture(autouse=True)
def gcloud_in_this_process(monkeypatch):
  def run(arguments):
    with contextlib.redirect_stdout(io.StringIO()) as printed:
      try:
        standin.main("gcloud", *arguments)
      except SystemExit as error:
        raise gcloud.GcloudError(error.code) from error
    return printed.getvalue()

  monkeypatch.setattr(gcloud, "_run", run)


class Run:
  def __init__(self, cloud, islands=1, quorum=1):
    slices = chips.parse_islands(f"{islands}*v6e:2x2")
    self.deployment = Deployment(
      "launch",
      "mine",
      cloud.exchange,
      "digest",
      (Machine("syncer-0", "a-syncer-0", "us-east5-b", "n2-standard-8"),),
      design.slices(cloud.exchange, slices, "us-east5-b", spot=True),
      "3.12",
    )
    self.now_s, self.round, self.quorum = 1e6, 0, quorum
    self.restart(None)

  def restart(self, record):
    self.keeper = Keeper(
      self.deployment, "digest", self.quorum, record, lambda: self.now_s
    )
    self.record = self.keeper.record

  def look(self, times=1, after_s=15, **progress):
    for _ in range(times):
      self.now_s += after_s
      done = self.keeper.look(Progress(**{"round": self.round} | progress))
    return done

  def train(self, *learners, after_s=15):
    self.round += 1
    steps = dict.fromkeys(learners, self.round)
    self.look(after_s=after_s, merged=frozenset(learners), steps=steps)

  def end(self, role, code):
    key = staging.ending_key("launch", role, 1)
    ending = Ending(code, "its last words")
    staging.Staging(self.deployment.exchange).write(key, ending)

  def said(self, words):
    return any(words in text for _, _, text in self.record.events)


def test_no_slice_is_requested_before_the_run_exists(cloud):
  run = Run(cloud)
  run.look(2, round=-1, after_s=7200)
  assert not cloud.get("created") and run.record.outcome is Outcome.RUNNING
  run.look()
  assert cloud.roles() == {"learner-0": "ACTIVE"}


def test_preemptions_are_no_failures_and_survive_a_restart(cloud):
  run = Run(cloud)
  run.look()
  for _ in range(4):
    cloud.change("learner-0", "SUSPENDED")
    run.look()
    run.restart(msgspec.convert(msgspec.to_builtins(run.record), Record))
    run.look()
    assert cloud.roles() == {"learner-0": "ACTIVE"}
  assert "ATTEMPT=5" in cloud.created("learner-0")[-1]["script"]


def test_requests_that_never_work_end_the_run(cloud):
  cloud.set(answers={"0": ["REFUSED", "FAILED", "REFUSED"]})
  run = Run(cloud)
  run.look(4)
  assert run.record.islands[0].attempt == 1  # It backs off for 60 s.
  assert run.look(5, after_s=200)
  assert run.record.outcome is Outcome.FAILED and not cloud.roles()
  assert run.said("Quota limit") and run.said("no capacity")


def test_an_island_that_has_trained_keeps_asking_for_capacity(cloud):
  cloud.set(answers={"0": ["ACTIVE"] + ["REFUSED"] * 4})
  run = Run(cloud)
  run.look()
  run.train(0)
  cloud.change("learner-0", "SUSPENDED")
  run.look(7, after_s=1800)
  assert cloud.roles() == {"learner-0": "ACTIVE"}
  assert run.record.islands[0].attempt == 6


@pytest.mark.parametrize("code, slices", [(1, 2), (2, 1), (3, 1), (5, 1)])
def test_a_learner_that_gave_up_loses_its_slice(cloud, code, slices):
  run = Run(cloud, islands=2)
  run.look()
  run.end("learner-1", code)
  run.train(0)
  assert cloud.roles() == {"learner-0": "ACTIVE"}
  run.train(0, after_s=100)
  assert len(cloud.created("learner-1")) == slices
  assert run.record.outcome is Outcome.RUNNING and run.said("its last words")


def test_a_hung_learner_is_replaced_while_the_others_train(cloud):
  run = Run(cloud, islands=2)
  run.look()
  run.train(0, 1)
  run.train(0, after_s=3500)
  assert len(cloud.roles()) == 2
  run.train(0, after_s=200)
  assert cloud.roles() == {"learner-0": "ACTIVE"} and run.said("took no step")


def test_chips_do_not_wait_for_a_quorum_without_limit(cloud):
  cloud.set(answers={"1": ["WAITING_FOR_RESOURCES"]})
  run = Run(cloud, islands=2, quorum=2)
  run.look(2)
  assert run.look(2, after_s=3700)
  assert "no round was committed" in run.record.reason and not cloud.roles()


def test_a_failed_syncer_ends_the_run_through_all_obstacles(cloud):
  cloud.set(answers={"1": ["PROVISIONING"]})
  run = Run(cloud, islands=2)
  run.look()
  run.end("syncer-0", 5)
  cloud.set(broken=["queued-resources"])
  assert not run.look() and len(cloud.roles()) == 2
  cloud.set(broken=[])
  assert not run.look(2) and cloud.roles() == {"learner-1": "PROVISIONING"}
  cloud.change("learner-1", "ACTIVE")
  assert run.look(2) and not cloud.roles()
  assert run.record.reason == "syncer-0: its last words"


def test_learners_get_a_limited_time_for_their_last_checkpoint(cloud):
  run = Run(cloud, islands=2, quorum=2)
  run.look()
  run.end("learner-0", 0)
  run.look(2, after_s=100)
  assert cloud.roles() == {"learner-1": "ACTIVE"}
  run.end("syncer-0", 0)
  assert not run.look(2) and cloud.roles() == {"learner-1": "ACTIVE"}
  assert run.look(2, after_s=600) and not cloud.roles()
  assert run.record.outcome is Outcome.COMPLETED


def test_a_keeper_without_rights_gives_up(cloud):
  cloud.set(broken=["queued-resources"])
  run = Run(cloud)
  assert run.look(4, after_s=200) and run.record.outcome is Outcome.FAILED
  assert run.said("gcloud is broken")


def test_a_slice_is_kept_until_the_final_loss_is_measured(cloud):
  run = Run(cloud)
  run.look(5)
  run.end("syncer-0", 0)
  assert not run.look(4, after_s=300, awaits_final_loss=True)
  assert run.record.outcome is Outcome.RUNNING
  assert run.record.islands[0].state == "ACTIVE"
  run.end("learner-0", 0)
  assert run.look(5) and run.record.outcome is Outcome.COMPLETED
  assert "final loss" not in run.record.reason


def test_an_island_that_is_lost_before_the_final_loss_is_replaced(cloud):
  run = Run(cloud)
  run.look(5)
  run.end("syncer-0", 0)
  run.end("learner-0", 1)
  run.look(15, awaits_final_loss=True)
  assert run.record.islands[0].attempt == 2
  # The replacement is stuck, and must not be paid for without end.
  assert run.look(12, after_s=600, awaits_final_loss=True)
  assert run.record.outcome is Outcome.COMPLETED
  assert "final loss" in run.record.reason
