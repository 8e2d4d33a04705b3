"""What a rehearsal measures, and the arithmetic on its observations.

Steps and copy times are the plan's, on the scaled clock. Bytes are true sizes.

Times run from a process's first request to the store. By then it has imported
its libraries and met the rest of its island. The train step compiles as in
production, in the background while the island waits for the run or downloads
the model. It takes the planned `--compile_s`, and counts as far as it delays
the island. `start` and `rejoin` report that background time as
`precompiling_copies`. Any other compiling takes this machine's unscaled time,
so it is left out and reported as `compiling_copies`.
"""

import bisect
import dataclasses
import itertools
import math
import statistics
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from ddiloco._rehearsal import server
from ddiloco._rehearsal.program import Step
from ddiloco.live._store import parts
from ddiloco.protocol import keys
from ddiloco.protocol.messages import Commit


@dataclasses.dataclass(frozen=True)
class Start:
  """From the syncer's first request until every island has been merged."""

  copies: float
  compiling_copies: float  # that were left out of these; see `split_compiling`
  precompiling_copies: float  # in which islands compiled in the background
  creating_copies: float  # until commit 0 was stored
  downloaded_copies: float  # of parameters, by the island that read most


@dataclasses.dataclass(frozen=True)
class Steady:
  """One interval of H global steps without faults."""

  rounds_per_step: float
  merged_share: float
  step_stretch: float  # measured step time of the fastest island over planned
  requests_per_round: float


@dataclasses.dataclass(frozen=True)
class Takeover:
  """The syncer is killed while a standby waits."""

  killed_at_round: int
  exit_code: int
  epochs: tuple[int, int]  # of the killed syncer and of its successor
  steps: float  # from the end of the lease to the successor's first commit
  steps_after_claim: float  # of them, after it had claimed the lease
  steps_without_commit: float  # the lease included
  rounds_per_step_after: float  # in the next interval, while it loads fragments


@dataclasses.dataclass(frozen=True)
class Rejoin:
  """The island of two processes is killed and started again."""

  killed_at_round: int
  exit_codes: tuple[int, ...]
  rounds_missed: int
  copies: (
    float  # from its first request until a commit counts its new incarnation
  )
  compiling_copies: float  # that were left out of these; see `split_compiling`
  precompiling_copies: float  # in which it compiled in the background
  downloaded_copies: float  # of parameters and steps
  optimizer_restored: bool
  optimizer_from: str  # "checkpoint", "peer" or "nowhere"
  optimizer_steps_lost: int
  merged_rounds_share: float  # of the rounds of the next interval
  others_steps_lost: int  # while it was away, by the island that lost most
  others_pace: float  # their steps meanwhile, relative to the steady interval


@dataclasses.dataclass(frozen=True)
class Restart:
  """The requests of a run that is started again at some round."""

  round: int
  requests_per_start: int  # distinct ones until the first commit, but parts
  requests_per_round: float
  history_pages: int  # of listings of commit/ and tape/


@dataclasses.dataclass
class Measures:
  """The stages that were completed."""

  start: Start | None = None
  steady: Steady | None = None
  takeover: Takeover | None = None
  rejoin: Rejoin | None = None
  young: Restart | None = None
  aged: Restart | None = None
  needless_takeovers: int | None = None  # from a syncer that was alive
  cpu_busy: dict[str, float] = dataclasses.field(default_factory=dict)
  failure: str = ""  # why the other stages were not completed


def steps_between(steps: Sequence[Step], begin_s: float, end_s: float) -> float:
  """The steps in a stretch of time; those at its ends count in part."""
  ends = [step.end_s for step in steps]

  def done(time_s: float) -> float:
    count = bisect.bisect(ends, time_s)
    if count in (0, len(ends)):
      return count
    return count + (time_s - ends[count - 1]) / (ends[count] - ends[count - 1])

  return done(end_s) - done(begin_s)


def steps_lost(steps: Sequence[Step], begin_s: float, end_s: float) -> int:
  """The whole steps that would have fitted into pauses in a stretch of time."""
  ends = [step.end_s for step in steps]
  usual_s = statistics.median(b - a for a, b in itertools.pairwise(ends))
  within = [begin_s, *(x for x in ends if begin_s < x < end_s), end_s]
  gaps_s = (b - a for a, b in itertools.pairwise(within))
  return sum(max(int(gap_s / usual_s) - 1, 0) for gap_s in gaps_s)


def covered_s(
  spans: Iterable[tuple[float, float]], begin_s: float, end_s: float
) -> float:
  """How much of a stretch of time lies in at least one of the spans."""
  total_s = 0.0
  for first_s, last_s in sorted(spans):
    if (more_s := min(last_s, end_s) - max(first_s, begin_s)) > 0:
      total_s, begin_s = total_s + more_s, last_s
  return total_s


class CompileTime(NamedTuple):
  """A time in which a process traced, lowered or compiled a program."""

  begin_s: float
  end_s: float
  ahead: bool  # in a learner's background thread, while it joined


def split_compiling(
  spans: Sequence[CompileTime], begin_s: float, end_s: float
) -> tuple[float, float]:
  """Returns the seconds of compiling to leave out of a join, and those ahead.

  The planned compile time passes ahead of the first step, and counts as in the
  plan. Whatever else the stand-in and the syncer compile takes this machine's
  time, which no clock scales, so it is left out.
  """
  ahead = [x[:2] for x in spans if x.ahead]
  all_s = covered_s([x[:2] for x in spans], begin_s, end_s)
  other_s = all_s - covered_s(ahead, begin_s, end_s)
  return other_s, covered_s(ahead, -math.inf, end_s)


def merged_tokens(commits: Iterable[Commit], fragments: int) -> float:
  """The tokens that commits have merged, averaged over the fragments."""
  counted = (item for commit in commits for item in commit.counted)
  return sum(x.tokens for c in counted for x in c.contributions) / fragments


def downloaded(
  requests: Iterable[server.Request], actor: str, folder: str, kind: str = ""
) -> float:
  """The bytes that an actor read from a folder, in keys that contain `kind`."""
  return sum(
    x.charged
    for x in requests
    if (x.actor, x.method) == (actor, "GET")
    and x.name.removeprefix(parts.ROOT).startswith(folder)
    and kind in x.name
  )


def distinct_requests(requests: Iterable[server.Request]) -> int:
  """The requests that are not for parts; a repeated poll counts once."""
  return len(
    {
      (x.actor, x.method, x.name, x.after)
      for x in requests
      if not x.name.startswith(parts.ROOT)
    }
  )


def history_pages(requests: Iterable[server.Request]) -> int:
  """The pages of listings that grow with the age of a run."""
  return sum(
    x.method == server.LIST
    and any(
      x.name.startswith(folder) or folder.startswith(x.name)
      for folder in (keys.COMMITS, keys.TAPES)
    )
    for x in requests
  )
