"""Where the time went: goodput, badput by cause, uptime and the timeline.

goodput = time in inner steps / allocated time, overwritten steps included, as
in the paper (Sec. 4.1); badput itemises the rest. A learner is allocated from
its first process start of a session to the session's end, but for the time
between leaving on request and coming back. Of a step that took ten times its
life's median, and a second more, only the median counts: the rest is
compilation if it is the first, else a stall.
"""

import dataclasses
import itertools
import re
from collections.abc import Iterable, Iterator, Mapping

import numpy as np

from ddiloco.config.types import Status
from ddiloco.protocol import blockages, totals
from ddiloco.protocol.learner import DISMISSED
from ddiloco.protocol.schedule import make_schedule
from ddiloco.report.goodput import count_full_batch, sum_goodput_ns
from ddiloco.report.lives import LearnerLife
from ddiloco.report.run import Run
from ddiloco.report.stored_logs import ALWAYS, Bounds
from ddiloco.report.workdir import Process

GOODPUT = "goodput"
PROGRAM_STARTUP = "program_startup"
RECOVERY = "infrastructure_recovery"
EXCHANGE = "exchange"
WAITING = "waiting"
STALL = "stall"
OTHER = "other"
_USES = (GOODPUT, PROGRAM_STARTUP, RECOVERY, EXCHANGE, WAITING, STALL, OTHER)


@dataclasses.dataclass(frozen=True, slots=True)
class Span:
  """A stretch of one row of the timeline. Unix ns."""

  kind: str  # start | step | held | stall | dead
  begin_ns: int
  end_ns: int
  steps: int = 0


@dataclasses.dataclass(frozen=True, slots=True)
class Death:
  """The unplanned end of a life, and the return. Unix ns."""

  learner: int | None  # None: the syncer
  at_ns: int
  back_ns: int  # training (or committing) again; 0: never
  back_how: str  # what the next life went on from, or who took its place
  code: int | None
  incarnation: int = 0  # 0: it had not begun a recorded step
  stopped: str = ""  # the reason, if it ended in good order
  shard: int | None = None  # of the syncer, if it has several


@dataclasses.dataclass(slots=True)
class LearnerTime:
  """One learner's time over all sessions, in ns."""

  allocated_ns: int = 0
  spent_ns: dict[str, int] = dataclasses.field(  # in goodput, or by cause
    default_factory=lambda: dict.fromkeys(_USES, 0)
  )
  spans: list[Span] = dataclasses.field(default_factory=list)
  left_ns: int = 0  # when it left on request; 0: it did not
  bounds: Bounds = ALWAYS  # time outside of them is not booked


@dataclasses.dataclass(slots=True)
class Accounting:
  """The time of a whole run."""

  origin_ns: int  # Unix time of the first process start
  end_ns: int
  learners: dict[int, LearnerTime]
  deaths: list[Death]
  spent_ns: dict[str, int]  # of all learners
  goodput: float | None  # None: nothing was allocated
  badput: dict[str, float]
  uptime: float | None  # None: no step was ever dispatched
  wall_ns: int  # of all sessions
  begin_ns: int = 0  # of a window of rounds; 0: it begins with the run


def account(run: Run) -> Accounting:
  """The accounting of a run."""
  return account_within(run, ALWAYS, {})


def account_within(
  run: Run, bounds: Bounds, own: Mapping[int, Bounds]
) -> Accounting:
  """The same within some bounds; a learner's `own` lie between its steps."""
  ends = [_session_end(run, i) for i in range(len(run.sessions))]
  times, deaths = {}, list(_syncer_deaths(run))
  for learner in _learners(run):
    time = LearnerTime(bounds=own.get(learner, bounds))
    for i, end_ns in enumerate(ends):
      deaths += _account_session(run, i, end_ns, learner, time)
    time.spent_ns[OTHER] = time.allocated_ns - sum(time.spent_ns.values())
    if bounds != ALWAYS:
      time.spans = _clipped(time.spans, time.bounds)
    lives = run.learners.get(learner, [])
    lived = any(bounds.within(x.started_ns, x.last_ns) for x in lives)
    if bounds == ALWAYS or time.allocated_ns or lived:
      times[learner] = time
  deaths = [death for death in deaths if bounds.holds(death.at_ns)]
  spent_ns = {
    use: sum(time.spent_ns[use] for time in times.values()) for use in _USES
  }
  allocated_ns = sum(spent_ns.values())
  shares = {x: ns / allocated_ns for x, ns in spent_ns.items() if allocated_ns}
  starts = [session.started_ns for session in run.sessions]
  wall_ns = sum(map(bounds.within, starts, ends))
  return Accounting(
    origin_ns=min(starts, default=0),
    end_ns=bounds.clip(max(ends, default=0)),
    learners=times,
    deaths=sorted(deaths, key=lambda death: death.at_ns),
    spent_ns=spent_ns,
    goodput=shares.pop(GOODPUT, None),
    badput=shares,
    uptime=_uptime(times.values(), wall_ns),
    wall_ns=wall_ns,
    begin_ns=max(bounds.begin, 0),
  )


def _clipped(spans: Iterable[Span], bounds: Bounds) -> list[Span]:
  """What of these spans lies within some bounds."""
  return [
    Span(x.kind, bounds.clip(x.begin_ns), bounds.clip(x.end_ns), x.steps)
    for x in spans
    if bounds.within(x.begin_ns, x.end_ns)
  ]


def count_starts(run: Run, learner: int) -> int:
  """Its lives, and its processes that failed before they wrote an event log."""
  lives = run.learners.get(learner, [])
  bounds = run.window.bounds if run.window else ALWAYS
  failed = [
    process
    for session in run.sessions
    for process in session.processes
    if process.who == f"learner {learner}" and process.failed
    if bounds.holds(process.started_ns)
    if not any(life.process is process for life in lives)
  ]
  return len(lives) + len(failed)


def _learners(run: Run) -> list[int]:
  """Everybody with a tape or a process."""
  processes = itertools.chain(*(session.processes for session in run.sessions))
  hits = (re.fullmatch(r"learner (\d{1,6})", p.who) for p in processes)
  return sorted({*run.learners, *(int(match[1]) for match in hits if match)})


def _lives(run: Run, i: int) -> list[LearnerLife]:
  """The lives of all learners in a session."""
  lives = itertools.chain(*run.learners.values())
  return [life for life in lives if life.session == i]


def _session_end(run: Run, i: int) -> int:
  """When a session ended, by its tapes or its failure. Unix ns."""
  session, lives = run.sessions[i], _lives(run, i)
  last = [life.last_ns for life in run.syncer.lives if life.session == i]
  if session.status == Status.COMPLETED:
    # Only a step that was under way still counts.
    last += [int(life.end_ns[-1]) for life in lives if life.steps]
  else:
    last += [life.last_ns for life in lives]
  if session.status == Status.FAILED or not last:
    # Nobody may have been left to record anything.
    last.append(session.ended_ns)
  return max([session.started_ns, *last])


# --- One learner, one session -----------------------------------------------


def _account_session(
  run: Run, i: int, end_ns: int, learner: int, time: LearnerTime
) -> Iterator[Death]:
  """Books a learner's time in a session, and yields its deaths."""
  lives = [life for life in _lives(run, i) if life.learner == learner]
  who = f"learner {learner}"
  processes = [p for p in run.sessions[i].processes if p.who == who]
  started = [p.started_ns for p in (*processes, *(x.process for x in lives))]
  if not started:
    return
  begin_ns, stepped = min(started), count_steps(lives)
  last, early = None, False
  if stepped:
    last = stepped[-1][0]
    failed = last.process.failed and last.process.exited_ns <= end_ns
    missing = failed or run.sessions[i].status == Status.COMPLETED
    early = run.ended_early(last, missing, end_ns)
  if early and _was_asked(last):  # it left on request, for good
    end_ns = time.left_ns = last.last_ns
  end_ns = max(end_ns, begin_ns)
  time.allocated_ns += time.bounds.within(begin_ns, end_ns)
  cause, at_ns = PROGRAM_STARTUP, begin_ns
  largest = max((life._samples for life in lives), default=0)
  full_batch = count_full_batch(run.config, learner, largest)
  successors = [life for life, _ in stepped[1:]]
  for (life, kept), after in itertools.zip_longest(stepped, successors):
    _account_life(time, life, kept, cause, at_ns, full_batch)
    at_ns, cause = int(life.end_ns[kept - 1]), RECOVERY
    if after and _left(life, after):  # it had no part until it came back
      at_ns, cause = after.process.started_ns, PROGRAM_STARTUP
      time.allocated_ns -= time.bounds.within(life.last_ns, at_ns)
    elif after or (early and not _was_asked(life)):
      yield _death(learner, life.process, after, life)
  if last is None or (early and not _was_asked(last)):
    time.spent_ns[cause] += time.bounds.within(at_ns, end_ns)
    kind = "start" if last is None else "dead"
    time.spans.append(Span(kind, at_ns, end_ns))
  lived = [life.process for life, _ in stepped]
  for process in processes:  # those that ended before their first step
    at_ns = process.exited_ns
    if process not in lived and process.failed and at_ns <= end_ns:
      later = (life for life, _ in stepped if life.started_ns > at_ns)
      yield _death(learner, process, next(later, None))


def _death(
  learner: int,
  process: Process,
  after: LearnerLife | None,
  life: LearnerLife | None = None,
) -> Death:
  """The end of a process, and of the life in it if that had stepped."""
  return Death(
    learner,
    at_ns=process.exited_ns or life.last_ns,
    # When the next life's first step began, compiled.
    back_ns=int(after.begin_ns[0] + _excess_ns(after)[0]) if after else 0,
    back_how=after.source if after else "",
    code=process.code,
    incarnation=life.incarnation if life else 0,
    stopped=life.stopped if life else "",
  )


def count_steps(lives: list[LearnerLife]) -> list[tuple[LearnerLife, int]]:
  """The lives that stepped, and how many steps of each count.

  Once a later life has joined, an earlier one that is still there does not.
  """
  stepped: list[tuple[LearnerLife, int]] = []
  joined_ns: int | None = None
  for life in reversed([life for life in lives if life.steps]):
    kept = life.steps
    if joined_ns is not None:
      kept = int(np.searchsorted(life.end_ns, joined_ns, side="right"))
    if kept:
      stepped.insert(0, (life, kept))
    joined_ns = min(joined_ns or life.joined_ns, life.joined_ns)
  return stepped


def _left(life: LearnerLife, after: LearnerLife) -> bool:
  """Whether a life ended on request, and nobody had taken its place."""
  return _was_asked(life) and life.last_ns <= after.process.started_ns


def _was_asked(life: LearnerLife) -> bool:
  """Whether a life stopped in good order, and not because of its updates."""
  faulty = life.stopped.startswith((*blockages.REASONS, DISMISSED))
  return bool(life.stopped) and not faulty


def _account_life(
  time: LearnerTime,
  life: LearnerLife,
  kept: int,
  cause: str,
  at_ns: int,
  full_batch: int,
) -> None:
  """Books a life's first `kept` steps, and for `cause` the time before them."""
  first_ns = int(life.begin_ns[0])
  time.spent_ns[cause] += time.bounds.within(at_ns, first_ns)
  start_ns = min(max(life.process.started_ns, at_ns), first_ns)
  if cause == RECOVERY and start_ns > at_ns:
    time.spans.append(Span("dead", at_ns, start_ns))
  time.spans.append(Span("start", start_ns, first_ns))
  if (sums := life._sums) is not None:
    time.spent_ns[GOODPUT] += sum_goodput_ns(
      sums.goodput_ns, sums.samples / sums.steps, full_batch
    )
    time.spent_ns[cause] += sums.first_excess_ns
    time.spent_ns[STALL] += sums.stall_ns
    time.spent_ns[EXCHANGE] += sums.exchange_ns
    time.spent_ns[WAITING] += sums.waiting_ns
    return
  first, end = np.searchsorted(life.end_ns[:kept], time.bounds, side="right")
  steps, excess_ns = slice(int(first), int(end)), _excess_ns(life)
  exchange_ns = life.exchange_in_gap + life.exchange_in_step
  held_ns = life.gap_ns - life.exchange_in_gap
  time.spent_ns[GOODPUT] += sum_goodput_ns(
    (life.step_ns - excess_ns)[steps], life._step_samples[steps], full_batch
  )
  time.spent_ns[cause] += int(excess_ns[first : min(end, 1)].sum())
  time.spent_ns[STALL] += int(excess_ns[max(first, 1) : end].sum())
  time.spent_ns[EXCHANGE] += int(exchange_ns[steps].sum())
  time.spent_ns[WAITING] += int(held_ns[steps].sum())
  if first < end:
    time.spans += _step_spans(life, steps, excess_ns[steps])


def _excess_ns(life: LearnerLife) -> np.ndarray:
  """Each step's time, `[steps]`, that went to compilation or a stall."""
  if life._sums is not None:
    return np.array([life._sums.first_excess_ns])
  steps_ns = life.step_ns.tolist()
  return np.array(totals.find_excess_ns(steps_ns, steps_ns[1:]), np.int64)


def _step_spans(
  life: LearnerLife, steps: slice, excess_ns: np.ndarray
) -> Iterator[Span]:
  """The spans of unbroken runs of steps, and of what lies between them."""
  begin, end = life.begin_ns[steps], life.end_ns[steps]
  held_ns = life.gap_ns[steps]
  gap_min_ns = np.maximum((end - begin) // 20, 1)
  breaks = held_ns > gap_min_ns
  breaks[1:] |= excess_ns[1:] > 0
  breaks[0] = True
  first = np.flatnonzero(breaks).tolist()
  for a, b in itertools.pairwise([*first, len(begin)]):
    begin_ns, cut_ns = int(begin[a]), int(begin[a] + excess_ns[a])
    if held_ns[a] > gap_min_ns[a]:
      yield Span("held", begin_ns - int(held_ns[a]), begin_ns)
    if excess_ns[a]:
      yield Span("stall" if steps.start + a else "start", begin_ns, cut_ns)
    yield Span("step", cut_ns, int(end[b - 1]), b - a)


# --- The syncer, and everybody ------------------------------------------------


def _syncer_deaths(run: Run) -> Iterator[Death]:
  schedule, shards = make_schedule(run.config.sync), run.config.syncer.shards
  sharded = any(life.shard for life in run.syncer.lives)
  for life, after in run.syncer.successions():
    if life is None or life.stopped or life.session != after.session:
      continue
    commits_ns = [
      round_.committed_ns
      for t, round_ in run.syncer.rounds.items()
      if schedule.shard(t, shards) == life.shard
    ]
    was, heir = life.process, after.process.who
    taken = was.who and heir not in ("", was.who)
    yield Death(
      learner=None,
      at_ns=was.exited_ns or life.last_ns,
      back_ns=min((x for x in commits_ns if x > after.started_ns), default=0),
      back_how=f"by {heir}" if taken else "",
      code=was.code,
      incarnation=life.incarnation,
      shard=life.shard if sharded else None,
    )


def _uptime(times: Iterable[LearnerTime], wall_ns: int) -> float | None:
  """The share of the wall-clock time in which the timeline shows a step."""
  spans = [x for time in times for x in time.spans if x.kind == "step"]
  if not (spans and wall_ns):
    return None
  begin, end = np.array([(x.begin_ns, x.end_ns) for x in spans]).T
  return min(int(covered(begin, end)) / wall_ns, 1.0)


def covered(begin: np.ndarray, end: np.ndarray) -> float:
  """The length of a union of intervals, `[intervals]` both, in any order."""
  order = np.argsort(begin, kind="stable")
  begin, end = begin[order], end[order]
  # Each adds what reaches beyond all that began before it.
  reached = np.maximum.accumulate(np.concatenate((begin[:1], end)))[:-1]
  return np.maximum(end - np.maximum(begin, reached), 0).sum()
