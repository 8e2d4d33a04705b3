"""Completes what a finished run lacks because its launcher was killed."""

import contextlib
import json
import pathlib
import sys
from collections.abc import Sequence

from ddiloco.config import Config
from ddiloco.engine.ports import Exchange
from ddiloco.live._stored_run import final_loss
from ddiloco.live._stored_run.eval_queue import Queue
from ddiloco.live.children import Child, Journal, start_here
from ddiloco.live.monitor import Monitor
from ddiloco.live.supervisor import roles
from ddiloco.report._terminal import printable
from ddiloco.report.summary import REPORT
from ddiloco.report.workdir import evaluated_rounds, read_evaluations
from ddiloco.types import Exit


def evaluate(
  exchange: Exchange,
  config: Config,
  workdir: pathlib.Path,
  arguments: Sequence[str],
) -> bool:
  """Runs the evaluator if queued rounds, or the last one, are not evaluated.

  If islands evaluate, a learner first measures a missing final loss. Returns
  whether anything was run.
  """
  monitor = Monitor(exchange, config)
  monitor.poll()
  queue = Queue(exchange, config, workdir)
  due = {monitor.view.round, *queue.rounds()}
  if due <= evaluated_rounds(workdir) or _cannot_evaluate(workdir):
    return False
  with contextlib.suppress(OSError):  # a full disk
    queue.fill()
  print("making the evaluations that the run lacks", file=sys.stderr)
  by_name = {role.name: role for role in roles(config, workdir, arguments)}
  if config.eval.where == "cpu":
    by_name["evaluator"].arguments.remove("--follow")
  if final_loss.is_awaited(exchange, config, monitor.view.commit):
    _run(by_name["learner 0"], "learner 0")
  if final_loss.is_awaited(exchange, config, monitor.view.commit):
    print(f"the final loss is missing. {final_loss.REMEDY}.", file=sys.stderr)
  else:
    _run(by_name["evaluator"], "the evaluator")
  return True


def _run(role: Child, who: str) -> None:
  if start_here(role).wait() != Exit.OK:
    print(printable(f"{who} failed: {role.last_words(1)}"), file=sys.stderr)


def _cannot_evaluate(workdir: pathlib.Path) -> bool:
  """Whether the evaluator has refused the run: it has nothing to evaluate."""
  exits = Journal(workdir).lines("exit")
  codes = [x.get("code") for x in exits if x.get("who") == "evaluator"]
  return codes[-1:] == [Exit.USER_ERROR]


def report_is_outdated(workdir: pathlib.Path) -> bool:
  """Whether the report is missing, or lacks the newest evaluation."""
  if not (workdir / REPORT).exists():
    return True
  evaluations = read_evaluations(workdir, [])
  try:
    summary = json.loads((workdir / "summary.json").read_text())
    shown = summary["eval"]["round"], summary["eval"].get("loss")
  except (OSError, ValueError, KeyError, TypeError, AttributeError):
    return True
  # Two commits may share a round.
  return any(shown != (x["round"], x["loss"]) for x in evaluations[-1:])
