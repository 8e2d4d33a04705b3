r"""Trains on this machine, with learners, a syncer and an evaluator.

  ddiloco local --config=quickstart \
    --workdir=runs/a [--config.learners.count=4] [--exchange=URL] \
    [--faults='at round 60 kill learner 1 for 5s'] \
    [--islands='v5p:2x2x1,v6e:2x2'] [--learners=0,1]

Processes that fail are restarted. Run the command again to resume the run in
the workdir. A finished run is not trained further, but evaluations that it
still lacks are made.

For several machines, run the command on each, with one --exchange and with
other --learners. Any of them may stop or die while the others train on.
"""

import contextlib
import pathlib
import re
import threading
from collections.abc import Callable, Sequence
from typing import Any

from absl import flags

from ddiloco.cluster import machines
from ddiloco.config import Config, ConfigError
from ddiloco.config.faults import Fault
from ddiloco.config.types import Exit, Status
from ddiloco.live import terminal
from ddiloco.live.run import exchanges, resolving, stored_run
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.report.wording import printable
from ddiloco.report.workdir import RESOLVED
from ddiloco.store.sealing import SealedExchange

from . import command, common, faults
from ._host_memory import check_memory

PROFILE = flags.DEFINE_string(
  "profile",
  None,
  "STEP:COUNT: profile COUNT steps of each learner after step STEP, for XProf "
  "or TensorBoard (live.profile).",
)
_LOOK_S = 2.0
_COPY_S = 5.0  # without progress, before a copy for the evaluator starts over


def main(
  read_config: Callable[[pathlib.Path], Config], ids: str | None = None
) -> int:
  """Trains until the run ends; prints the summary and where the report is.

  `ids` names the learners of this machine, if it shares the run with others.
  """
  workdir = common.workdir()
  config = read_config(workdir)
  if config.elastic.slices > 1:
    raise ConfigError(
      f"elastic.slices = {config.elastic.slices}, but slices that fail and "
      "return are simulated only: use ddiloco simulate, or "
      "--config.elastic.slices=1."
    )
  if PROFILE.value is not None:
    if not re.fullmatch(r"[1-9]\d*:[1-9]\d*", PROFILE.value):
      raise ConfigError(
        f"--profile={PROFILE.value}: write STEP:COUNT, such as 9:5."
      )
    steps = tuple(map(int, PROFILE.value.split(":")))
    config = config.with_keys("live", profile=steps)
  script = faults.script(config, live=True)
  check_memory(config, workdir, is_simulated=False)
  learners = () if ids is None else _choose_learners(ids, config, workdir)
  if learners:  # Every machine may be given the whole script.
    script = tuple(x for x in script if x.learner in (None, *learners))
  exchange = common.open_exchange(workdir)
  return train(workdir, config, script, exchange, learners=learners)


def _choose_learners(
  ids: str, config: Config, workdir: pathlib.Path
) -> tuple[int, ...]:
  """Checks --learners, which needs an exchange that others can reach."""
  inside = workdir / "exchange"
  url = workdir_lib.exchange_url(workdir, "")
  if not (common.EXCHANGE.value or url != str(inside) or inside.is_dir()):
    raise ConfigError(
      f"--learners={ids} names the IDs of this machine's learners in a run on "
      "several machines, but --exchange is missing. Name a bucket or a "
      "directory that all of them can reach. The number of learners is "
      "--config.learners.count."
    )
  return machines.parse_learners(ids, config)


def _complete_results(
  workdir: pathlib.Path,
  config: Config,
  exchange: SealedExchange,
  arguments: tuple[str, ...],
  cluster: Any,
  learners: Sequence[int],
) -> None:
  """Makes the evaluations and the report that a finished run still lacks."""
  from ddiloco.cluster import finishing
  from ddiloco.report import summary as report

  is_new = not (workdir / RESOLVED).exists()
  if learners and is_new:  # The run has ended without this workdir.
    machines.check_finished(exchange, config)
  else:
    stored = stored_run.config_of_run(workdir, exchange)
    common.refuse_unused_changes(stored, config)
  if is_new:
    resolving.settle_config(workdir, config, started=True)
  evaluated = cluster is None and finishing.evaluate(
    exchange, config, workdir, arguments, min(learners, default=0)
  )
  if evaluated or finishing.report_is_outdated(workdir):
    report.write(exchange, workdir)


def train(
  workdir: pathlib.Path,
  config: Config,
  script: tuple[Fault, ...],
  exchange: SealedExchange,
  cluster: Any = None,
  learners: Sequence[int] = (),
) -> int:
  """Trains in this workdir until the run ends, under a fault script.

  Processes are started on this machine, or on the nodes of a cluster. If
  `learners` are named, other machines run the rest.
  """
  from ddiloco.cluster import finishing
  from ddiloco.cluster.supervisor import Supervisor
  from ddiloco.report import summary as report

  arguments = (f"--workdir={workdir}", *common.whereabouts(exchange))
  with workdir_lib.lock(workdir), terminal.optional_output():
    started = stored_run.has_run(exchange)
    workdir_lib.claim(workdir, exchange)
    config = resolving.resolve_config(
      workdir, config, started=started, learners=len(learners)
    )
    if started and learners:
      machines.check_settings(exchange, config)
    if started and (over := stored_run.if_over(exchange, config)):
      _complete_results(workdir, config, exchange, arguments, cluster, learners)
      print(printable(f"{over}\nreport: {workdir / report.REPORT}"))
      return Exit.OK
    exchanges.check_releases(exchange)
    if started and cluster is None:
      own = learners or range(config.learners.count)
      machines.check_learners(exchange, config, workdir, own)
    if started:
      before = finishing.BeforeResume(exchange, config, workdir)
      for sentence in stored_run.request_changes(exchange, config):
        print(printable(sentence))
    else:
      common.print_recipe(config)
    resolving.settle_config(workdir, config, started=started)
    supervisor = Supervisor(
      config,
      workdir=workdir,
      # Who watches must not hang where the store does.
      exchange=common.open_exchange_at(exchange.url, deadline_s=_LOOK_S),
      arguments=arguments,
      cluster=cluster,
      learners=learners,
    )
    # On a cluster, the evaluator's node may have another workdir.
    queue_url = exchange.url if cluster is None else None
    status = _supervise(supervisor, script, workdir, queue_url)
    if started and supervisor.exit is Exit.USER_ERROR:
      before.restore()
    elif learners and supervisor.exit is Exit.USER_ERROR:
      # Another machine may have created the run. This config must not bind.
      (workdir / RESOLVED).unlink()
    no_report = (
      supervisor.exit in (Exit.USER_ERROR, Exit.DAMAGED) or supervisor.lost
    )
    if no_report or not stored_run.has_run(exchange):
      return supervisor.exit
    print(report.text(report.write(exchange, workdir)))
    if status is Status.STOPPED:
      where = " on this machine only" if learners else ""
      print(f"Stopped{where}. Run the same command to resume.")
    return supervisor.exit


def _supervise(
  supervisor: Any,
  script: tuple[Fault, ...],
  workdir: pathlib.Path,
  queue_url: str | None,
) -> Status:
  """Runs a session, and fills the evaluator's queue from that exchange."""
  from ddiloco.cluster.faults import FaultRunner
  from ddiloco.live import eval_queue

  with contextlib.ExitStack() as stack:
    if queue_url is not None:
      ended = threading.Event()
      store = common.open_exchange_at(
        queue_url, deadline_s=_COPY_S, interrupt=ended
      )
      stack.callback(store.close)
      queue = eval_queue.Queue(store, supervisor.config, workdir)
      evaluator = supervisor.children["evaluator"]
      stack.enter_context(queue.filled(lambda: not evaluator.over))
      stack.callback(ended.set)
    return supervisor.run(FaultRunner(script, supervisor))


if __name__ == "__main__":
  # Their flags are not for commands that import `train`.
  from . import _emulation, _machines

  command.run(
    lambda: main(
      _emulation.prepare(common.WORKDIR.value, is_simulated=False),
      _machines.LEARNERS.value,
    )
  )
