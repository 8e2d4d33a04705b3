"""State, events and commands of the syncer's machine.

Times are of the syncer's own monotonic clock. Norms are integers of 1e-9 so
that no float decides control flow.
"""

import bisect
import itertools
import operator
from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from ddiloco.config.types import Refusal
from ddiloco.protocol import sorted_tuples
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.messages import (
  AnswerHeader,
  Change,
  Commit,
  Contribution,
  Counted,
  Course,
  FragmentState,
  Health,
  Refused,
  Scale,
  Throttle,
  Timing,
  Training,
)
from ddiloco.protocol.pace import STEADY, Pace
from ddiloco.protocol.rounds import Rounds, Upcoming
from ddiloco.protocol.rules import Rules, Stop, StopRequested, Tick
from ddiloco.protocol.verdict import Verdict
from ddiloco.protocol.wire import Frozen


class LearnerView(Frozen):
  """The newest life of one learner, as the syncer knows it."""

  learner: int
  incarnation: int
  changed_ns: int  # when any of its objects last changed
  beat: int = 0
  left: bool = False
  step_ns: int = 0
  fetch_ns: int = 0
  steps: int = 0
  tokens: int = 0
  earlier_tokens: int = 0
  timing: Timing | None = None


class Answer(Frozen):
  """One attempt of a learner at an open round."""

  id: AnswerId
  contributions: tuple[Contribution, ...]
  arrived_ns: int
  # When it was found to be valid: fetched, checksums right, finite, no
  # outlier. 0: not yet.
  checked_ns: int = 0
  final: bool = False  # it holds the learner's last step of the run
  training: Training = Training()
  # Of each fragment, once it has been inspected. It is held until it is valid.
  scales: tuple[Scale, ...] = ()
  loss: int = 0  # unused; `training` has the loss
  excess_permille: int = 0  # of an outlier; see `Conduct`
  by_peak: bool = False
  exempt: bool = False  # see `AnswerHeader`
  verdict: Verdict = Verdict()  # once its round has closed
  model_norms: tuple[int, ...] = ()  # see `AnswerChecked`


class RoundView(Frozen):
  """An uncommitted round that has an answer. A time of 0 means: not yet."""

  round: int
  answers: tuple[Answer, ...] = ()  # by learner; newest checked or in check
  refused: tuple[Refused, ...] = ()
  tried: tuple[AnswerId, ...] = ()
  first_ns: int = 0  # arrival of the first valid answer
  quorum_ns: int = 0  # when the K-th was checked
  grace_ns: int = 0
  closed_ns: int = 0
  late_ns: int = 0  # how long after it was due
  merged: tuple[FragmentState, ...] = ()
  writing_ns: int = 0  # since when its commit is written
  outliers: tuple[Answer, ...] = ()  # that were left out when it closed
  representative: bool = False  # it merges most of the trusted learners
  rule_state: str = ""  # of a user's rule, when the round closed
  held_ns: int = 0  # since when its held updates have waited for others

  def list_answers(self, learner: int) -> tuple[Answer, ...]:
    """Returns one learner's attempts."""
    return sorted_tuples.find(self.answers, learner, _sender)

  def has_valid(self, count: int) -> bool:
    """Whether so many learners have valid updates."""
    valid = filter(_checked_ns, self.answers)
    return len(list(itertools.islice(valid, count))) == count


_round, _learner = operator.attrgetter("round"), operator.attrgetter("learner")
_speed = operator.attrgetter("step_ns", "learner")
_id, _sender = operator.attrgetter("id"), operator.attrgetter("id.learner")
_checked_ns = operator.attrgetter("checked_ns")


class Requested(Frozen):
  """An event: these requests to change settings were found and checked."""

  after: int  # the number of the request before the first one
  last: int
  changes: tuple[Change, ...]  # the valid ones


class Question(Frozen):
  """What a user's rule was asked about. It is asked again if this changes."""

  round: int
  valid: tuple[AnswerId, ...]
  held: tuple[AnswerId, ...]
  live: tuple[int, ...]
  built_in: str  # the reason for the built-in rule's decision


class RuleReplied(Frozen):
  """An event: a user's rule has decided whether a round closes."""

  OPTIONAL = ("wait_ns", "state")
  round: int
  close: bool
  wait_ns: int = 0  # until it is asked again at the latest; 0: it has not said
  state: str | None = None  # None: as before


class SyncerState(Frozen):
  """Everything the syncer's decisions depend on."""

  epoch: int
  committed: int
  previous: str  # SHA-256 of the newest commit
  tokens: int
  fragments: tuple[FragmentState, ...]
  learners: tuple[LearnerView, ...]  # ascending
  norms: tuple[tuple[int, ...], ...]  # unused, and empty
  rounds: tuple[RoundView, ...] = ()  # ascending
  last_closed_ns: int = 0
  paced_ns: int = 0  # when it was due
  xi_quorum_ns: int = 0
  xi_sync_ns: int = 0
  commit_ns: int = 0  # what writing a commit takes, on average
  followed_ns: int = 0  # when another shard's commit was last seen
  stopping: str = ""
  done: bool = False
  course: Course = Course()  # of the newest commit
  requested: Requested | None = None  # for the next commit
  missed: tuple[int, ...] = ()  # learners that the last closing round lacked
  health: Health = Health()  # of the newest commit, with the requests since
  # Learners that a held update has waited for in vain, until they send one.
  absent: tuple[int, ...] = ()
  # The newest question to a user's rule, and the reply once that has come.
  question: Question | None = None
  reply: RuleReplied | None = None
  ask_again_ns: int = 0
  rule_state: str = ""  # as of that reply; "": the initial one
  rule_states: tuple[str, ...] = ()  # of all shards, as of the newest commit
  pace: Pace = STEADY  # as the newest commit has announced it
  throttle: Throttle | None = None  # of the newest commit, or the one underway
  least_grace_ns: int = 0  # 0 unless a synchronization takes over tau steps
  # `learners`, and the same from the fastest on, so that no event scans them.
  speed_index: tuple[tuple[LearnerView, ...], tuple[LearnerView, ...]] = (), ()
  upcoming: Upcoming = None  # as the newest commit has announced them
  announcing: Upcoming = None  # by the commit that is being written
  single_steps: bool = False  # see `Opened`

  def get_rounds(self, rules: Rules) -> Rounds:
    """The rounds after the newest commit."""
    return Rounds(rules.schedule, self.committed, self.upcoming)

  def live_views(self, now_ns: int, rules: Rules) -> list[LearnerView]:
    """The learners whose objects changed within `dead_after`.

    Nobody waits for an excluded learner, so it does not count as live.
    """
    return [v for v in self.learners if self.is_live(v, now_ns, rules)]

  def is_live(self, view: LearnerView, now_ns: int, rules: Rules) -> bool:
    """Whether a learner is among `live_views`."""
    if view.left or view.changed_ns <= now_ns - rules.dead_after_ns:
      return False
    records = sorted_tuples.find(self.health.learners, view.learner, _learner)
    return not (records and records[0].excluded)

  def live(self, now_ns: int, rules: Rules) -> tuple[int, ...]:
    """The live learners by their numbers."""
    return tuple([view.learner for view in self.live_views(now_ns, rules)])

  def step_ns(self, now_ns: int, rules: Rules) -> int:
    """xi_step: the fastest live learner's step time; 0 if unknown."""
    for view in self._sort_by_speed():
      if view.step_ns and self.is_live(view, now_ns, rules):
        return view.step_ns
    return 0

  def _sort_by_speed(self) -> tuple[LearnerView, ...]:
    learners, by_speed = self.speed_index
    if learners is self.learners:
      return by_speed
    return tuple(sorted(self.learners, key=_speed))

  def pace_ns(self, now_ns: int, rules: Rules) -> int:
    """The time of a global step: xi_step, unless H is changed or throttled."""
    return self.pace.scale(self.committed, self.step_ns(now_ns, rules))

  def round_view(self, t: int) -> RoundView | None:
    """The uncommitted round t, if it has an answer."""
    for view in self.rounds:
      if view.round == t:
        return view
    return None

  def learner_view(self, learner: int) -> LearnerView | None:
    """A learner, if it was ever heard of."""
    found = sorted_tuples.find(self.learners, learner, _learner)
    return found[0] if found else None

  def change_round(self, t: int, **changes: Any) -> "SyncerState":
    """The state with one round changed, or begun."""
    rounds = list(self.rounds)
    i = bisect.bisect_left(rounds, t, key=_round)
    if i == len(rounds) or rounds[i].round != t:
      rounds.insert(i, RoundView(t))
    rounds[i] = replace(rounds[i], **changes)
    return replace(self, rounds=tuple(rounds))

  def with_answers(
    self, view: RoundView, learner: int, answers: Iterable[Answer]
  ) -> "SyncerState":
    """The state with one learner's attempts at a round replaced."""
    own = tuple(sorted(answers, key=_id))
    answers = sorted_tuples.put(view.answers, learner, _sender, own)
    return self.change_round(view.round, answers=answers)

  def with_learner(self, view: LearnerView) -> "SyncerState":
    """The state with one learner's view replaced, or added."""
    by_speed = self._sort_by_speed()
    if old := self.learner_view(view.learner):
      by_speed = sorted_tuples.put(by_speed, _speed(old), _speed, ())
    by_speed = sorted_tuples.put(by_speed, _speed(view), _speed, (view,))
    learners = sorted_tuples.put(self.learners, view.learner, _learner, (view,))
    return replace(self, learners=learners, speed_index=(learners, by_speed))

  def heard(
    self, learner: int, incarnation: int, now_ns: int, **changes: Any
  ) -> "SyncerState":
    """Notes a sign of life; a new life keeps the tokens of those before."""
    view = self.learner_view(learner)
    if view is None or view.incarnation < incarnation:
      before = view.earlier_tokens + view.tokens if view else 0
      view = LearnerView(learner, incarnation, now_ns, earlier_tokens=before)
    for counter in ("steps", "tokens"):  # answers may arrive out of order
      if counter in changes:
        changes[counter] = max(changes[counter], getattr(view, counter))
    return self.with_learner(replace(view, changed_ns=now_ns, **changes))


# --- Events -----------------------------------------------------------------


class Opened(Frozen):
  """A life starts from the newest commit."""

  OPTIONAL = ("requested", "single_steps", "is_older")
  epoch: int
  commit: Commit
  digest: str
  requested: Requested | None = None
  single_steps: bool = False  # Its arrays cannot merge a round of several.
  is_older: bool = False  # Unused; event logs of earlier formats may have it.


class AnswerSeen(Frozen):
  """An answer's header is there and is a well-formed record."""

  key: AnswerId  # where it lay
  header: AnswerHeader


class AnswerGarbled(Frozen):
  """The object under a header's key is not a valid header."""

  key: AnswerId
  reason: Refusal


class AnswerChecked(Frozen):
  """An answer's parts were fetched and inspected; `reason` None: valid."""

  OPTIONAL = ("peaks", "model_norms")
  key: AnswerId
  reason: Refusal | None
  norms: tuple[int, ...]  # per fragment of the round, in 1e-9
  peaks: tuple[int, ...] = ()  # likewise; see `Scale`
  model_norms: tuple[int, ...] = ()  # likewise, of the fragments' weights


class MemberSeen(Frozen):
  """A member's record is new or has changed."""

  OPTIONAL = ("timing",)
  learner: int
  incarnation: int
  beat: int
  left: bool
  timing: Timing | None = None


class Measures(Frozen, omit_defaults=True):
  """Figures of a round's merge, which decide nothing. None: it is undefined."""

  # Of each counted update with the merged one, before the spectral step.
  cosines: tuple[float | None, ...] = ()
  merged_norm: float | None = None
  step_norm: float | None = None  # of the new minus the old parameters
  sampled: bool = False  # they are estimated from a sample of the values
  # What the outer step reports by name; see `figures`.
  figures: tuple[tuple[str, float | None], ...] = ()


class Merged(Frozen):
  """A round's new fragments are in the exchange."""

  OPTIONAL = ("measures",)
  round: int
  fragments: tuple[FragmentState, ...]
  measures: Measures | None = None


class Committed(Frozen):
  """The attempt to create a commit has ended: won or lost."""

  round: int
  won: bool
  digest: str


class Followed(Frozen):
  """Another shard has committed the round after the newest one."""

  commit: Commit
  digest: str


Event = (
  Opened
  | AnswerSeen
  | AnswerGarbled
  | AnswerChecked
  | MemberSeen
  | Merged
  | Committed
  | Followed
  | Requested
  | RuleReplied
  | Tick
  | StopRequested
)

# --- Commands ---------------------------------------------------------------


class Check(Frozen):
  """Fetch an answer's parts, verify and inspect them."""

  key: AnswerId


class AskRule(Frozen):
  """Ask the user's rule whether a round closes."""

  round: int


class Merge(Frozen):
  """Merge these answers, take the outer step, store the new fragments."""

  OPTIONAL = ("stretch_level",)
  round: int
  counted: tuple[Counted, ...]
  stretch_level: int = 0  # Only the tapes of formats before 17 have one.


class Drop(Frozen):
  """An answer held for merging is not wanted any more."""

  key: AnswerId


class WriteCommit(Frozen):
  """Create the commit of a round."""

  commit: Commit


class Sweep(Frozen):
  """Delete what retention no longer keeps."""

  commits: tuple[int, ...]
  states: tuple[tuple[int, int], ...]  # (version, fragment)
  answers: tuple[int, ...]  # rounds


class Snapshot(Frozen):
  """Record the run as of the commit of a round."""

  round: int
  learners: tuple[tuple[int, int], ...]  # (learner, life) of the live ones


Command = Check | AskRule | Merge | Drop | WriteCommit | Sweep | Snapshot | Stop
