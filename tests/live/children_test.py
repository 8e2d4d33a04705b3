"""Child processes: their logs, their journal, and no orphan."""

import contextlib
import os
import queue
import signal
import subprocess
import sys
import threading
import weakref

import pytest

from ddiloco.config import LiveConfig
from ddiloco.live import children
from ddiloco.live.children import PARENT_VARIABLE, Child, Journal, on_signals
from tests.live.processes import DEADLINE_S, ROOT, wait_for


@pytest.fixture
def journal(tmp_path):
  return Journal(tmp_path)


@contextlib.contextmanager
def started(child, journal):
  child.start(journal)
  try:
    yield child
  finally:
    if child.process is not None:
      child.process.kill()
      child.process.wait()


def python(tmp_path, script, **options):
  """A child that runs a script, without the time `site` takes."""
  arguments = ["-S", "-c", script]
  return Child("learner 3", arguments, tmp_path / "logs/x.log", **options)


def ended(child, journal):
  code = wait_for(
    "end of the process",
    lambda: [c] if (c := child.poll(journal)) is not None else [],
    DEADLINE_S,
  )
  return code[0]


def test_the_journal_is_read_by_kind_whatever_lies_in_it(tmp_path, journal):
  assert journal.lines("fault") == []
  journal.write("fault", n=1)
  with open(tmp_path / "launch.jsonl", "ab") as file:
    file.write(b'{"what": "fault", "n"\n[]\n\xff\n\n')
  journal.write("start", n=2)
  journal.write("fault", n=3)
  assert [line["n"] for line in journal.lines("fault")] == [1, 3]


def test_a_full_disk_costs_a_line_not_the_launcher(tmp_path, warnings):
  (tmp_path / "launch.jsonl").symlink_to("/dev/full")
  Journal(tmp_path).write("exit", who="syncer")
  assert len(warnings) == 1 and "No space left" in warnings[0]


def test_an_outage_has_one_line_of_each_kind(tmp_path, journal):
  script = (
    "from ddiloco.live import log; from ddiloco.engine.ports import *;"
    "log.configure(); gone = ExchangeError('gone'); say = log.logger.warning;"
    "[(say('looks: %s', gone), say('tape: %s', gone), say('%d', 3))"
    " for _ in range(2)]"
  )
  child = Child("learner 3", ["-c", script], tmp_path / "x.log")
  with started(child, journal):
    assert ended(child, journal) == 0
  said = [line.split(" ", 2)[2] for line in child.last_words(9).splitlines()]
  assert said == ["looks: gone", "tape: gone", "3", "3"]


def test_output_goes_to_the_log_over_all_lives(tmp_path, journal):
  script = (
    "import sys; print('out'); print('err', file=sys.stderr); sys.exit(5)"
  )
  child = python(tmp_path, script)
  for _ in range(2):
    with started(child, journal):
      assert child.running and child.restart_s is None
      assert ended(child, journal) == child.code == 5
    assert not child.running and child.poll(journal) is None
  assert sorted(child.log.read_text().split()) == ["err"] * 2 + ["out"] * 2
  assert [line["code"] for line in journal.lines("exit")] == [5, 5]
  pids = [line["pid"] for line in journal.lines("start")]
  assert pids == [line["pid"] for line in journal.lines("exit")]


def test_signals_are_acted_on_whatever_the_main_thread_holds():
  """A handler would wait for the lock that it has interrupted, for ever."""
  lock, seen = threading.Lock(), queue.SimpleQueue()

  def act(number):
    with lock:
      seen.put(number)

  on_signals(act)
  with lock:
    os.kill(os.getpid(), signal.SIGINT)
    os.kill(os.getpid(), signal.SIGTERM)
  numbers = {seen.get(timeout=DEADLINE_S) for _ in range(2)}
  assert numbers == {signal.SIGINT, signal.SIGTERM}
  on_signals(seen.put)
  replaced, act = weakref.ref(act), None
  wait_for("end of the first listener", lambda: replaced() is None)


def test_signals_reach_it_and_are_no_error_without_it(tmp_path, journal):
  child = python(tmp_path, "import time; time.sleep(600)")
  child.send(signal.SIGTERM)
  with started(child, journal):
    child.send(signal.SIGKILL)
    assert ended(child, journal) == -signal.SIGKILL
    child.send(signal.SIGTERM)


def test_last_words_are_the_end_of_the_log(tmp_path, journal):
  child = python(tmp_path, "print(*range(20), sep='\\n')")
  assert child.last_words() == ""
  with started(child, journal):
    ended(child, journal)
  assert child.last_words(2) == "18\n19"
  assert child.last_words().splitlines()[0] == "14"


def test_a_child_has_its_accelerators_and_is_as_nice_as_told(tmp_path, journal):
  script = "import os; print(os.environ['DEVICES'], os.nice(0), os.getpid())"
  options = {"environment": {"DEVICES": "2,3"}, "niceness": 7}
  with started(python(tmp_path, script, **options), journal) as child:
    pid = child.process.pid
    assert ended(child, journal) == 0
  niceness = min(os.nice(0) + 7, 19)
  assert child.last_words(1) == f"2,3 {niceness} {pid}"


@pytest.mark.parametrize(
  "parent, code",
  [
    pytest.param("1", -signal.SIGTERM, id="its launcher died before it asked"),
    pytest.param(None, 0, id="started by hand"),
  ],
)
def test_a_role_looks_for_its_launcher(parent, code):
  script = "from ddiloco.live.children import *; die_with_parent()"
  env = {k: v for k, v in os.environ.items() if k != PARENT_VARIABLE}
  if parent is not None:
    env[PARENT_VARIABLE] = parent
  done = subprocess.run(
    [sys.executable, "-c", script], cwd=ROOT, env=env, timeout=DEADLINE_S
  )
  assert done.returncode == code


@pytest.mark.parametrize("progresses", [True, False])
def test_a_loops_syncer_is_given_up_only_for_failures_in_a_row(
  tmp_path, monkeypatch, progresses
):
  script = 'touch "$DDILOCO_PROGRESS_FILE"; ' * progresses
  failing = ["sh", "-c", f"{script}echo no luck; exit 9"]
  monkeypatch.setattr(children._shipped, "python", lambda: failing)
  monkeypatch.setattr(children, "_KEEP_S", 0.005)
  live = LiveConfig(restart_limit=2, restart_backoff_s=0.0)
  journal = Journal(tmp_path)
  with contextlib.closing(children.OwnSyncer(live, tmp_path, [])) as syncer:
    wait_for("ends", lambda: syncer.error or len(journal.lines("exit")) > 5)
  if not progresses:
    assert len(journal.lines("exit")) == 3
    assert "exit code 9" in syncer.error and "no luck" in syncer.error
  else:
    assert not syncer.error
