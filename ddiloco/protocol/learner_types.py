"""State, events and commands of the learner's machine.

Times are of the learner's own monotonic clock.
"""

import math
from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from ddiloco.config.types import Anchor, Refusal
from ddiloco.protocol.blockages import Blockages
from ddiloco.protocol.data_order import Dealt, Reading
from ddiloco.protocol.messages import Closing, Contribution, Settings, Timing
from ddiloco.protocol.pace import STEADY, Pace
from ddiloco.protocol.rounds import Rounds, Upcoming
from ddiloco.protocol.rules import Rules, Stop, StopRequested, Tick
from ddiloco.protocol.wire import Frozen


class MergedUpdate(Frozen, array_like=True):
  """One fragment of an own update that a commit has merged."""

  version: int  # that it went into
  steps: int
  tokens: int
  last_step: int  # the newest own step that it had


class FragmentView(Frozen):
  """One fragment as this learner has it."""

  anchor: int  # the version last applied
  seen: int  # the newest version known to be committed
  epoch: int  # of the seen version: part of its object's key
  steps: int = 0  # own steps that the parameters have over the anchor (c_steps)
  tokens: int = 0  # c_tokens
  answered_step: int = 0  # own step of the last first answer for it, or 0
  # A peer's parameters: offering what they are away from its anchor would
  # count the peer's work twice. Until the next commit overwrites them.
  borrowed: bool = False
  merged_tokens: int = 0  # those of `tokens` that a commit has merged
  copied: tuple[int, int] | None = None  # only in format 12
  merged_steps: int = 0  # those of `steps` that a commit has merged
  sent_steps: int = 0  # those that the newest update has; 0: none was sent
  discarded: bool = False  # The next version drops them; see `unmerged`.
  lead: int = 0  # of the `Pace` when the anchor was applied
  merged_share: float = 0.0  # see `CommitSeen.shares`
  last_merge: MergedUpdate | None = None  # with steps; see `final`


class OpenAnswer(Frozen):
  """An answer whose round is not committed yet."""

  round: int
  attempts: int
  sent_ns: int  # when the newest one was offered
  contributions: tuple[Contribution, ...]  # of the newest attempt
  held: tuple[int, ...] = ()  # the attempts that encoded an update still kept
  withheld: bool = False  # the learner refused the newest, and never sent it
  final: bool = False  # the newest was sent after the learner's last step


class LearnerState(Frozen):
  """Everything the learner's decisions depend on."""

  learner: int
  incarnation: int
  base: int  # the newest commit this life joined at, in inner steps
  next_sample: int
  seen: int  # the newest commit seen
  run_tokens: int  # of the whole run, as that commit says
  newest_ns: int  # when the newest commit seen was due to be seen
  fragments: tuple[FragmentView, ...]
  step: int = 0  # own inner steps of this life
  stepping: bool = False
  tokens: int = 0  # of this life
  samples: int = 0  # that the island takes per inner step at most; 0: all
  fetching: tuple[tuple[int, int], ...] = ()  # (round, since when)
  fetched: tuple[int, ...] = ()  # rounds here, not applied yet
  answers: tuple[OpenAnswer, ...] = ()
  # Answers on their way to the store: (round, attempt, since when).
  writing: tuple[tuple[int, int, int], ...] = ()
  # How many of them the uplink carries without a queue; a guess at first.
  at_once: int = 2
  crowded_ns: int = 0  # when there were last too many
  write_ns: int = 0  # what one takes that is alone
  paced_step: int = 0  # own step of the last first answer, or the start
  came_late: bool = False  # the last decided answer was not counted
  # Moving average of the rounds that count this learner.
  heard_permille: int = 1000
  step_ns: int = 0  # moving average; 0 before the first step
  fastest_ns: int = 0  # the fastest learner's, as the newest commit says
  fetch_ns: int = 0  # moving average of commit seen to fetched
  # From offering an answer that is just in time to seeing its commit.
  trip_ns: int = 0
  step_started_ns: int = 0
  waiting_since_ns: int = 0  # 0: not held by `wait`
  diverged: int = 0  # rounds in a row whose answers were not finite
  # Peers that wait for its state: (recipient, nonce, commit it must have seen).
  asked: tuple[tuple[int, str, int], ...] = ()
  giving: tuple[str, ...] = ()  # transfers on their way to the store, by nonce
  marked: bool = False  # the newest commit asks for a snapshot not taken yet
  stopping: str = ""  # the reason, once asked to stop
  done: bool = False
  closing: Closing | None = None  # the run's last rounds, once announced
  settings: Settings = ()  # in force, and different from this life's config
  mixture: str | None = None  # `data.mixture`; None: as in this life's config
  reading: Reading | None = None  # None: the program chooses its samples
  announced: bool = False  # a step has told the program of that reading
  pace: Pace = STEADY  # as the newest commit has announced it
  timing: Timing = Timing()
  # Decaying sums, in 1/1000: the tokens merged, and those merged or lost.
  recent_tokens: tuple[int, int] = (0, 0)
  drops_overdue: bool = False  # Unused; stored snapshots have it.
  upcoming: Upcoming = None  # as the newest commit has announced them
  # For the estimate of the run's tokens; see `throttle`.
  counted_step: int = 0  # the own step that `run_tokens` dates from
  count_age: int = 0  # own steps from then until the commit was seen
  token_rate: int = 0  # of the whole run, per second; 0: unknown
  token_limit: int | None = None  # None: as in this life's config
  clock_tokens: int = 0  # the estimate for the last step; it never falls
  wants_merged: bool = False  # as the last step has said
  blockages: Blockages = ()  # of the fragments whose last updates have failed
  leaving: bool = False  # Its loop has ended; see `backlog`.

  @property
  def clock(self) -> int:
    """The global step that its own steps have reached; see `sync.wait`."""
    return self.pace.find_global_step(self.base + self.step)

  @property
  def round(self) -> int:
    """The round of the newest commit seen; see `numbering`."""
    return self.seen - self.pace.lead

  def get_interval(self, rules: Rules) -> int:
    """H, as of the newest commit."""
    return self.pace.find_interval(self.seen, rules.schedule.interval)

  def get_rounds(self, rules: Rules) -> Rounds:
    """The rounds after the newest commit."""
    return Rounds(rules.schedule, self.seen, self.upcoming)

  @property
  def coming(self) -> tuple[int, ...]:
    """The rounds that are on their way, or here and not applied yet."""
    return (*dict(self.fetching), *self.fetched)

  def answered(self, t: int) -> OpenAnswer | None:
    """The answer to round t, if there is one and it is not decided yet."""
    for answer in self.answers:
      if answer.round == t:
        return answer
    return None

  def change(self, due: Iterable[int], **changes: Any) -> "LearnerState":
    """The state with some fragments changed."""
    fragments = list(self.fragments)
    for p in due:
      fragments[p] = replace(fragments[p], **changes)
    return replace(self, fragments=tuple(fragments))

  def can_answer(self, t: int, rules: Rules) -> bool:
    """Whether round t's fragments have own steps and an allowed anchor."""
    for p in self.get_rounds(rules).list_fragments(t):
      view = self.fragments[p]
      allowed = view.seen == view.anchor or rules.anchor is Anchor.ANY
      if not allowed or view.steps <= 0 or view.borrowed:
        return False
    return True


# --- Events -----------------------------------------------------------------


class Bearing(Frozen, omit_defaults=True):
  """What a commit's course means for one life.

  An event has none if the life's own config tells it all.
  """

  over: bool  # the run ends with this commit
  closing: Closing | None = None
  settings: Settings = ()  # in force, and different from the life's config
  pace: Pace = STEADY
  upcoming: Upcoming = None
  token_limit: int | None = None  # None: as in the life's config


class Joined(Frozen):
  """A life starts: parameters and anchors come from the newest commits."""

  OPTIONAL = ("bearing", "reading", "drops_overdue")
  learner: int
  incarnation: int
  seen: int
  run_tokens: int
  versions: tuple[tuple[int, int], ...]  # (version, epoch) per fragment
  next_sample: int
  samples: int = 0  # that its island takes per inner step at most; 0: all
  borrowed: bool = False  # parameters are a peer's own, not the commit's
  bearing: Bearing | None = None
  reading: Reading | None = None  # what it reads first
  drops_overdue: bool = False  # Unused; event logs of earlier formats have it.


class StepDone(Frozen):
  """The inner step is computed, or a live learner expects that very soon.

  In the latter case the machine is given the loss of the step before, and the
  event log gets the step's own. So the machine must not read `loss`.
  """

  OPTIONAL = ("dealt", "wants_merged")
  step: int
  tokens: int
  samples: int
  loss: float  # nats per token; for the record, decides nothing
  exchange_ns: int  # own-thread time for applies and encodes before the step
  dealt: Dealt | None = None  # what has been claimed since the step before
  wants_merged: bool = False  # The next step is to be one `from_merged`.

  def __post_init__(self):
    if not math.isfinite(self.loss):
      raise ValueError(f"a tape is JSON, which has no loss of {self.loss}")


class CommitSeen(Frozen):
  """The commit of the next round is there."""

  OPTIONAL = ("bearing", "refused", "merged", "token_rate", "shares")
  round: int
  epoch: int
  counted_attempt: int  # of this life's answer; 0: not counted
  run_tokens: int
  step_ns: int = 0  # of the fastest learner; 0: unknown
  late_ns: int = 0  # how long after it was due the round closed
  waited_ns: int = 0  # how long the counted answer had lain there then
  bearing: Bearing | None = None
  # This life's update came in time, but was left out or scaled to almost zero.
  refused: bool = False
  merged: tuple[Contribution, ...] = ()  # of the counted attempt
  token_rate: int = 0  # see `Commit`; 0: unknown
  # The weight of each of `merged` in its merge; only with `sync.correction`.
  shares: tuple[float, ...] = ()


class Fetched(Frozen):
  """A round's fragments are on the island, verified."""

  round: int
  bytes: int = 0  # that were read


class FetchFailed(Frozen):
  """A round's fragments are gone or damaged, or the store did not answer."""

  round: int
  reason: str


class AnswerWritten(Frozen):
  """The answer's header is in the exchange."""

  round: int
  attempt: int
  bytes: int = 0  # that were written


class AnswerFailed(Frozen):
  """An answer was not written: the store failed, or the learner withheld it.

  `refusal` says what its outer gradient would have been refused for.
  """

  OPTIONAL = ("fragments",)
  round: int
  attempt: int
  reason: str
  refusal: Refusal | None = None
  fragments: tuple[int, ...] = ()  # those at fault; none if the log has failed


Event = (
  Joined
  | StepDone
  | CommitSeen
  | Fetched
  | FetchFailed
  | AnswerWritten
  | AnswerFailed
  | Tick
  | StopRequested
)

# --- Commands ---------------------------------------------------------------


class Step(Frozen):
  """Dispatch the next inner step."""

  OPTIONAL = ("settings", "reading", "copies", "from_merged", "lead")
  step: int
  first_sample: int
  seen: int  # the global step; less `lead`, one of the schedule's clocks
  run_tokens: int  # the other one
  samples: int = 0  # to take; 0: as many as the program does
  settings: Settings = ()  # that replace those of the life's config
  reading: Reading | None = None  # from this step on; None: as before
  copies: tuple[int, ...] = ()  # only in format 12: fragments to copy first
  from_merged: bool = False  # It starts from the anchors, to probe their loss.
  lead: int = 0  # see `Pace`


class Fetch(Frozen):
  """Bring the fragments whose newest version is `round` to the island."""

  round: int
  epoch: int
  fragments: tuple[int, ...]


class ApplyFragments(Frozen):
  """Make a fetched version the anchor of fragments, and apply it."""

  OPTIONAL = ("kept_steps", "kept_tokens", "keeps", "share")
  round: int
  fragments: tuple[int, ...]
  kept_steps: int = 0  # unmerged ones, which the next update will contain
  kept_tokens: int = 0
  # Whether the parameters keep all that is unmerged; else they are overwritten.
  keeps: bool = False
  share: float = 0.0  # see `CommitSeen.shares`


class Encode(Frozen):
  """Encode the outer gradients of a round and publish the answer."""

  OPTIONAL = ("final", "replaces", "timing")
  round: int
  attempt: int
  contributions: tuple[Contribution, ...]
  step_ns: int
  fetch_ns: int
  life_steps: int
  life_tokens: int
  final: bool = False  # it holds the learner's last step of the run
  replaces: bool = False  # the attempt before was never sent; forget it
  timing: Timing | None = None  # None: nothing has been measured yet


class Settle(Frozen):
  """A round is decided: that attempt (0: none) has been merged."""

  round: int
  attempt: int


class Checkpoint(Frozen):
  """Save the program's state and the position in the data."""

  step: int
  seen: int
  next_sample: int


Command = Step | Fetch | ApplyFragments | Encode | Settle | Checkpoint | Stop
