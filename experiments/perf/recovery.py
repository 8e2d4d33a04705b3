"""Measures how fast a run recovers: a benchmark of release 0.1.0.

  python -m experiments.perf.recovery [--output=recovery.json] [--kills=4]

It makes three live runs of the quickstart's model, and kills a process in each.
With a killed syncer and a standby, it measures the time to the next commit and
the steps that learners lose. With a killed learner that has a checkpoint, it
measures the time from the restart to the first update. With one that has none,
it measures the bytes that the learner fetches, in copies of the model.
"""

import pathlib
import re
from collections.abc import Iterator

from absl import flags

from ddiloco.chaos.harness import steps_lost
from ddiloco.live.workdir import exchange_url, open_exchange
from ddiloco.replay import history
from ddiloco.report.run import Run
from ddiloco.types import SECOND_NS

from . import _compat
from ._compat import Result, result

_KILLS = flags.DEFINE_integer("kills", 4, "Kills in each run.", lower_bound=1)
_ROUNDS_APART = 120
_RECEIVED = re.compile(r"has the state of learner .*: (\d+) bytes")


def _run(workdir: pathlib.Path, victim: str, key: str) -> Run:
  rounds = [_ROUNDS_APART * (i + 1) for i in range(_KILLS.value)]
  pause = "" if victim == "syncer" else " for 0.1s"
  _compat.run_to_end(
    "local",
    "--config=experiments/quickstart/config.py",
    "--config.recipe=none",
    f"--workdir={workdir}",
    "--faults="
    + ";".join(f"at round {t} kill {victim}{pause}" for t in rounds),
    "--config.stop.tokens=0",
    f"--config.stop.rounds={rounds[-1] + _ROUNDS_APART}",
    "--config.sync.quorum_min=3",  # so the run waits for the victim
    f"--config.{key}",
  )
  return _compat.read_run(workdir)


def _syncer(workdir: pathlib.Path) -> Iterator[Result]:
  run = _run(workdir, "syncer", "live.standbys=1")
  commits_ns = [x.committed_ns for x in run.syncer.rounds.values()]
  gaps_s = [
    (min(ns for ns in commits_ns if ns > kill_ns) - kill_ns) / SECOND_NS
    for kill_ns, _, _ in run.hits()
  ]
  yield result("syncer killed to next commit, by a standby", gaps_s, "s", 5)
  event_logs = history.load(open_exchange(exchange_url(workdir, "")), None)
  lost = steps_lost(event_logs, unexplained=())
  yield result("inner steps lost by learners to it", [lost], "steps", 0)


def _learner(workdir: pathlib.Path) -> Iterator[Result]:
  run = _run(workdir, "learner 1", "live.checkpoint_every_steps=25")
  waits_s = []
  for log in run.learners[1][1:]:
    arrivals_ns = [
      at_ns
      for round_ in run.syncer.rounds.values()
      for update, at_ns in round_.arrived.items()
      if (update.learner, update.incarnation) == (1, log.incarnation)
    ]
    if arrivals_ns:
      waits_s.append((min(arrivals_ns) - log.started_ns) / SECOND_NS)
  yield result("killed learner started to answering", waits_s, "s", 15)


def _transfer(workdir: pathlib.Path) -> Iterator[Result]:
  run = _run(workdir, "learner 1", "live.checkpoint_every_steps=0")
  model_bytes = sum(fragment.params_bytes for fragment in run.first.fragments)
  log = (workdir / "logs/learner-1.log").read_text("utf-8")
  # The parameters come from the exchange, the optimizer's state from a peer.
  copies = [round(1 + int(n) / model_bytes, 3) for n in _RECEIVED.findall(log)]
  yield result("copies a recovery moves", copies, "models", 3)


def _measure(folder: pathlib.Path) -> Iterator[Result]:
  yield from _syncer(folder / "syncer")
  yield from _learner(folder / "learner")
  yield from _transfer(folder / "transfer")


if __name__ == "__main__":
  _compat.command(_measure, "For many kinds of faults, use ddiloco chaos.")
