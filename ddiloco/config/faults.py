"""The fault script: what fails, when, and for how long.

A script is text or JSON. `at` is a time since the run's start, or the first
commit that reaches a round.

In live runs and simulations:

  kill   SIGKILL. The process restarts after `for`, or after the usual delay.
  pause  SIGSTOP, and SIGCONT after `for`.
  slow   The learner is slower by the factor; without `for`, until the end.
  stop   The process stops cleanly. Only a later start brings a learner back.
  start  The learner starts. Unless a stop comes first, it is absent until then.

Only in simulations:

  shrink     The learner loses one of its slices.
  partition  The process's requests to the exchange are dropped.
  clog       Its requests are held back, and then delivered all at once.
  hang       Its next step or merge does not finish, but all else goes on.
  jump       Its clock moves forward by `for`.
  nan        The learner's next update is not finite.
  outlier    Its next update is multiplied by the factor; with `for`, all are.
  layout     Its next update has a different fragment layout.
  outdated   Its next update is based on an outdated version.
  rival      A second syncer also believes that it is the active one.
  outage     No process can reach the exchange.
  full       The exchange refuses writes.

A simulation's script can also change H, as `ddiloco steer` does in a live run:
'at round 96 steer syncer to interval_steps=48'.
"""

import dataclasses
import itertools
import re
from collections.abc import Iterable, Iterator, Sequence
from fractions import Fraction
from typing import Any

from ddiloco.config import spelling
from ddiloco.config.types import SECOND_NS

PRESENCE = ("start", "stop")  # the kinds that change who is there
FACTOR_MAX = 1_000_000_000  # in thousandths
LIMIT = 2**63  # Of rounds, learners and nanoseconds.


@dataclasses.dataclass(frozen=True, slots=True)
class Kind:
  """A kind of fault: whom it may hit, its fields, and who can perform it."""

  actors: tuple[str, ...]
  span: str = "refused"  # The field `for`: refused, optional or required.
  has_factor: bool = False
  live: bool = True  # False: only a simulation can.


_ROLES = ("learner", "syncer")

KINDS = {
  "kill": Kind(_ROLES, span="optional"),
  "pause": Kind(_ROLES, span="required"),
  "slow": Kind(("learner",), span="optional", has_factor=True),
  "stop": Kind(_ROLES),
  "start": Kind(("learner",)),
  "shrink": Kind(("learner",), span="required", live=False),
  "partition": Kind(_ROLES, span="required", live=False),
  "clog": Kind(_ROLES, span="required", live=False),
  "hang": Kind(_ROLES, span="required", live=False),
  "jump": Kind(_ROLES, span="required", live=False),
  "nan": Kind(("learner",), live=False),
  "outlier": Kind(("learner",), span="optional", has_factor=True, live=False),
  "layout": Kind(("learner",), live=False),
  "outdated": Kind(("learner",), live=False),
  "rival": Kind(("syncer",), span="optional", live=False),
  "outage": Kind(("exchange",), span="required", live=False),
  "full": Kind(("exchange",), span="required", live=False),
}
STEER = "steer"  # It is no failure, so nobody draws it from `KINDS`.
_SCRIPTED = KINDS | {STEER: Kind(("syncer",), live=False)}


@dataclasses.dataclass(frozen=True, slots=True)
class Fault:
  """One record of the script. Exactly one of `at_round`, `at_ns` is given.

  Raises `ValueError` if the fields contradict each other.
  """

  at_round: int | None
  at_ns: int | None
  who: str  # learner | syncer | exchange
  learner: int | None
  what: str
  for_ns: int | None = None
  factor_permille: int | None = None  # 3000: three times slower
  shard: int = 0  # of the syncer
  interval_steps: int | None = None  # the H to steer to

  def __post_init__(self):
    """Refuses what no run could perform."""
    kind = _SCRIPTED.get(self.what)
    if kind is None:
      kinds = ", ".join(_SCRIPTED)
      raise ValueError(f"unknown kind {self.what!r}; the kinds are {kinds}")
    if self.who not in kind.actors:
      raise ValueError(
        f"{self.what} of {self.who!r}; it applies to {' or '.join(kind.actors)}"
      )
    if (self.learner is None) == (self.who == "learner"):
      raise ValueError(f"{self.who} with learner number {self.learner}")
    if (self.at_round is None) == (self.at_ns is None):
      raise ValueError("'at' needs either a round or a time")
    if (self.what == STEER) != (self.interval_steps is not None):
      raise ValueError(
        "a new H is written as 'at round 96 steer syncer to interval_steps=48'"
      )
    self._check_amounts(kind)

  def _check_amounts(self, kind: Kind) -> None:
    for name, value in (
      ("the round", self.at_round),
      ("the time", self.at_ns),
      ("the learner", self.learner),
      ("the shard", self.shard),
    ):
      if value is not None and not 0 <= value < LIMIT:
        raise ValueError(f"{name} is {value}; it must be from 0 to 2**63 - 1")
    if self.for_ns is None and kind.span == "required":
      raise ValueError(f"{self.what} needs 'for', as in 'for 2s'")
    if self.for_ns is not None and kind.span == "refused":
      raise ValueError(f"{self.what} takes no 'for'")
    if self.for_ns is not None and not 0 < self.for_ns < LIMIT:
      raise ValueError(f"'for' is {self.for_ns} ns; it must be positive")
    if self.factor_permille is None and kind.has_factor:
      raise ValueError(f"{self.what} needs a factor, as in 'by 3x'")
    if self.factor_permille is not None and not kind.has_factor:
      raise ValueError(f"{self.what} takes no factor")
    if kind.has_factor and not 1000 < self.factor_permille <= FACTOR_MAX:
      raise ValueError(
        f"the factor is {self.factor_permille} / 1000; it must be above 1 and"
        f" at most {FACTOR_MAX // 1000}"
      )

  @property
  def by_round(self) -> bool:
    """Whether it is due at a round, and not at a time."""
    return self.at_round is not None

  @property
  def moment(self) -> int:
    """When it is due: the round, or the time in ns."""
    return self.at_round if self.by_round else self.at_ns

  @property
  def actor(self) -> str:
    """The name: 'learner 1', 'syncer', 'syncer 1' or 'exchange'."""
    number = self.shard or None if self.learner is None else self.learner
    return self.who if number is None else f"{self.who} {number}"


FORMS = (
  "'at round 60 kill learner 1 for 5s', 'at 12.5s pause syncer for 2s',"
  " 'at 3s slow learner 2 by 3x for 10s', 'at round 100 stop learner 2',"
  " 'at round 40 start learner 3', separated by ';'; or a JSON list of"
  ' {"at": {"round": 60}, "who": "learner 1", "what": "kill", "for": {"s": 5}},'
  ' where "at" may be {"s": 12.5} and slow has "factor": 3'
)
_UNITS_NS = {
  "ns": 1,
  "us": 1_000,
  "ms": 1_000_000,
  "s": SECOND_NS,
  "m": 60 * SECOND_NS,
  "h": 3600 * SECOND_NS,
}
_TEXT = re.compile(
  r"at (?:round (\S+)|(\S+)) (\S+) (learner \S+|syncer [0-9-]\S*|\S+)"
  r"(?: by (\S+))?(?: for (\S+))?"
  r"(?: to (?:sync\.)?interval_steps ?= ?(\S+))?"
)
# From # or // to the end of the line, unless that is inside a JSON string.
# Bounded, as exponents could be huge.
_NUMBER = re.compile(r"-?[0-9]{1,20}(\.[0-9]{1,20})?([eE][+-]?[0-9]{1,2})?")


# --- Two forms ----------------------------------------------------------------


def parse(text: str) -> tuple[Fault, ...]:
  """Reads a script in its text form, or as JSON if it starts with a bracket.

  Comments, a byte order mark and letter case are ignored.
  `ValueError` names the record, counted from 1, and the accepted forms.
  """
  try:
    records, to_line = spelling.split_fault_script(text)
  except ValueError as error:
    raise ValueError(f"{error}. Accepted: {FORMS}") from error
  faults = []
  for number, record in enumerate(records, 1):
    try:
      faults.append(_fault(to_line(record)))
    except ValueError as error:
      raise ValueError(
        f"fault {number} ({record!r}): {error}. Accepted: {FORMS}"
      ) from error
  return tuple(faults)


def to_text(faults: Iterable[Fault]) -> str:
  """The script's text form; `parse` gives the same records back."""
  return "; ".join(map(spelling.to_line, to_json(faults)))


def to_json(faults: Iterable[Fault]) -> list[dict[str, Any]]:
  """The script as plain JSON values; `parse` reads their text."""
  records = []
  for fault in faults:
    at = {"round": fault.at_round} if fault.by_round else _seconds(fault.at_ns)
    record = {"at": at, "who": fault.actor, "what": fault.what}
    if fault.factor_permille is not None:
      whole, rest = divmod(fault.factor_permille, 1000)
      record["factor"] = fault.factor_permille / 1000 if rest else whole
    if fault.for_ns is not None:
      record["for"] = _seconds(fault.for_ns)
    if fault.interval_steps is not None:
      record["interval_steps"] = fault.interval_steps
    records.append(record)
  return records


def _fault(line: str) -> Fault:
  match = _TEXT.fullmatch(" ".join(line.lower().split()))
  if not match:
    raise ValueError(
      "it does not have the form 'at WHEN WHAT WHO [by Nx] [for T]' or 'at "
      "WHEN steer syncer to interval_steps=N'"
    )
  at_round, at, what, who, factor, span, interval = match.groups()
  role, _, number = who.partition(" ")
  if role not in ("learner", "syncer", "exchange"):
    raise ValueError(
      f"{who!r} is not a target; write 'learner 1', 'syncer' (or one of its "
      "shards, 'syncer 1') or 'exchange'"
    )
  if factor and not factor.endswith("x"):
    raise ValueError(f"{factor!r} is not a factor; write it as '3x' or '1.5x'")
  return Fault(
    at_round=_integer(at_round) if at_round else None,
    at_ns=_duration_ns(at) if at else None,
    who=role,
    learner=_integer(number) if role == "learner" else None,
    what=what,
    for_ns=_duration_ns(span) if span else None,
    factor_permille=_scaled(factor[:-1], 1000) if factor else None,
    shard=_integer(number) if number and role != "learner" else 0,
    interval_steps=_integer(interval) if interval else None,
  )


def _integer(text: str) -> int:
  # Without a suffix: after a round, "5m" is more likely a mistaken time.
  if text[-1:].isdigit():
    try:
      return spelling.whole_number(text)
    except ValueError:
      pass
  raise ValueError(f"{text!r} is not a whole number")


def _duration_ns(text: str) -> int:
  """'1.5s', '500ms', ... as nanoseconds, exactly."""
  amount = text.rstrip("abcdefghijklmnopqrstuvwxyz")
  unit = text[len(amount) :]
  if unit not in _UNITS_NS:
    raise ValueError(
      f"{text!r} is not a time; write a number and one of "
      f"{', '.join(_UNITS_NS)}"
    )
  return _scaled(amount, _UNITS_NS[unit])


def _scaled(amount: str, scale: int) -> int:
  """`amount * scale`, refused unless it is whole."""
  if not _NUMBER.fullmatch(amount):
    raise ValueError(f"{amount[:40]!r} is not a number of at most 20 digits")
  scaled = Fraction(amount) * scale
  if scaled.denominator != 1:
    raise ValueError(f"{amount} is finer than 1/{scale}")
  return int(scaled)


def _seconds(time_ns: int) -> dict[str, int | float]:
  """Seconds if a JSON number holds them exactly, else nanoseconds."""
  whole, rest = divmod(time_ns, SECOND_NS)
  seconds = time_ns / SECOND_NS if rest else whole
  exact = Fraction(repr(seconds)) * SECOND_NS == time_ns
  return {"s": seconds} if exact else {"ns": time_ns}


# --- Who is there: `start` and `stop` take turns ------------------------------


def absent_at_first(faults: Iterable[Fault]) -> bool:
  """Whether an actor with these faults joins only later."""
  changes = _in_order(faults)
  return bool(changes) and changes[0].what == "start"


def spans(faults: Iterable[Fault]) -> tuple[tuple[int, int], ...]:
  """When an actor is there, as [begin, end) in rounds or ns, ascending.

  Its faults are by rounds only, or by times only.
  """
  changes = _in_order(faults)
  moments = [] if absent_at_first(changes) else [0]
  moments += [change.moment for change in changes]
  return tuple(zip(moments[::2], [*moments[1::2], LIMIT], strict=False))


def _in_order(faults: Iterable[Fault]) -> list[Fault]:
  """The starts and stops of an actor.

  A round and a time cannot be compared: only one start and one stop can be at
  different clocks, the start first.
  """
  changes = [fault for fault in faults if fault.what in PRESENCE]
  if len({change.by_round for change in changes}) > 1:
    return sorted(changes, key=lambda change: change.what == "stop")
  return sorted(changes, key=lambda change: change.moment)


# --- Checking -----------------------------------------------------------------


def check(
  faults: Iterable[Fault],
  *,
  learners: int,
  stop_rounds: int | None,
  shards: int = 1,
  quorum: int = 1,
  live: bool = True,
) -> None:
  """Refuses a script that contradicts itself or the run.

  There can be so many `learners`, late joiners included, of which a round needs
  the `quorum`. A round and a time cannot be compared, so only contradictions
  between two rounds, or two times, are found. `ValueError` names the record,
  counted from 1.
  """
  faults = tuple(faults)
  able = [what for what, kind in _SCRIPTED.items() if kind.live or not live]

  def impossible() -> Iterator[tuple[Fault, str]]:
    for fault in faults:
      if fault.what == STEER and live:
        yield (
          fault,
          "only a simulation can; steer a live run with ddiloco steer",
        )
      if fault.what not in able:
        only = f"{fault.what}, only {', '.join(able)}"
        simulated = "a simulation can (ddiloco simulate)"
        yield fault, f"a live run cannot perform {only}; {simulated}"
      if fault.learner is not None and fault.learner >= learners:
        yield fault, f"the run's learners are 0 to {learners - 1}"
      if fault.shard >= shards:
        yield (
          fault,
          f"syncer.shards = {shards}: the shards are 0 to {shards - 1}",
        )
      if stop_rounds and (fault.at_round or 0) >= stop_rounds:
        yield fault, f"it never happens: the run ends at round {stop_rounds}"

  for fault, why in itertools.chain(
    impossible(),
    _contradictions(faults),
    _unreachable(faults, learners, quorum),
  ):
    number = 1 + next(i for i, other in enumerate(faults) if other is fault)
    raise ValueError(f"fault {number} ({to_text([fault])!r}): {why}")


def _contradictions(faults: Sequence[Fault]) -> Iterator[tuple[Fault, str]]:
  """Yields faults that clash with others of the same actor, and why."""
  for script in _by_actor(faults).values():
    for first, second in itertools.permutations(script, 2):
      if first.by_round == second.by_round and _overlap(first, second):
        already = f"{first.what} by {to_text([first])!r}"
        yield second, f"{second.actor} is already affected by {already}"
    changes = _in_order(script)
    for before, after in itertools.pairwise(changes):
      if before.what == after.what:
        yield after, f"{after.actor} is already told to {after.what}"
      if (before.by_round, before.moment) == (after.by_round, after.moment):
        both = f"{before.what} and to {after.what}"
        yield after, f"{after.actor} is told to {both} at once"
    for fault in script:
      stays = spans(c for c in changes if c.by_round == fault.by_round)
      # Of a start and a fault at one moment, nobody knows which comes first.
      if fault.what in PRESENCE or any(
        (not begin or begin < fault.moment) and fault.moment < end
        for begin, end in stays
      ):
        continue
      later = any(begin >= fault.moment for begin, _ in stays)
      why = "absent until started" if later else "stopped and not started again"
      yield fault, f"{fault.actor} is {why}"


def _overlap(first: Fault, second: Fault) -> bool:
  """Whether the second fault begins while the first, a like one, lasts."""
  span = 0 if first.by_round or first.what == "jump" else first.for_ns or 0
  if first.what == "slow" and first.for_ns is None:
    span = LIMIT
  down = {first.what, second.what} <= {"kill", "pause", "stop"}
  # Islands have many slices; who is there is looked at as a whole.
  same = first.what == second.what not in ("shrink", *PRESENCE)
  gap = second.moment - first.moment
  return (down or same) and (gap == 0 or 0 < gap < span)


def _unreachable(
  faults: Sequence[Fault], learners: int, quorum: int
) -> Iterator[tuple[Fault, str]]:
  """Yields `start` faults at rounds that too few learners can reach."""
  changes = [
    fault
    for fault in faults
    if fault.what in PRESENCE and fault.by_round and fault.who == "learner"
  ]
  lives = list(map(spans, _by_actor(changes).values()))
  for start in sorted(changes, key=lambda fault: fault.moment):
    t = start.moment
    present = learners - len(lives)
    present += sum(any(a < t <= b for a, b in stays) for stays in lives)
    if start.what == "start" and t and present < quorum:
      yield (
        start,
        f"it never happens: a round needs {quorum} learners, and only "
        f"{present} are running to reach it. Start it at a time, such as 'at "
        "5s', or lower sync.quorum_min",
      )


def _by_actor(faults: Iterable[Fault]) -> dict[str, list[Fault]]:
  by_actor: dict[str, list[Fault]] = {}
  for fault in faults:
    by_actor.setdefault(fault.actor, []).append(fault)
  return by_actor
