"""Leaves a run's files complete and consistent when a launch ends.

If a launcher was killed, its finished run may lack some evaluations, which are
completed here. If the evaluator has another disk than the launcher, its results
are copied to the launcher.

If a resume is refused, what the launcher has written for it is undone. The
launcher requests a config's changes before it starts any process, so that
learners use them from their first step. Only those processes open the data, and
they may refuse it.
"""

import contextlib
import json
import pathlib
import sys
from collections.abc import Iterable, Mapping, Sequence

from ddiloco.cluster.supervisor import roles
from ddiloco.config import Config
from ddiloco.config.types import Exit
from ddiloco.engine.records import read_record
from ddiloco.live.children import Child, Journal, start_here
from ddiloco.live.eval_queue import Queue
from ddiloco.live.run import progress, stored_run
from ddiloco.live.run.monitor import Monitor
from ddiloco.protocol import keys, messages
from ddiloco.report import folders, numbering
from ddiloco.report.summary import REPORT
from ddiloco.report.wording import printable
from ddiloco.report.workdir import (
  EVALUATIONS,
  RESOLVED,
  append_line,
  evaluated_rounds,
  read_evaluations,
  read_lines,
)
from ddiloco.store.interface import Exchange, ExchangeError
from ddiloco.store.sealing import SealedExchange


def evaluate(
  exchange: Exchange,
  config: Config,
  workdir: pathlib.Path,
  arguments: Sequence[str],
  learner: int = 0,
) -> bool:
  """Runs the evaluator if queued rounds, or the last one, are not evaluated.

  If islands evaluate, the `learner` first measures a missing final loss.
  Returns whether anything was run.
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
  if progress.is_awaited(exchange, config, monitor.view.commit):
    _run(by_name[f"learner {learner}"], f"learner {learner}")
  if progress.is_awaited(exchange, config, monitor.view.commit):
    print(f"the final loss is missing. {progress.REMEDY}.", file=sys.stderr)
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
  except OSError, ValueError, KeyError, TypeError, AttributeError:
    return True
  # Two commits may share a round.
  return any(shown != (x["round"], x["loss"]) for x in evaluations[-1:])


Result = Mapping[str, object]


class Source:
  """The results in the workdir of the evaluator's node."""

  def __init__(self, workdir: pathlib.Path) -> None:
    self._path = workdir / EVALUATIONS
    self._size = self._count = 0  # the bytes and results that it has read

  def read_new(self) -> list[Result]:
    """Returns the results that it has not returned before."""
    size = self._path.stat().st_size if self._path.exists() else 0
    if size == self._size:
      return []
    results, count = read_lines(self._path, []), self._count
    self._size, self._count = size, len(results)
    return [*results[count:]]


def add_missing(workdir: pathlib.Path, results: Iterable[Result]) -> None:
  """Appends the rounds that a workdir lacks; on a shared disk, it has all."""
  known = evaluated_rounds(workdir)
  for result in results:
    t = numbering.get_global_step(result)
    is_merged = result.get("of", "syncer") == "syncer" and "tasks" not in result
    if is_merged and type(t) is int and t not in known:
      with contextlib.suppress(OSError):  # The console reports a full disk.
        append_line(workdir / EVALUATIONS, result)


_REQUESTS = keys.change_request(0).rstrip("0")


class BeforeResume:
  """A stopped run, before its launcher has written anything."""

  def __init__(
    self, exchange: SealedExchange, config: Config, workdir: pathlib.Path
  ) -> None:
    """Notes the newest commit, the requests and the workdir's config."""
    self._exchange, self._config = exchange, config
    self._path = workdir / RESOLVED
    self._stored = self._path.read_bytes() if self._path.exists() else None
    self._commit = stored_run.read_newest(exchange, config)
    self._requests = set(exchange.list(_REQUESTS))

  def restore(self) -> None:
    """Withdraws the resume's request and config, once its processes have ended.

    Both stay if the run has advanced, a syncer may have read the request, or a
    later request builds on it. The next resume then requests its own values.
    """
    with contextlib.suppress(ExchangeError):
      if self._withdraw() and self._stored is not None:
        folders.write_atomically(self._path, self._stored)

  def _withdraw(self) -> bool:
    exchange = self._exchange
    lease = read_record(messages.Lease, exchange.get(keys.lease(0)))
    newest = stored_run.read_newest(exchange, self._config)
    if (lease and lease.pid) or newest != self._commit:
      return False
    added = sorted(set(exchange.list(_REQUESTS)) - self._requests)
    for key in added:
      request = read_record(messages.ChangeRequest, exchange.get(key))
      if request is None or request.source != "resume":
        return False
    for key in reversed(added):
      exchange.delete(key)
    return True
