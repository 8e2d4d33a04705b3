"""Progress: plain lines by default, a table on a terminal."""

import dataclasses
import io
import time

import numpy as np
import pytest
import rich.console
from msgspec.structs import replace

from ddiloco.cluster import console as console_lib
from ddiloco.cluster.console import Progress
from ddiloco.config import SyncerConfig
from ddiloco.config.types import Wait
from ddiloco.live.children import Child
from ddiloco.live.run.monitor import View
from ddiloco.protocol.messages import (
  Closing,
  Conduct,
  Course,
  Health,
  Lease,
  Member,
  Throttle,
  Vitals,
)
from ddiloco.report import progress as progress_lib
from ddiloco.report.workdir import EVALUATIONS, append_line
from tests.live.processes import fill, small_disk
from tests.live.run.monitor_test import make_commit, make_member
from tests.lm.tiny import tiny_config


@pytest.fixture
def clock(monkeypatch):
  """Seconds that only the test moves; the first entry is now."""
  now_s = [5000.0]
  monkeypatch.setattr(console_lib.time, "monotonic", lambda: now_s[0])
  return now_s


@pytest.fixture
def children(tmp_path):
  names = ("syncer", "learner 0", "learner 1")
  return {name: Child(name, [], tmp_path / "log") for name in names}


@pytest.fixture
def progress(children, tmp_path):
  """Opened by the tests, of a run with both limits."""
  return Progress(config(), children, tmp_path)


def config(**stop):
  stop = {"rounds": 50, "tokens": 9000} | stop
  return tiny_config("x", stop=stop, sync={"quorum_min": 2})


def running(child, ready=True):
  child.process = object()
  child.ready = ready


@pytest.fixture
def quiet(clock, progress, capsys):
  """Tells what is said of rounds that have not closed for so long."""

  def quiet(seconds, **view):
    view = View(commit=make_commit(7), commit_s=clock[0], **view)
    clock[0] += seconds
    progress.update(view)
    _, _, told = capsys.readouterr().err.partition(" tokens")
    return told.strip()

  return quiet


def test_plain_lines_come_every_few_seconds(clock, progress, capsys):
  with progress:
    for _ in range(100):
      clock[0] += 0.5
      progress.update(View(commit=make_commit(7), commit_s=clock[0]))
    progress.say("learner 1 [bold]failed[/bold] in /tmp/[x]")
  *lines, said = capsys.readouterr().err.splitlines()
  assert len(lines) == 10
  assert lines[0] == "[    5 s] round 7/50, 700 of 9,000 tokens"
  assert said == "learner 1 [bold]failed[/bold] in /tmp/[x]"


def test_a_start_takes_one_line_unless_it_is_overdue(
  clock, children, progress, capsys
):
  for child in children.values():
    running(child, ready=child.name == "syncer")
  view = View(commit=make_commit(0), commit_s=clock[0])
  for _ in range(50):
    clock[0] += 1
    progress.update(view)
  assert capsys.readouterr().err == "[    1 s] starting and compiling\n"
  clock[0] += 200
  progress.update(view)
  assert "waiting for learner 0 (starting for" in capsys.readouterr().err


def test_a_line_has_the_low_shares_of_live_learners_and_the_real_h(
  clock, progress, capsys
):
  commit = make_commit(7, step_ns=100, throttle=Throttle(300, "link", 1))
  members = {
    m: make_member(m, 1, merged_permille=950 - 100 * m) for m in (0, 1, 2)
  }
  clock[0] += 5
  beat_s = {0: clock[0], 1: clock[0], 2: 0}
  progress.update(
    View(commit=commit, commit_s=clock[0], members=members, beat_s=beat_s)
  )
  interval = config().sync.interval_steps
  assert (
    f"; 95%, 85% of the work merged; H = {3 * interval} (set to {interval}; "
    "the link of learner 1 is slow)"
  ) in capsys.readouterr().err


def test_a_line_has_both_losses_and_the_time_left(
  clock, progress, capsys, tmp_path
):
  append_line(tmp_path / EVALUATIONS, {"unix_ns": 0, "round": 8, "loss": 2.5})
  for t in range(1, 11):
    records = tuple(Conduct(m, t, loss=2_000_000) for m in (0, 1))
    commit = make_commit(t, health=Health(learners=records))
    clock[0] += 1
    progress.update(View(commit=commit, commit_s=clock[0]))
  assert capsys.readouterr().err.splitlines()[-1] == (
    "[   10 s] round 10/50, 1,000 of 9,000 tokens, loss 2.000/token, "
    "held-out 2.500/byte at round 8, 40 s left"
  )


def test_limits_not_set_are_not_shown(clock, children, capsys, tmp_path):
  progress = Progress(config(rounds=0), children, tmp_path)
  clock[0] += 5
  progress.update(View())
  assert "] round 0, 0 of 9,000 tokens" in capsys.readouterr().err


def test_who_trains_in_vain_is_named(quiet):
  members = {
    m: Member("run", m, 1, "n", "host", 7, 1, 0, 9, 90, 0, m == 2, unheard)
    for m, unheard in enumerate(["", "slow uplink", "left since"])
  }
  told = quiet(5, members=members)
  assert told == "; learner 1 is left out of most rounds: slow uplink"


def at_work(clock, *learners, silent_s=0):
  """Of these a heartbeat will have come so long before `quiet` has passed."""
  member = Member("run", 0, 1, "n", "host", 7, 1, 0, 9, 90, 0, False)
  return {
    "members": dict.fromkeys(learners, member),
    "beat_s": dict.fromkeys(learners, clock[0] + 30 - silent_s),
  }


def test_nothing_is_wrong_while_a_quorum_compiles(clock, children, quiet):
  """Half a minute is a usual time from the run's start to its first step."""
  running(children["syncer"])
  running(children["learner 0"], ready=False)
  children["learner 0"].started_s = clock[0]
  children["learner 1"].restart_s = clock[0] + 1000  # when the first is ready
  told = quiet(30)
  assert told == "; starting: learner 0, learner 1"
  told = quiet(180)
  log = children["learner 0"].log
  assert f"waiting for learner 0 (starting for 210 s; see {log})" in told


def test_it_says_whom_rounds_wait_for_and_why(clock, children, progress, quiet):
  running(children["syncer"])
  running(children["learner 0"])
  late, view = children["learner 1"], at_work(clock, 0)
  said = []
  for change in (
    {},
    {"code": -9, "ended_s": clock[0] + 5, "restart_s": clock[0] + 50},
    {"restart_s": None, "over": True},
  ):
    for name, value in change.items():
      setattr(late, name, value)
    said.append(quiet(30, **view))
    clock[0] -= 30
    progress._screen._shown_s = clock[0]
  begun = "; no commit for 30 s: waiting for learner 1 ("
  assert said == [
    f"{begun}not started yet)",
    f"{begun}ended 25 s ago; starting again)",
    f"{begun}ended 25 s ago; restart it with ddiloco learner --learner=1)",
  ]


def test_who_is_running_and_says_nothing_is_named(clock, children, quiet):
  for child in children.values():
    running(child)
  view = at_work(clock, 0, 1)
  view["beat_s"][1] -= 20
  assert f"learner 1 (silent for 20 s; see {children['learner 1'].log})" in (
    quiet(30, **view)
  )


def test_nobody_is_blamed_for_an_exchange_that_is_away(children, quiet):
  for child in children.values():
    running(child)
  told = quiet(30, away=True)
  assert "30 s: the exchange does not respond" in told


def test_long_steps_are_no_news_for_a_while(clock, children, quiet):
  for child in children.values():
    running(child)
  assert quiet(30, **at_work(clock, 0, 1)) == ""
  view = at_work(clock, 0, 1, silent_s=-60)
  told = quiet(90, **view)
  assert "no commit for 90 s: enough learners are running; see the" in told


def test_a_long_interval_of_waiting_learners_is_no_alarm(
  clock, children, tmp_path, capsys
):
  for child in children.values():
    running(child)
  waiting = config().with_keys("sync", wait=Wait.EXACT, interval_steps=381)
  progress, commit_s = Progress(waiting, children, tmp_path), clock[0]

  def tell(steps):
    clock[0] += 90
    members = {i: make_member(i, 1, steps=steps) for i in (0, 1)}
    beats = {"members": members, "beat_s": dict.fromkeys(members, clock[0])}
    progress.update(View(commit=make_commit(7), commit_s=commit_s, **beats))
    return capsys.readouterr().err

  assert "training on, with a commit every 381 steps" in tell(steps=100)
  assert "no commit for 180 s" in tell(steps=100)


def test_a_learner_elsewhere_can_take_a_place(clock, children, quiet):
  for name in ("syncer", "learner 0"):
    running(children[name])
  view = at_work(clock, 0, 5)
  assert quiet(30, **view) == ""
  view = at_work(clock, 0, 5)
  view["members"][5] = replace(view["members"][5], steps=0)
  assert "waiting for learner 1" in quiet(30, **view)
  children["learner 1"].over, view = True, at_work(clock, 0, 1)
  assert quiet(30, **view) == ""


def test_a_shard_that_is_down_is_named(clock, children, progress, quiet):
  progress._config = dataclasses.replace(
    progress._config, syncer=SyncerConfig(shards=2)
  )
  shard = dataclasses.replace(children["syncer"], name="syncer 1")
  children["syncer 1"] = shard
  for name in ("syncer", "learner 0", "learner 1"):
    running(children[name])
  shard.restart_s = clock[0] + 100  # its turn is still to come
  told = quiet(30, **at_work(clock, 0, 1))
  assert told == "; starting: syncer 1"
  shard.code, shard.ended_s = 1, clock[0]
  told = quiet(30, **at_work(clock, 0, 1))
  assert "30 s: waiting for syncer 1 (ended 30 s ago; starting again)" in told
  running(shard)  # and has committed nothing yet
  shard.started_s = clock[0] + 1
  told = quiet(30, **at_work(clock, 0, 1))
  assert "30 s: waiting for syncer 1 (ended 60 s ago; starting again)" in told


def test_a_full_disk_is_named(quiet, tmp_path):
  tmp_path.rmdir()
  with small_disk(tmp_path, "2m"):
    fill(tmp_path / "filler")
    told = quiet(30)
  assert told == (
    f"; no commit for 30 s: the disk of {tmp_path} is full. Free some space "
    "and the run continues"
  )


@pytest.fixture
def screen(monkeypatch):
  """What a terminal of 100 columns would be sent."""
  output = io.StringIO()
  monkeypatch.setenv("TERM", "xterm")
  monkeypatch.setattr(
    progress_lib,
    "Console",
    lambda **_: rich.console.Console(
      file=output, force_terminal=True, force_interactive=True, width=100
    ),
  )
  return output


def test_a_terminal_has_a_table_and_keeps_messages(children, screen, tmp_path):
  """Learner 5, of elsewhere, shows itself; 6 does not, and 7 has left."""
  running(children["learner 0"])
  running(children["learner 1"], ready=False)
  children["syncer"].over, children["syncer"].started_s = True, 1.0
  children["learner 1"].restarts = 3
  now_s = time.monotonic()
  members = {
    i: Member("run", i, 2, "n", f"host-{i}", 7, 1, 0, 1234, 56789, 0, i == 7)
    for i in (0, 5, 6, 7)
  }
  beat_s = {0: now_s, 5: now_s, 6: now_s - 1000, 7: now_s}
  view = View(
    commit=make_commit(7), commit_s=now_s, members=members, beat_s=beat_s
  )
  with pytest.raises(ZeroDivisionError):
    with Progress(config(), children, tmp_path) as progress:
      progress.update(view)
      progress.say("learner 1 [x] is back")
      raise ZeroDivisionError
  shown = screen.getvalue()
  assert "round 7/50, 700 of 9,000 tokens" in shown and " 14% " in shown
  assert "learner 1 [x] is back\n" in shown
  assert shown.endswith("\x1b[?25h"), "the cursor is back, whatever happened"
  rows = {
    name: next(line for line in shown.splitlines() if f"│ {name} " in line)
    for name in ("syncer", *(f"learner {i}" for i in (0, 1, 5, 6, 7)))
  }
  for name, words in {
    "syncer": ["ended"],
    "learner 0": ["running", "1,234", "56,789"],
    "learner 1": ["starting", " 3 "],
    "learner 5": ["running on host-5", "1,234"],
    "learner 6": ["silent"],
    "learner 7": ["left"],
  }.items():
    assert all(word in rows[name] for word in words), rows[name]


def test_the_last_frame_has_what_happened_after_the_last_update(
  children, screen, tmp_path
):
  view = View(commit=make_commit(7), commit_s=time.monotonic())
  with Progress(config(), children, tmp_path) as progress:
    progress.update(view)
    view.commit = make_commit(50)
    line = {"unix_ns": 0, "round": 50, "loss": 1.5}
    append_line(tmp_path / EVALUATIONS, line)
    for child in children.values():
      child.started_s, child.code = 1.0, 0
  frame = screen.getvalue().rpartition("\x1b[2K")[2]
  assert "100% " in frame and "held-out 1.500/byte at round 50\n" in frame
  assert frame.count(" ended ") == len(children)


@pytest.mark.parametrize("text", ["[baseline]", "[/red]", ":smile:"])
def test_users_text_is_not_markup(children, screen, tmp_path, text):
  now_s = time.monotonic()
  member = Member("run", 5, 1, "n", f"h{text}", 7, 1, 0, 9, 90, 0, False, text)
  view = View(
    commit=make_commit(7),
    commit_s=now_s,
    members={5: member},
    beat_s={5: now_s},
  )
  with Progress(config(), children, tmp_path) as progress:
    progress.update(view)
    progress.say(f"said {text}")
  shown = " ".join(screen.getvalue().split())
  assert f"said {text}" in shown and f"on h{text}" in shown
  assert f" {text}" in shown.replace(f"said {text}", "")  # the line


@pytest.mark.parametrize("terminal", [False, True])
def test_users_text_has_no_escapes(
  children, tmp_path, capsys, request, terminal
):
  screen = request.getfixturevalue("screen") if terminal else None
  text, now_s = "a\x1b]0;title\x07b\x9b2J", time.monotonic()
  member = Member("run", 5, 1, "n", text, 7, 1, 0, 9, 90, 0, False, text)
  view = View(
    commit=make_commit(7),
    commit_s=now_s,
    members={5: member},
    beat_s={5: now_s},
  )
  with Progress(config(), children, tmp_path) as progress:
    progress.update(view)
    progress.say(text)
  shown = screen.getvalue() if terminal else capsys.readouterr().err
  assert "a?]0;title?b?2J" in shown
  assert not any(escape in shown for escape in ("\x1b]", "\x07", "\x9b"))


def test_faulty_learners_are_explained_once_and_stay_in_the_line(
  clock, progress, capsys
):
  outliers = Conduct(1, 7, refused=3, refused_round=7, excess_permille=40_000)
  member = Member("run", 1, 1, "n", "host", 7, steps=9, unheard="high latency")
  vitals = Vitals(checkpoint_failures=2, checkpoint_error="no space")
  sound = replace(member, learner=0, unheard="", vitals=vitals)
  members = {0: sound, 1: member}
  commit = make_commit(7, health=Health(learners=(outliers,)))
  for _ in range(2):
    clock[0] += 5
    progress.update(View(commit=commit, commit_s=clock[0], members=members))
  told = capsys.readouterr().err
  assert told.count("warning: learner 1: 3 of its updates were refused") == 1
  assert told.count("last 2 checkpoints were not written: no space") == 1
  assert told.count("; learner 1 sends outliers") == 2
  assert "high latency" not in told


def test_a_syncer_that_lacks_cores_is_warned_of_once(progress, capsys):
  leases = {0: Lease(1, "n", "host", 7, 1, shortage="it needs 3 cores")}
  progress.update(View(commit=make_commit(6), leases=leases))
  assert "cores" not in capsys.readouterr().err  # The throttle has ended.
  for t in (7, 8):
    commit = make_commit(t, throttle=Throttle(10**9, "syncer"))
    progress.update(View(commit=commit, leases=leases))
  assert capsys.readouterr().err.count("warning: it needs 3 cores") == 1


def test_the_syncer_says_why_commits_stop(clock, children, quiet):
  for child in children.values():
    running(child)
  lease = Lease(1, "n", "host", 7, 1, 7, 30 * 10**9, "round 8 waits for more")
  told = quiet(30, leases={0: lease}, **at_work(clock, 0, 1))
  assert told == "; no commit for 30.0 s: round 8 waits for more"


@pytest.mark.parametrize("held_out", [True, False])
def test_a_loss_that_jumps_is_warned_of_once(
  clock, progress, capsys, tmp_path, held_out
):
  with progress:
    for t, loss in enumerate([4.0] * 8 + [2.0] * 24 + [3.0] * 24, 1):
      if held_out:
        line = {"unix_ns": 0, "of": "syncer", "round": t, "loss": loss}
        append_line(tmp_path / EVALUATIONS, line)
      health = Health(learners=(Conduct(0, t, loss=round(loss * 1e6)),))
      clock[0] += 5
      progress.update(View(commit=make_commit(t, health=health), commit_s=1e9))
  lines = capsys.readouterr().err.splitlines()
  (warning,) = (line for line in lines if line.startswith("warning"))
  curve = "held-out loss" if held_out else "training loss of learner 0"
  assert f"the {curve} jumped from 2 to 3" in warning


def test_closing_rounds_do_not_turn_one_hard_batch_into_a_jump(
  clock, progress, capsys
):
  course = Course(closing=Closing(after=33, until=33, last=57))
  with progress:
    for t, loss in enumerate([4.0] * 8 + [2.0] * 24 + [3.0] * 24, 1):
      health = Health(learners=(Conduct(0, t, loss=round(loss * 1e6)),))
      commit = make_commit(t, health=health, course=course)
      clock[0] += 5
      progress.update(View(commit=commit, commit_s=1e9))
  assert "warning" not in capsys.readouterr().err


def report_mean_losses(children, tmp_path, clock, step_losses, every):
  """Shows commits whose losses are the means of the last 24 steps."""
  sync = {"num_fragments": 24, "interval_steps": 24}
  with Progress(tiny_config("x", sync=sync), children, tmp_path) as progress:
    for t in range(1, len(step_losses), every):
      loss = step_losses[max(t - 24, 0) : t].mean()
      health = Health(learners=(Conduct(0, t, loss=round(loss * 1e6)),))
      clock[0] += 5
      progress.update(View(commit=make_commit(t, health=health), commit_s=1e9))


@pytest.mark.parametrize("every", [1, 4])
def test_the_moving_mean_of_a_flat_noisy_loss_gets_no_warning(
  children, tmp_path, clock, capsys, every
):
  for seed in range(10):
    values = np.random.default_rng(seed).normal(3, 0.3, 150)
    report_mean_losses(children, tmp_path, clock, values, every)
  assert capsys.readouterr().err.count("warning") == 0


@pytest.mark.parametrize("every", [1, 4])
def test_a_jump_in_the_moving_mean_of_a_noisy_loss_gets_a_warning(
  children, tmp_path, clock, capsys, every
):
  values = np.random.default_rng(0).normal(3, 0.3, 300)
  values[200:] += 1
  report_mean_losses(children, tmp_path, clock, values, every)
  assert capsys.readouterr().err.count("loss of learner 0 jumped") == 1
