"""What the engine needs from a learner's and a syncer's arrays.

There are implementations for one process, for an island of several hosts and
for simulations without arrays. The engine treats them alike. A `Compute` is
what a role needs in order to create its arrays.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, SupportsFloat

from ddiloco.engine.ports import State, StepResult
from ddiloco.protocol.blockages import Cause
from ddiloco.protocol.data_order import Reading
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.learner_types import ApplyFragments, Encode, Settle, Step
from ddiloco.protocol.messages import Counted, FragmentState, Genesis, Settings
from ddiloco.protocol.snapshots import Attempt, LearnerSnapshot
from ddiloco.protocol.syncer_types import Measures

# Pytrees whose form is the implementation's choice. The engine only waits for
# them and hands them back.
type Tensors = Any
type EncodedUpdate = Any
type Fragment = Any


class Downlink(Protocol):
  """Adds encoded outer steps to parameters in host memory."""

  def payload_bytes(self, p: int, data: bytes = b"") -> int:
    """Returns the size of the step that `data` begins with, or the largest."""

  def count_cheap_steps(self, p: int) -> int:
    """Returns how many steps are no larger than a version in full."""

  def add(self, p: int, params: bytes, payload: bytes) -> bytes:
    """Returns the f32 bytes after a step; `ValueError` if it does not fit."""


class ByteLayout(Protocol):
  """Turns a copy of a learner's arrays into bytes."""

  @property
  def digest(self) -> str:
    """Identifies the shapes and dtypes."""

  def chunks(self, arrays: Tensors, /) -> Iterator[memoryview] | bytes:
    """Returns the bytes as a stream or, for a stand-in, as one value."""


class TransferLayout(ByteLayout, Protocol):
  """The layout of the state that a learner gives to a peer."""

  @property
  def num_bytes(self) -> int:
    """The size of the state."""


class SnapshotLayout(ByteLayout, Protocol):
  """The layout of a learner's arrays in a snapshot."""

  @property
  def num_fragments(self) -> int:
    """The number of the model's fragments."""

  def num_bytes(self, attempts: Sequence[Attempt]) -> int:
    """Returns the size of the arrays with these pending updates."""


class SampleOrder(Protocol):
  """The part of a program that decides which samples `batch` returns."""

  batch_size: int

  def size(self, label: str) -> int:
    """The number of samples with a label, or of all; raises `ConfigError`."""

  def shard_sizes(self) -> tuple[int, ...]:
    """The number of samples in each shard."""

  def follow(self, reading: Reading | None) -> None:
    """Makes `batch` return this reading's samples; None: the own shard's."""


class Held(NamedTuple):
  """A version that its holder can add steps to."""

  ref: FragmentState
  tensors: Tensors


class LearnerCopy(Protocol):
  """All arrays of a learner at a step boundary."""

  @property
  def state(self) -> State:
    """The program's state."""

  @property
  def attempts(self) -> tuple[Attempt, ...]:
    """The updates whose rounds are still open."""


class Suspects(NamedTuple):
  """The tensors because of which an update has failed."""

  fragments: tuple[int, ...]  # that they are in
  names: str  # for a message


class LearnerArrays(Protocol):
  """A learner's training state, anchors and residuals."""

  @property
  def downlink(self) -> Downlink | None:
    """None if the run has no encoded steps."""

  @property
  def data_order(self) -> SampleOrder | None:
    """None if the program chooses its samples itself."""

  @property
  def last_metrics(self) -> Mapping[str, float]:
    """The metrics of the last finished step."""

  def warm_up(self, first_sample: int) -> None:
    """Opens the data and compiles, before the first step."""

  def step(self, command: Step) -> StepResult:
    """Dispatches an inner step."""

  def prefetch(self, first_sample: int) -> None:
    """Prepares the next step's batch."""

  def finish(self, result: StepResult) -> float:
    """Returns the loss of a computed step."""

  def encode(self, command: Encode) -> EncodedUpdate:
    """Dispatches the encoding of a round's outer gradients."""

  def norms(self, encoded: EncodedUpdate) -> tuple[int, ...] | None:
    """Returns each fragment's norm in 1e-9; None if one is not finite."""

  def find_suspects(
    self, encoded: EncodedUpdate, cause: Cause
  ) -> Suspects | None:
    """Returns the tensors that explain an update's failure, if it knows any."""

  def get_errors(self, command: Encode) -> Sequence[SupportsFloat]:
    """Returns the norms of what a dispatched encoding leaves out, if known."""

  def part(self, encoded: EncodedUpdate) -> bytes:
    """Returns the bytes of an update."""

  def settle(self, command: Settle) -> None:
    """Adopts the residuals of the merged update, and forgets the round."""

  def hold(self, refs: Sequence[FragmentState]) -> None:
    """Records which versions the first anchors are."""

  def held(self, p: int) -> Held | None:
    """Returns the version that steps can be added to, if there is one."""

  def place(self, t: int, p: int, ref: FragmentState, data: bytes) -> None:
    """Takes round t's version of a fragment as f32 bytes."""

  def add(
    self,
    t: int,
    p: int,
    ref: FragmentState,
    held: Held,
    payloads: Sequence[bytes],
  ) -> None:
    """Computes round t's version of a fragment from encoded steps."""

  def apply(self, command: ApplyFragments) -> None:
    """Overwrites parameters and anchors with downloaded versions."""

  def copy_state(self, last: bool = False, /) -> State:
    """Returns a state that survives the next step, if one follows."""

  def add_corrections(self, state: State, /) -> State:
    """Returns a copy with the state of `sync.correction`, for a checkpoint."""

  def is_finite(self, state: State, /) -> bool:
    """Returns whether all numbers of a copied state are finite."""

  def capture(self) -> LearnerCopy:
    """Returns a copy of all arrays, for a snapshot."""

  @property
  def travel(self) -> TransferLayout:
    """The byte layout of `copy_state`."""

  @property
  def bytes(self) -> SnapshotLayout:
    """The byte layout of `capture`."""

  @property
  def repeats_steps(self) -> bool:
    """Whether they take a step that is `from_merged` twice."""

  def drop_versions(self, p: int, before: int) -> None:
    """Frees a fragment's downloads of earlier rounds."""


class SyncerArrays(Protocol):
  """The global parameters, the outer state and the updates to be merged."""

  @property
  def merges_groups(self) -> bool:
    """Whether a round may hold several global steps."""

  @property
  def downlink(self) -> Downlink | None:
    """None if the run has no encoded steps."""

  def create(self, kept: Collection[int]) -> Iterator[tuple[int, Fragment]]:
    """Yields version 0 of every fragment, and holds the `kept` ones."""

  def load(self, p: int, params: bytes, outer: bytes) -> None:
    """Takes a stored version of a fragment."""

  def keep(self, fragments: Collection[int]) -> None:
    """Drops all other fragments."""

  def warm_up(self) -> None:
    """Compiles, before the first update arrives."""

  def steer(self, settings: Settings) -> None:
    """Takes the outer settings of the next merge."""

  def inspect(
    self, key: AnswerId, due: Sequence[int], data: bytes
  ) -> tuple[int, ...] | None:
    """Holds an update; returns its norms, or None if it is not finite.

    Raises `LengthError` if its length is wrong, because a header may declare
    any surplus as gradient sizes.
    """

  def get_peaks(self, key: AnswerId) -> tuple[int, ...]:
    """Returns the peaks of an update that is held; none if they are unknown."""

  def estimate_norms(self, fragments: Sequence[int]) -> tuple[int, ...]:
    """Returns the norms of the fragments' weights; none if they are unknown."""

  def drop(self, key: AnswerId) -> None:
    """Frees an update."""

  def merge(
    self, t: int, p: int, index: int, counted: Sequence[Counted]
  ) -> Fragment:
    """Dispatches round t's version of p, the `index`-th fragment due."""

  def measure(self, t: int) -> Measures | None:
    """Returns the figures of round t's merges, once all of them are done."""

  def close(self, t: int, won: bool) -> None:
    """Adopts round t's versions if its commit won, and frees its updates."""

  def capture(self) -> Mapping[int, Fragment]:
    """Returns the newest committed version of each fragment that is held."""

  def pack(self, fragment: Fragment) -> tuple[bytes, bytes, bytes | None]:
    """Returns the bytes of the parameters, the outer state and the step."""

  def pack_params(self, fragment: Fragment) -> bytes:
    """Returns the first item of `pack`, without copying the others."""

  def pack_step(self, fragment: Fragment) -> bytes | None:
    """Returns the last item of `pack`, without copying the others."""

  def checksums(self, fragment: Fragment) -> tuple[tuple[int, str], ...]:
    """Returns the size and checksum of the first two items of `pack`."""


Position = dict[str, Any]  # of a checkpoint in its run, as JSON
# Returns when the checkpoint is on disk, or returns why it could not be saved.
SaveCheckpoint = Callable[[State, Position], str | None]


class Receiver[T](Protocol):
  """Builds a value from bytes that arrive in pieces of any size."""

  def feed(self, data: bytes) -> None:
    """Takes the next bytes; raises `ValueError` if they cannot be right."""

  def result(self) -> T:
    """Returns the value; raises `ValueError` if the bytes do not form one."""


class Checkpoint(Protocol):
  """A learner's checkpoint that has been read."""

  @property
  def state(self) -> State:
    """The program's state."""

  @property
  def position(self) -> Position:
    """The position that was saved with it."""


class Compute(Protocol):
  """The programs, checkpoints and arrays of the roles in one process."""

  @property
  def facts(self) -> Mapping[str, object]:
    """The devices and libraries, as fields of an event log's header."""

  @property
  def layout_digest(self) -> str:
    """Identifies the assignment of tensors to fragments."""

  @property
  def layout_json(self) -> str:
    """That assignment, as commit 0 stores it."""

  @property
  def answer_bytes(self) -> tuple[int, ...]:
    """The size of each fragment's encoded outer gradient."""

  @property
  def downlink(self) -> Downlink | None:
    """None if the run has no encoded steps."""

  def check(self, genesis: Genesis) -> Mapping[str, tuple[object, object]]:
    """Returns the config's changes; `ConfigError` if one is not allowed."""

  def syncer_arrays(self, *, new: bool) -> SyncerArrays:
    """Returns empty arrays, which can create the parameters of a `new` run."""

  def start_compiling(self) -> None:
    """Begins to compile the learner's programs in the background."""

  @property
  def is_compiling(self) -> bool:
    """Whether this process is still compiling in the background."""

  def finish_compiling(self) -> None:
    """Ends the background compilation, before the programs are called."""

  def free_initial(self) -> None:
    """Frees what it can of the initial state, to make room for a download."""

  def fresh(self, learner: int) -> State:
    """Returns the program's initial state."""

  def initial(self, learner: int, p: int) -> bytes | None:
    """Returns fragment p of that state in f32; None if there are no arrays."""

  def position(self, learner: int) -> Position | None:
    """Returns the newest checkpoint's position, without reading its arrays."""

  def restore(self, learner: int) -> Checkpoint | None:
    """Reads the newest checkpoint."""

  def saver(self, learner: int) -> SaveCheckpoint | None:
    """Returns the function that saves checkpoints, if there are any."""

  def placed(
    self, learner: int, state: State, params: Sequence[bytes]
  ) -> State:
    """Returns a state with these f32 bytes of all fragments as parameters."""

  def learner_arrays(self, learner: int, state: State) -> LearnerArrays:
    """Returns the arrays of a learner that starts from a state."""

  def state_receiver(self, learner: int) -> Receiver[State]:
    """Returns the receiver for a peer's state."""

  def arrays_receiver(
    self, learner: int, header: LearnerSnapshot
  ) -> Receiver[LearnerArrays]:
    """Returns the receiver for a learner's arrays in a snapshot."""

  def travel(self, learner: int) -> TransferLayout:
    """Returns the byte layout that `state_receiver` expects."""

  def bytes(self, learner: int) -> SnapshotLayout:
    """Returns the byte layout that `arrays_receiver` expects."""


class Host(NamedTuple):
  """What a process may use of its machine."""

  cores: int  # that it may run on
  quota: float  # of its cgroup, in cores
  threads: int  # that it computes with
  busy_ns: int  # the CPU time of all processes on those cores so far


class Cpu(Protocol):
  """The CPU clocks of a live process."""

  def read_process_ns(self) -> int:
    """Returns the CPU time of all its threads."""

  def read_thread_ns(self) -> int:
    """Returns the CPU time of the calling thread."""

  def read_host(self) -> Host:
    """Reads a few files, so it is not for every round."""
