"""Bad luck of whole processes: one clear message, nothing lost."""

import re

import pytest

from tests.launch.commands import assert_user_error, contents, launch
from tests.live import processes
from tests.live.live_run_test import Evidence
from tests.live.processes import live_flags, small_disk, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.mark.soak
@pytest.mark.long
def test_roles_started_by_hand(tmp_path):
  """Learners wait for a run, and not for ever; all can be told to leave.

  They are given no numbers, and none replaces another.
  """
  workdir = tmp_path / "run"
  flags = live_flags(workdir, stop_rounds=10**6)
  with processes.commands_in(tmp_path) as commands:
    learner = commands.start(
      "learner",
      *live_flags(workdir, live_start_deadline_s=1.0),
      workdir=workdir,
    )
    assert learner.finish() == 2, learner.explain()
    assert "error: no run was started in" in learner.stderr

    roles = [
      commands.start(role, *flags, workdir=workdir)
      for role in ("learner", "learner", "syncer")
    ]
    wait_for(
      "some rounds, which need both learners",
      lambda: processes.newest_round(workdir) >= 3,
    )
    for role in roles:
      role.process.terminate()
    assert [role.finish() for role in roles] == [4, 4, 4], roles[0].explain()
    numbers = [
      re.search(r"this is learner (\d); .*--learner=\1\n", role.stderr)[1]
      for role in roles[:2]
    ]
    assert sorted(numbers) == ["2", "3"], "0 and 1 are the launcher's"

  assert launch("report", f"--workdir={workdir}").code == 0
  # The launcher writes the config that decides; a hand-started role did not.
  assert_user_error(
    launch("syncer", f"--workdir={workdir}"), "config.json is missing"
  )


def test_a_disk_that_fills_up_costs_nothing_that_was_committed(tmp_path):
  """The run is held, or it ends, by what its syncer was about to do."""
  with (
    small_disk(tmp_path / "disk", "24m") as disk,
    processes.commands_in(tmp_path) as commands,
  ):
    workdir = disk / "run"
    brief = {
      "live_store_deadline_s": 0.5,
      "live_checkpoint_every_steps": 20,
      "live_restart_limit": 1,
    }
    flags = live_flags(workdir, stop_rounds=10**6, **brief)
    run = commands.start("local", *flags, workdir=workdir)
    wait_for("some rounds", lambda: processes.newest_round(workdir) > 12)
    processes.fill(disk / "filler")
    held = f"the disk of {workdir} is full. Free some space"
    wait_for(
      "message", lambda: held in run.stderr or run.process.poll() is not None
    )
    reached = processes.newest_round(workdir)
    (disk / "filler").unlink()
    if run.process.poll() is None:  # Held: it goes on by itself.
      wait_for(
        "further rounds", lambda: processes.newest_round(workdir) > reached + 12
      )
      run.process.terminate()
      assert run.finish() == 4, run.explain()
    else:
      assert run.process.returncode == 1, run.explain()
      assert "No space left on device" in run.stderr
    assert "Traceback" not in run.stderr
    assert processes.processes_of(workdir) == {}

    # Somebody else's config does not get in, and changes nothing.
    before = contents(workdir)
    other = launch("local", *flags, "--config.seed=1")
    assert_user_error(other, "seed = 1", "started with 0", "new workdir")
    assert contents(workdir) == before

    end = processes.newest_round(workdir) + 12
    assert end > reached
    flags = live_flags(workdir, stop_rounds=end, **brief)
    again = commands.start("local", *flags, workdir=workdir)
    assert again.finish() == 0, again.explain()
    Evidence(workdir).check(end)
