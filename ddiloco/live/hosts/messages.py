"""The records that the processes of an island send each other.

Process 0 is the leader, and the others are followers. To make every process do
something new, add a record to `Request` or `Command`, and handle it in
`Part.answer` or `Follower.follow`; mypy reports a record that has no handler.
"""

from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

import msgspec

from ddiloco.config.types import Refusal
from ddiloco.engine.arrays.blocks import Bounds
from ddiloco.engine.learner.evaluation import Action
from ddiloco.protocol import wire
from ddiloco.protocol.learner_types import ApplyFragments, Encode, Settle, Step
from ddiloco.protocol.snapshots import Attempt

# The states that a learner may start from, by where they came from.
StateName = Literal["fresh", "restore", "donated", "placed"]
Blobs = Sequence[Any]  # buffers, which travel behind a record's JSON
Ties = list[tuple[str, ...]]  # groups of the paths of tied weights


class Line(NamedTuple):
  """A message as a link carries it: a tag, plain values, and bytes."""

  what: str
  values: tuple[Any, ...]
  blobs: Blobs = ()


class Record(wire.Frozen, frozen=True, tag=True, array_like=True):
  """The base of all messages. A field named `blobs` must be the last one."""


# --- The links ----------------------------------------------------------------


class Greeting(Record, frozen=True):
  """A follower's first message on a new connection."""

  secret: str
  process: int
  host: str


class Reply(Record, frozen=True, tag="answer"):
  """A follower's result of a request, or its error."""

  result: Any
  error: str


class Signal(Record, frozen=True, tag="signal"):
  """A follower has received a signal, on which the leader has to act."""

  number: int


class End(Record, frozen=True, tag="end"):
  """Exit with this code; `at_once` skips the messages that are queued."""

  code: int
  at_once: bool


class Failed(Record, frozen=True):
  """A process of a joined loop cannot continue."""

  is_config_error: bool
  text: str
  is_diverged: bool = False  # It has raised a `FloatingPointError`.


class Close(Record, frozen=True):
  """Close the links of a joined loop."""


class LinkLost(Record, frozen=True):
  """Wakes the reader of a link that has ended. It is never sent."""


class Gathered(Record, frozen=True):
  """The text of every process, in a self-test."""

  texts: list[str]


# --- Requests, which every follower serves ------------------------------------


class StartCompiling(Record, frozen=True):
  """Compile the learner's programs in the background."""


class FinishCompiling(Record, frozen=True):
  """Wait for the program that is being compiled, and compile no more."""


class UseInitialState(Record, frozen=True):
  """Keep the program's initial state as "fresh"."""


class RestoreCheckpoint(Record, frozen=True):
  """Keep the newest checkpoint as "restore", and reply with its position."""


class ExpectPeerState(Record, frozen=True):
  """The blocks of a peer's state follow. It becomes "donated"."""


class ExpectParams(Record, frozen=True):
  """The blocks of new parameters for a state follow. It becomes "placed"."""

  state: StateName


class ExpectSnapshot(Record, frozen=True):
  """The blocks of all of a learner's arrays follow."""

  attempts: tuple[Attempt, ...]


class Assemble(Record, frozen=True):
  """The last of the expected blocks has been sent."""


class ShowInitialParams(Record, frozen=True):
  """Let `ReadBlocks` read the program's initial parameters."""


class CreateArrays(Record, frozen=True):
  """Create the learner's arrays from a state, and free the other states."""

  state: StateName


class WarmUp(Record, frozen=True):
  """Open the data and compile, before the first step."""

  first_sample: int


class Evaluate(Record, frozen=True):
  """Compute one part of an evaluation of the anchors."""

  action: Action


Expect = ExpectPeerState | ExpectParams | ExpectSnapshot
Request = (
  StartCompiling
  | FinishCompiling
  | UseInitialState
  | RestoreCheckpoint
  | Expect
  | Assemble
  | ShowInitialParams
  | CreateArrays
  | WarmUp
  | Evaluate
)


# --- Commands, which followers execute in order -------------------------------


class RunStep(Record, frozen=True):
  """Free the `unused` copies, and dispatch an inner step."""

  command: Step
  unused: tuple[int, ...] = ()


class EncodeUpdate(Record, frozen=True):
  """Dispatch the encoding of an update."""

  command: Encode


class SettleRound(Record, frozen=True):
  """Adopt the residuals of a merged update."""

  command: Settle


class NewVersion(wire.Frozen, frozen=True):
  """Names the `Delivery` that has a fragment's new version."""

  delivery: int
  skipped: int  # its first steps, which the anchors contain already


class ApplyCommit(Record, frozen=True):
  """Wait for the deliveries of a commit's fragments, and apply them."""

  command: ApplyFragments
  versions: tuple[NewVersion, ...]


class KeepCopy(Record, frozen=True):
  """Copy the state, or all arrays if `whole`, and free the `unused` copies."""

  number: int
  whole: bool
  unused: tuple[int, ...]


class SaveCheckpoint(Record, frozen=True):
  """Write this process's shards of a copy."""

  number: int
  position: dict[str, Any]


class WriteBlock(Record, frozen=True):
  """One process's share of a block of the expected arrays."""

  slot: int
  box: Bounds
  blobs: Blobs = ()


class ReadBlocks(Record, frozen=True):
  """Send the `Shares` of some blocks, each given by its leaf and its box."""

  number: int | None  # of a copy; None: the initial parameters
  wanted: list[tuple[int, Bounds]]


class ReadAnchors(Record, frozen=True):
  """Send the `Shares` of a fragment's anchors, which are to be checked."""

  fragment: int


Command = (
  RunStep
  | EncodeUpdate
  | SettleRound
  | ApplyCommit
  | KeepCopy
  | SaveCheckpoint
  | WriteBlock
  | ReadBlocks
  | ReadAnchors
)


# --- Arrays, which have a link of their own so as not to delay commands -------


class Delivery(Record, frozen=True):
  """One process's share of a fragment's new version."""

  number: int
  round: int
  fragment: int
  placement: int  # see `LearnerArrays.placement`
  steps: int | None  # the number of encoded steps; None: f32 parameters
  checksums: tuple[str, ...] = ()  # of the blobs
  replaces: tuple[int, ...] = ()  # deliveries that will never be applied
  blobs: Blobs = ()


class Shares(Record, frozen=True):
  """The values that a follower is the first to hold, of those asked for."""

  # For anchors: the piece, box and checksum of each replicated shard.
  replicas: tuple[tuple[int, Bounds, str], ...] = ()
  blobs: Blobs = ()


# --- The calls of a joined loop, which all its processes must make ------------


class Join(Record, frozen=True):
  """The run's config, and what the leader knows of the loop's parameters."""

  config: dict[str, Any]
  replicated: bool
  ties: Ties
  description: dict[str, Any]  # on which all processes must agree


class StartLearner(Record, frozen=True):
  """The learner has an ID, and starts with this config."""

  learner: int
  config: dict[str, Any]


class Joined(Record, frozen=True):
  """The learner has the run's parameters."""

  run: str
  ties: Ties
  sends_model: bool  # The loop begins with a final model instead.


class ReadBuffers(Record, frozen=True):
  """Take part in reading these buffers, or only their checksums."""

  paths: list[str]
  only_checksums: bool


class WriteBuffers(Record, frozen=True):
  """The stored buffers that the loop starts with."""

  blobs: Blobs = ()


class StepTaken(Record, frozen=True):
  """The leader's loop has called `Island.step`."""

  # The ranges to which its steps clip tensors, by their paths.
  bounds: dict[str, tuple[float | None, float | None]] = {}
  holds_weights: bool | None = False  # whether they jumped in its first step


class ResumeLoop(Record, frozen=True):
  """Return to the loop, which makes the next step."""

  over: str
  round: int
  tokens: int
  replaced: bool
  interval_steps: int
  own_interval: int


class Leave(Record, frozen=True):
  """The leader's loop has called `Island.close`."""

  is_orderly: bool  # Its leaves are those of its last step, and are merged.
  keeps_weights: bool  # The script has changed them since.


class Left(Record, frozen=True):
  """The learner has left the run."""

  over: str


class ReadLastWeights(Record, frozen=True):
  """Send the `Shares` of some blocks of the last step's tensors."""

  wanted: list[tuple[int, Bounds]]


class LetGo(Record, frozen=True):
  """Free the learner's arrays."""


class WriteModel(Record, frozen=True):
  """One process's share of a block of the run's model."""

  slot: int
  box: Bounds
  blobs: Blobs = ()


class NewestParams(Record, frozen=True):
  """All blocks of the run's model have been sent, unless it `is_kept`."""

  round: int
  tokens: int
  ties: Ties
  is_kept: bool  # The loop keeps its own weights.


class Average(Record, frozen=True):
  """The result of `Island.average`."""

  digest: str
  blobs: Blobs = ()


# --- Encoding -----------------------------------------------------------------

_KINDS = {kind.__struct_config__.tag: kind for kind in Record.__subclasses__()}


def encode(message: Record) -> Line:
  """The line that carries a record."""
  fields = msgspec.structs.asdict(message)
  blobs = fields.pop("blobs", ())
  return Line(str(message.__struct_config__.tag), tuple(fields.values()), blobs)


def carries(line: Line, kind: type[Record]) -> bool:
  """Whether a line has the tag of this kind of record."""
  return _KINDS.get(line.what) is kind


def decode[R: Record](line: Line, kind: type[R]) -> R:
  """The record in a line; `WireError` unless it is a valid one of this kind."""
  found = _KINDS.get(line.what)
  try:
    if found is None or not issubclass(found, kind):
      raise ValueError(f"expected a {kind.__name__} of this version of ddiloco")
    blobs = [line.blobs] if line.blobs else []
    return msgspec.convert([line.what, *line.values, *blobs], found)
  except ValueError as error:
    raise wire.WireError(
      Refusal.MALFORMED,
      f"another process of this island sent {line.what!r:.80}: {error}",
    ) from error
