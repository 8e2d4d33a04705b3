"""The records that cross the exchange: answers, commits, members, leases.

`keys` lists all stored objects. Sizes are bytes, times nanoseconds of
durations (two machines' clocks are never compared).
"""

import functools
from typing import Annotated, Any, Literal, TypeVar

from msgspec import UNSET, Meta, UnsetType

from ddiloco.config.types import Refusal
from ddiloco.protocol import wire
from ddiloco.protocol.wire import Frozen

NO_LAYOUT = "{}"
# Values of config keys, by their dotted names.
Settings = tuple[tuple[str, int | float | str], ...]
_Share = Annotated[float, Meta(gt=0, le=1)]
_Duration = Annotated[int, Meta(ge=0, le=2**62)]
# The stages of H's warm-up: the global step that each follows, and its H. The
# first has the configured H. See `numbering`.
_Warmup = tuple[tuple[_Duration, Annotated[int, Meta(ge=1, le=10**6)]], ...]


class PartRef(Frozen):
  """One part of an answer: what must be found under its key."""

  bytes: int
  checksum: str


class Contribution(Frozen):
  """What an answer offers for one fragment, since its anchor was applied."""

  fragment: int
  anchor: int
  steps: int  # c_steps
  tokens: int  # c_tokens


class Training(Frozen, omit_defaults=True):
  """What a learner reports with an update; None: its program does not say."""

  loss: float | None = None  # the mean over its steps
  gradient_norm: float | None = None  # the mean over its steps
  # The mean inner learning rate of the steps in the update.
  learning_rate: float | None = None
  # The norm of what the codec left out, divided by the norm of the update.
  compression_error: float | None = None
  # Only format 12 has these three figures of the last steps' losses.
  recent_loss: float | None = None
  loss_jump: float | None = None
  loss_noise: float | None = None
  # While the learner's own steps raise its loss: that loss, and the loss
  # without them. That is a program's merged model's, or a loop's earlier one.
  harm: tuple[float, float] | None = None
  is_measuring: bool = False  # A probe has yet to tell if its steps do harm.


class Timing(Frozen, array_like=True):
  """How long a learner's synchronizations take on average; 0: unknown."""

  upload_ns: _Duration = 0  # from sending an update until it is stored
  # From sending an update to seeing its commit, less its wait for the round.
  trip_ns: _Duration = 0
  download_ns: _Duration = 0  # of one version
  crowded: bool = False  # Its uploads have slowed each other down lately.
  # The millionths of its time that encoding and applying take, converted to the
  # configured H. Only runs with a warm-up measure it.
  pause_ppm: Annotated[int, Meta(ge=0, le=10**6)] = 0


class Throttle(Frozen, array_like=True):
  """Says that rounds are slower than the configured H asks for, and why."""

  step_ns: _Duration  # the time of a global step
  cause: Literal["store", "link", "syncer"]
  learner: int | None = None  # whose link is much slower than the others'


class AnswerHeader(Frozen):
  """What one learner offers for one round; written after its parts."""

  KIND = "answer"
  run_id: str
  round: int
  learner: int
  incarnation: int
  attempt: int
  contributions: tuple[Contribution, ...]
  layout: str
  codec: str
  parts: tuple[PartRef, ...]
  step_ns: int
  fetch_ns: int
  life_steps: int
  life_tokens: int
  final: bool | UnsetType = UNSET  # it holds the learner's last step of the run
  training: Training | UnsetType = UNSET
  exempt: bool | UnsetType = UNSET  # The syncer must not dismiss its learner.
  # The factor by which a simulated fault has multiplied it, for replays.
  fault_permille: int | UnsetType = UNSET
  timing: Timing | UnsetType = UNSET
  # By how much the update exceeds `Rules.answer_bytes`: the length of any
  # gradient sizes, less what two bits save after the codec's warm-up.
  sizes_bytes: int | UnsetType = UNSET


class Counted(Frozen):
  """An answer that was merged; its weight is c_tokens^2 / c_steps."""

  learner: int
  incarnation: int
  attempt: int
  contributions: tuple[Contribution, ...]
  waited_ns: int = 0  # from when it was found valid until its round closed
  # Of its `Training`; only in runs whose merge is a user's function.
  loss: float | UnsetType = UNSET
  # If the update was too large, the factors of its values and of its weight.
  scale: _Share | UnsetType = UNSET
  weight: _Share | UnsetType = UNSET


class Refused(Frozen):
  """An answer that was left out, and why."""

  learner: int
  incarnation: int
  attempt: int
  reason: Refusal


class StepRef(Frozen):
  """The encoded step to a version: what must be found under its key."""

  bytes: int
  checksum: str
  full: bool  # whether the version's parameters are stored too
  # Neither they nor the outer state were stored before the commit; both may
  # have followed in the background. The step's link names what was merged.
  deferred: bool = False


class FragmentState(Frozen):
  """Where a fragment's newest version is stored, and its checksums.

  Those of its parameters hold whether they are stored or come of steps.
  """

  version: int
  epoch: int
  params_bytes: int
  params_checksum: str
  outer_bytes: int
  outer_checksum: str
  step: StepRef | None = None  # None: only the parameters are stored


class StepLink(Frozen):
  """Follows an encoded step in its object: the version it starts from."""

  KIND = "step"
  run_id: str
  fragment: int
  previous: FragmentState
  # Of a deferred version: the updates that were merged, and their parts.
  counted: tuple[Counted, ...] = ()
  parts: tuple[tuple[PartRef, ...], ...] = ()
  outer: Settings = ()  # of the outer optimizer in that round
  round: int | UnsetType = UNSET  # of those updates, if not the version's step


class Progress(Frozen):
  """What the syncer knows of a learner's processed work."""

  learner: int
  incarnation: int
  steps: int  # of this life
  tokens: int  # of this life
  earlier_tokens: int  # of the lives before it


class Origin(Frozen):
  """The snapshot that a restored run goes on from."""

  run_id: str
  round: int
  commit: str  # digest of the marker's record


class Genesis(Frozen):
  """The extra content of commit 0: the run's config, layout and code."""

  config: str  # canonical JSON
  config_sha256: str
  layout: str  # canonical JSON; `NO_LAYOUT`: the protocol ran without arrays
  code_version: str
  origin: Origin | None = None  # None: the run began with a program's init

  @property
  def has_arrays(self) -> bool:
    """Whether the run trains parameters, not just simulates the protocol."""
    return self.layout != NO_LAYOUT


class StoredAs(Frozen):
  """How an earlier release stored a commit, which its digest depends on."""

  format: Literal[4, 9, 10, 11, 12, 13, 14, 15, 16, 17]
  vector_clock: tuple[tuple[str, int], ...] = ()  # of format 4


class ChangeRequest(Frozen):
  """Asks the syncer to change settings of the run."""

  KIND = "change-request"
  run_id: str
  source: Literal["steer", "resume", "restore"]
  settings: Settings
  nonce: str  # tells it from an equal request of somebody else
  exclude: tuple[int, ...] | UnsetType = UNSET  # learners
  readmit: tuple[int, ...] | UnsetType = UNSET


class Change(Frozen):
  """A request that the syncer has accepted."""

  request: int  # its number, from 1
  source: str
  settings: Settings
  before: Settings  # the values that it replaces
  round: int = 0  # of the commit at which it takes effect; 0: not named yet
  exclude: tuple[int, ...] | UnsetType = UNSET  # learners; this holds at once
  readmit: tuple[int, ...] | UnsetType = UNSET


class Closing(Frozen):
  """The last rounds of a run, which merge the work of the last steps."""

  after: int  # they follow this global step
  until: int  # the global step up to which learners train before they answer
  last: int  # the last of these rounds


class Course(Frozen):
  """How a run has been steered so far, and how it ends."""

  requests: int = 0  # that were accepted or refused
  changes: tuple[Change, ...] = ()
  closing: Closing | None = None
  warmup: _Warmup | UnsetType = UNSET


class Scale(Frozen, array_like=True):
  """The size of an update of one fragment, and the work that explains it."""

  norm: int  # in 1e-9
  peak: int  # its largest value, or norm of a codec's block; 0: unknown
  steps: int
  tokens: int
  rate: int  # the mean inner learning rate, in 1e-12; 0: unknown


class Conduct(Frozen, omit_defaults=True):
  """How the updates of one learner have been judged."""

  learner: int
  round: int = 0  # the newest that judged one of them
  norm: int = 0  # of that update, in 1e-9
  loss: int = 0  # reported with it, in 1e-6; see `loss_count`
  best_loss: int = 0  # the lowest of those losses
  usual_loss: int = 0  # It follows them, down at once and up slowly.
  merged: int = 0  # updates, in all of its lives
  refused: int = 0  # harmful ones, including those that a quorum needed
  refused_round: int = 0  # the newest round that had one
  # The size of the largest limited update, over the expected size.
  excess_permille: int = 0
  by_peak: bool = False  # That excess is of the peak, and not of the norm.
  strikes: int = 0  # harmful updates, less the others since
  # This life and earlier ones must restart, and their state is not to be used.
  dismissed_life: int = 0
  probation: int = 0  # only in formats 11 and 12
  excluded: Literal["", "syncer", "steer"] = ""  # by whom
  life: int = 0  # that sent the newest update
  loss_count: int = 0  # the updates that the figures of the loss rest on
  first_loss: int = 0
  loss_jump: int = 0  # only in format 12
  has_new_data: bool = False  # only in format 12
  spread: int = 0  # steps of updates with a large norm, less the others since
  limited: int = 0  # harmless updates that were scaled down
  limited_round: int = 0  # the newest round that had one
  outvoted_round: int = 0  # the newest in which it lost most of its weight
  harm: tuple[int, int] | None = None  # the newest `Training.harm`, in 1e-6
  harm_round: int = 0  # the newest round whose update had one
  idle_steps: int = 0  # of updates that hardly moved, less the others since
  idle: bool = False  # It has hardly moved for an interval.


class Health(Frozen):
  """The history against which the syncer judges updates."""

  scales: tuple[Scale | None, ...] = ()  # of merged updates, for each fragment
  learners: tuple[Conduct, ...] = ()  # ascending
  requests: int = 0  # up to this number, their exclusions have been applied
  # The largest medians of any round: a norm that only formats 13 and 14 have,
  # the peak after H steps, and the learning rate.
  ceiling: tuple[int, int, int] | UnsetType = UNSET


class Commit(Frozen):
  """Round t is closed: the only thing that changes global state."""

  KIND = "commit"
  run_id: str
  round: int
  epoch: int
  previous: str  # SHA-256 of the commit before
  fragments: tuple[FragmentState, ...]  # all P, this round's ones new
  counted: tuple[Counted, ...] = ()
  refused: tuple[Refused, ...] = ()
  tokens: int = 0  # processed by the run so far, as far as answers told
  progress: tuple[Progress, ...] = ()
  genesis: Genesis | None = None  # of commit 0 alone
  step_ns: int = 0  # xi_step: of the fastest live learner; 0: unknown
  late_ns: int = 0  # how long after the round was due it closed
  stored: StoredAs | None = None  # None: in the current format
  course: Course | UnsetType = UNSET  # not stored while it is empty
  health: Health | UnsetType = UNSET  # from format 11 on
  # Of `sync.close_rule`, for each shard of the syncer; "": it has none yet.
  rule_states: tuple[str, ...] | UnsetType = UNSET
  throttle: Throttle | UnsetType = UNSET
  # The next rounds; see `protocol`. If it is empty, they are the next tau + 1
  # steps with a fragment. If it is unset, they are all of those in an interval.
  upcoming: tuple[int, ...] | UnsetType = UNSET
  token_rate: _Duration | UnsetType = UNSET  # of all live learners, per second

  @property
  def digest(self) -> str:
    """The SHA-256 of its record, by which the next commit names it."""
    return wire.sha256(encode(self))

  @property
  def versions(self) -> tuple[tuple[int, int], ...]:
    """(Version, epoch) of every fragment."""
    return tuple((ref.version, ref.epoch) for ref in self.fragments)

  def counted_of(self, learner: int, incarnation: int) -> Counted | None:
    """That life's counted answer, if one was."""
    for item in self.counted:
      if (item.learner, item.incarnation) == (learner, incarnation):
        return item
    return None

  def counted_attempt(self, learner: int, incarnation: int) -> int:
    """The attempt of that life's counted answer; 0 if none was."""
    item = self.counted_of(learner, incarnation)
    return item.attempt if item else 0


class Vitals(Frozen, omit_defaults=True):
  """What a learner's process knows about its own health."""

  stall: str = ""  # which of its work hangs, and for how long; "": none
  checkpoint_age_ns: int | None = None  # None: this life has saved none
  checkpoint_failures: int = 0  # since the last checkpoint that was saved
  checkpoint_error: str = ""  # of the last of those


class Member(Frozen):
  """One life of a learner; `beat` grows with every rewrite."""

  KIND = "member"
  run_id: str
  learner: int
  incarnation: int
  nonce: str
  host: str
  pid: int
  beat: int = 0
  seen: int = 0
  steps: int = 0
  tokens: int = 0
  next_sample: int = 0
  left: bool = False
  unheard: str = ""  # why much of its work is not merged; "": it is
  now_ns: int = 0  # on its own clock
  least_sample_ns: int = 0  # of its chips at their peak; 0: unknown
  vitals: Vitals | UnsetType = UNSET
  # Only in format 11, whose learners could dismiss themselves.
  dismissed_life: int | UnsetType = UNSET
  # As in its updates, which the syncer does not read if they come too late.
  timing: Timing | UnsetType = UNSET
  # The share of its work in the last two intervals that was merged.
  merged_permille: Annotated[int, Meta(ge=0, le=1000)] | UnsetType = UNSET


class TransferRequest(Frozen):
  """A learner that starts asks a peer for its state."""

  KIND = "transfer-request"
  run_id: str
  seen: int  # the newest commit it knows of; older states are of no use


class TransferHeader(Frozen):
  """A peer's state at a step boundary; written after its parts."""

  KIND = "transfer"
  run_id: str
  learner: int  # the donor
  incarnation: int
  step: int  # own inner steps of that life
  seen: int  # the newest commit it had seen
  state: str  # digest of its shapes
  parts: tuple[PartRef, ...]


class Lease(Frozen, omit_defaults=True):
  """The record of who merges. It saves work; only commits give safety."""

  KIND = "lease"
  epoch: int
  nonce: str
  host: str
  pid: int
  beat: int
  round: int = 0  # the newest commit that the holder knows
  quiet_ns: int = 0  # for how long it has known that commit
  overdue: str = ""  # what the next round waits for, if it takes too long
  stall: str = ""  # which work hangs; the holder then stops renewing
  # The newest rejected update of each learner that the next round lacks.
  rejected: tuple[Refused, ...] = ()
  rejected_round: int = 0
  shortage: str = ""  # how many cores it needs, if it cannot keep up


_Record = TypeVar("_Record")
_CACHED_BYTES_MAX = 64 * 1024


def encode(record: Any) -> bytes:
  """The bytes of a record that has a `KIND`."""
  if type(record) is Commit and record.stored is not None:
    return wire.frame_earlier_commit(record.stored.format, record)
  return wire.frame(record.KIND, record)


def decode(cls: type[_Record], data: bytes) -> _Record:
  """A record from bytes; `WireError` says what is wrong with them."""
  # Records are immutable, and in a simulation many actors read the same bytes.
  read = _decode_cached if len(data) <= _CACHED_BYTES_MAX else _decode
  return read(cls, data)


def try_decode(cls: type[_Record], data: bytes | None) -> _Record | None:
  """Like `decode`, but None if the object is absent or garbage."""
  try:
    return None if data is None else decode(cls, data)
  except wire.WireError:
    return None


def encode_answer(header: AnswerHeader, part: bytes) -> bytes:
  """The object of an answer: its record, then its first part."""
  return encode(header) + part


def decode_answer(data: bytes) -> tuple[AnswerHeader, bytes]:
  """An answer's record and first part; `WireError` says what is wrong."""
  record, part = wire.split(data)
  if record.partition(b"\n")[0].split(b" ")[2:3] == [b"tape"]:
    record, part = wire.split(part)  # see `engine.objects`
  return decode(AnswerHeader, record), part


def _decode(cls: type, data: bytes) -> Any:
  return wire.unframe(cls.KIND, data, cls)


_decode_cached = functools.lru_cache(maxsize=32)(_decode)
