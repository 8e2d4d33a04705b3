"""A live run under chaos, from its first process to its verdict."""

import contextlib
import dataclasses
import itertools
import pathlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any

import numpy as np

from ddiloco import config as config_lib
from ddiloco.checks.chaos import FILE, defects, s3
from ddiloco.checks.chaos import check as check_lib
from ddiloco.checks.chaos.runner import ChaosRunner, Plan
from ddiloco.checks.chaos.s3 import Proxy, proxy_of
from ddiloco.checks.chaos.stage import Stage
from ddiloco.checks.replay.history import History
from ddiloco.cluster.supervisor import Supervisor
from ddiloco.config import Config, ConfigError, StopConfig, seconds_to_ns
from ddiloco.config.types import SECOND_NS, Exit, Status
from ddiloco.live.run import resolving, restore, stored_run
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.protocol.learner_types import Encode, StepDone
from ddiloco.report import accounting, summary
from ddiloco.report import run as report_run
from ddiloco.report.lives import LearnerLife
from ddiloco.sim.clock import stream
from ddiloco.store.exchange import TensorStoreExchange
from ddiloco.store.sealing import SealedExchange

_ENDLESS = 10**9  # rounds
_SNAPSHOTS_EVERY = 50  # rounds, if the config takes none
_LOOK_S = 2.0  # for an onlooker's operation
_END_S = 60.0  # to end in good order, on a busy machine too
_UNFLUSHED_NS = SECOND_NS  # a write of a tape takes, at most, and a step


@contextlib.contextmanager
def store_of(
  kind: str, workdir: pathlib.Path
) -> Iterator[tuple[str, str, Proxy | None]]:
  """Makes a store; the run's objects are in the workdir afterwards.

  Yields its URL for those who take part, that for those who watch, and what
  lies between the two: nothing, for a directory.
  """
  folder = workdir / "exchange"
  folder.mkdir(exist_ok=True)
  if kind == FILE:
    yield str(folder), str(folder), None
    return
  with (
    contextlib.closing(s3.Server()) as server,
    proxy_of(server.port) as between,
  ):
    bucket = server.new_bucket()
    direct = server.url(bucket)
    yield server.url(bucket, port=between.port), direct, between
    source = TensorStoreExchange(direct)
    target = TensorStoreExchange(str(folder))
    for name in source.list(""):  # sealed or not
      if item := source.get(name):
        target.put(name, item.value)


def _with_snapshots(config: Config) -> Config:
  every = config.snapshot.every_rounds or _SNAPSHOTS_EVERY
  return config.with_keys("snapshot", every_rounds=every)


def endless(config: Config) -> Config:
  """The config of a run that chaos ends, with a standby and snapshots."""
  values = _with_snapshots(config).to_dict()
  values["faults"] = ""
  values["stop"] = {"rounds": _ENDLESS, "tokens": 0}
  values["live"]["standbys"] = max(config.live.standbys, 1)
  values["live"]["checkpoints"] = ""  # in the workdir, where faults reach them
  # A garbled checkpoint is noticed only if it is read, however old it is.
  values["recovery"]["prefer_peer_bytes_max"] = 0
  return config_lib.from_dict(values)


def run(
  config: Config,
  workdir: pathlib.Path,
  plan: Plan,
  *,
  open_at: Callable[..., SealedExchange],
  flags_of: Callable[[SealedExchange], Sequence[str]],
  prepare: Callable[[], None],
) -> dict[str, Any] | Exit:
  """Runs chaos; the verdict, or the exit code of a run that never began.

  When the run ends is chaos's affair, not the config's. `open_at` opens an
  exchange, with the run's key if there is one; `flags_of` are the flags that
  bring a process there; `prepare` sets up JAX, before it is imported.
  """
  config = endless(config)
  with workdir_lib.lock(workdir), contextlib.ExitStack() as stack:
    local = open_at(str(workdir / "exchange"))
    if stored_run.has_run(local):
      raise ConfigError(
        f"--workdir={workdir} holds a run already, and a chaos test starts a "
        "new one. Choose another directory."
      )
    workdir_lib.claim(workdir, local)
    url, direct, proxy = stack.enter_context(store_of(plan.store, workdir))
    config = resolving.settle_config(workdir, config, started=False)
    arguments = (f"--workdir={workdir}", *flags_of(open_at(url)))
    session = Supervisor(
      # What it shows knows of no end: that is chaos's affair.
      dataclasses.replace(config, stop=StopConfig()),
      workdir=workdir,
      exchange=open_at(direct, deadline_s=_LOOK_S),
      arguments=arguments,
    )
    stage = Stage(
      config=config,
      workdir=workdir,
      store=open_at(direct, deadline_s=_LOOK_S),
      raw=TensorStoreExchange(direct, deadline_s=_LOOK_S),
      session=session,
      arguments=arguments,
      proxy=proxy,
    )
    _prepare(session, plan)
    runner = ChaosRunner(stage, plan)
    status = session.run(runner, stop_s=_END_S)
    runner.note_ends()
    stack.close()
    if session.exit is Exit.USER_ERROR or not stored_run.has_run(local):
      return session.exit
    result = verdict(plan, runner, status, local, prepare)
    with contextlib.suppress(report_run.NoRun):
      result["report"] = summary.write(local, workdir)["report"]
    return result


def _prepare(session: Supervisor, plan: Plan) -> None:
  """Lets processes have defects, and one learner come late if that is drawn."""
  for child in session.children.values():  # -m MODULE [FLAGS]
    child.arguments.insert(1, defects.__name__)
  if any(item.kind == "late" for item in plan.draws):
    rng = stream(plan.seed, "chaos/processes")
    who = rng.randrange(session.config.learners.count)
    session.children[f"learner {who}"].over = True


# --- The verdict --------------------------------------------------------------


def verdict(
  plan: Plan,
  runner: ChaosRunner,
  status: Status,
  exchange: SealedExchange,
  prepare: Callable[[], None],
) -> dict[str, Any]:
  """Checks what a session has left; all plain JSON values."""
  stage, workdir = runner.stage, runner.stage.workdir
  checked = check_lib.check(
    exchange,
    runner.seen,
    cache_dir=str(workdir / "cache"),
    prepare=prepare,
    say=stage.session.say,
  )
  violations = [*runner.ended, *checked.violations]
  if status is Status.FAILED:
    violations.append({"what": f"the run failed: {stage.session.reason}"})
  return {
    "seed": plan.seed,
    "minutes": plan.minutes,
    "every_s": plan.every_s,
    "store": plan.store,
    "config_hash": stage.config.digest,
    "status": str(status),
    "faults": runner.counts(),
    "left_out": plan.left_out,
    **_numbers(checked, runner, exchange, workdir),
    "violations": violations,
  }


def _numbers(
  checked: check_lib.Found,
  runner: ChaosRunner,
  exchange: SealedExchange,
  workdir: pathlib.Path,
) -> dict[str, Any]:
  history = checked.history
  if history is None:  # then nothing that was seen can be shown to be there
    return {"commits": 0, "commits_lost": len(runner.seen.commits)}
  run = report_run.load(exchange, workdir)
  lives = sum(run.learners.values(), [])
  seen_ns = [round_.committed_ns for round_ in run.syncer.rounds.values()]
  pairs = itertools.pairwise(sorted(filter(None, seen_ns)))
  gap_ns = max((after - before for before, after in pairs), default=0)
  return {
    "commits": len(checked.commits),
    "commits_lost": len(check_lib.lost(history, checked.commits, runner.seen)),
    "snapshots": len(restore.listing(exchange)),
    "longest_commit_gap_s": round(gap_ns / SECOND_NS, 3),
    "inner_steps": sum(life.steps for life in lives),
    "inner_steps_lost_to_others": steps_lost(
      history, [end["pid"] for end in runner.ended]
    ),
    "uptime": uptime(
      lives, seconds_to_ns(run.config.live.tape_flush_s) + _UNFLUSHED_NS
    ),
    "goodput": accounting.account(run).goodput,
  }


def failed(result: dict[str, Any]) -> bool:
  """Whether a verdict is that something is wrong."""
  idle = any(
    entry["took_effect"] < entry["injected"]
    for entry in result["faults"].values()
  )
  return bool(result["violations"] or result["commits_lost"] or idle)


# --- What it has cost its learners, from its tapes ----------------------------


def steps_lost(history: History, unexplained: Collection[int]) -> int:
  """Inner steps that learners have lost because others died.

  Of every life: steps that its numbering lacks, or has twice; and of lives
  that ended although no fault had hit them (`unexplained` pids), the steps
  that no answer carried.
  """
  lost = 0
  for life in history.lives:
    steps, unanswered = [], 0
    for record in life.records if life.learner is not None else ():
      if isinstance(record.event, StepDone):
        steps.append(record.event.step)
        unanswered += 1
      if any(isinstance(command, Encode) for command in record.commands):
        unanswered = 0
    if steps:
      numbers = range(min(steps), max(steps) + 1)
      repeated = len(steps) - len(set(steps))
      lost += len(numbers) - len(set(steps)) + repeated
    if life.header.pid in unexplained:
      lost += unanswered
  return lost


def uptime(lives: Iterable[LearnerLife], unflushed_ns: int = 0) -> float | None:
  """The share of the time with a live learner in which one was training.

  A life is alive from its first step until it is told to stop, or its process
  is gone, and trains while a step of it is under way. None: there was no step.
  The last moments of a killed process, `unflushed_ns`, are on no tape.
  """
  lives = [life for life in lives if life.steps]
  if not lives:
    return None
  begin = np.concatenate([life.begin_ns for life in lives])
  end = np.concatenate([life.end_ns for life in lives])
  over_ns = [
    0 if life.stopped else life.process.exited_ns - unflushed_ns
    for life in lives
  ]
  alive_ns = accounting.covered(
    np.array([life.begin_ns[0] for life in lives]),
    np.maximum(over_ns, [life.end_ns[-1] for life in lives]),
  )
  return accounting.covered(begin, end) / alive_ns if alive_ns else None
