"""Stand-ins for arrays, for simulating the protocol alone.

Every object keeps its place and its checks; its content says only what it
is, so that a mix-up is found like any other damage.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, NamedTuple

from ddiloco.engine.arrays.size_bytes import LengthError
from ddiloco.engine.arrays.state_bytes import Captured
from ddiloco.engine.interfaces import Held
from ddiloco.engine.ports import StepResult
from ddiloco.engine.records import add_steps
from ddiloco.protocol import wire
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.learner_types import ApplyFragments, Encode, Settle, Step
from ddiloco.protocol.messages import Counted, FragmentState
from ddiloco.protocol.schedule import Schedule
from ddiloco.protocol.snapshots import Attempt

ANSWER_BYTES = 8  # of every fragment: its norm in 1e-9, big-endian
NORM = 1_000_000_000
NON_FINITE = b"\xff" * ANSWER_BYTES
STATE = b"a state"
STEP_BYTES = 8  # where an encoded step starts and where it leads


class Intake(NamedTuple):
  """The samples and tokens that a learner's inner steps consume."""

  samples_per_step: int
  tokens: Callable[[int, int], int]  # of (first sample, how many)


class NullDownlink:
  """Stands in for `Downlink`: a step fits one version alone."""

  def payload_bytes(self, p: int, data: bytes = b"") -> int:
    """See `Downlink`."""
    return STEP_BYTES

  def count_cheap_steps(self, p: int) -> int:
    """As many as with the largest steps of the default codec."""
    return 7

  def add(self, p: int, params: bytes, payload: bytes) -> bytes:
    """See `Downlink`."""
    half = STEP_BYTES // 2
    start, end = int.from_bytes(payload[:half]), int.from_bytes(payload[half:])
    if params != encode_version(p, start):
      raise ValueError(f"{params} is not {encode_version(p, start)}")
    return encode_version(p, end)


class NullStateBytes:
  """Stands in for `StateBytes`."""

  digest = "null"
  num_bytes = len(STATE)

  def chunks(self, state: None) -> bytes:
    """A fixed placeholder for the state."""
    return STATE


class NullLearnerBytes:
  """Stands in for `LearnerBytes`."""

  digest = "null"

  def __init__(self, num_fragments: int):
    self.num_fragments = num_fragments

  def num_bytes(self, attempts: Sequence[Attempt]) -> int:
    """The placeholder's size, and a byte for each open answer."""
    return len(STATE) + len(attempts)

  def chunks(self, captured: Captured) -> bytes:
    """The placeholder, and a byte for each open answer."""
    return STATE + bytes(len(captured.encoded))


class NullLearnerArrays:
  """Stands in for `LearnerArrays`."""

  travel = NullStateBytes()
  data_order = None
  repeats_steps = False

  def __init__(
    self,
    intake: Intake,
    num_fragments: int,
    params: Sequence[bytes] = (),
    downlink: NullDownlink | None = None,
  ):
    """Takes what its steps take in, and the parameters it joins with."""
    self._intake, self._params, self.downlink = intake, params, downlink
    self.bytes = NullLearnerBytes(num_fragments)
    self.last_metrics: dict[str, float] = {}
    self._held: dict[int, Held] = {}
    self._fetched: set[tuple[int, int]] = set()
    self._encoded: dict[tuple[int, int], Encode | Attempt] = {}

  def step(self, command: Step) -> StepResult:
    """Nothing is computed."""
    samples = command.samples or self._intake.samples_per_step
    tokens = self._intake.tokens(command.first_sample, samples)
    return StepResult({}, tokens, samples)

  def finish(self, result: StepResult) -> float:
    """No loss."""
    return 0.0

  def resume(self, attempts: Sequence[Attempt]) -> None:
    """Takes over the open answers of a snapshot."""
    for item in attempts:
      self._encoded[item.round, item.attempt] = item

  def capture(self) -> Captured:
    """Captures the open answers; there is nothing else."""
    return Captured(None, (), (), dict(self._encoded))

  def warm_up(self, first_sample: int = 0) -> None:
    """Nothing to compile, nor to read or to copy."""

  prefetch = copy_state = warm_up

  def add_corrections(self, state: Any) -> Any:
    """Adds nothing, because no correction runs without arrays."""
    return state

  def place(self, t: int, p: int, ref: FragmentState, data: bytes) -> None:
    """Notes that version t of a fragment has arrived."""
    held = self._held.get(p)
    newer = held is None or ref.version >= held.ref.version
    if self.downlink is not None and newer:
      self._held[p] = Held(ref, data)
    self._fetched.add((t, p))

  def hold(self, refs: Sequence[FragmentState]) -> None:
    """Says which versions the first anchors are."""
    if self.downlink is not None and self._params:  # a snapshot has none
      for p, ref in enumerate(refs):
        assert self._params[p] == encode_version(p, ref.version), (p, ref)
        self._held[p] = Held(ref, self._params[p])

  def held(self, p: int) -> Held | None:
    """The version that steps can be added to."""
    return self._held.get(p)

  def add(
    self,
    t: int,
    p: int,
    ref: FragmentState,
    held: Held,
    payloads: Sequence[bytes],
  ) -> None:
    """Adds steps, and checks the result as if it had been fetched."""
    data = add_steps(p, ref, held.tensors, payloads, self.downlink)
    self.place(t, p, ref, data)

  def apply(self, command: ApplyFragments) -> None:
    """Forgets what is applied; `KeyError` unless it was placed."""
    for p in command.fragments:
      self._fetched.remove((command.round, p))
    self._fetched = {
      (t, p)
      for t, p in self._fetched
      if p not in command.fragments or t > command.round
    }

  def encode(self, command: Encode) -> Encode:
    """The command itself stands for its arrays."""
    if command.replaces:
      del self._encoded[command.round, command.attempt - 1]
    self._encoded[command.round, command.attempt] = command
    return command

  def is_finite(self, copy: None) -> bool:
    """Always true: there are no numbers."""
    return True

  def norms(self, encoded: Encode) -> tuple[int, ...]:
    """The same norm for every fragment, in 1e-9."""
    return (NORM,) * len(encoded.contributions)

  def drop_versions(self, p: int, before: int) -> None:
    """Does nothing."""

  def find_suspects(self, encoded: Encode, cause: object) -> None:
    """There are no tensors."""

  def get_errors(self, command: Encode) -> tuple[float, ...]:
    """Nothing is compressed."""
    return ()

  def part(self, encoded: Encode) -> bytes:
    """Nothing but a norm for every fragment."""
    return NORM.to_bytes(ANSWER_BYTES) * len(encoded.contributions)

  def settle(self, command: Settle) -> None:
    """Forgets the round's answers; there is no residual."""
    for key in [key for key in self._encoded if key[0] == command.round]:
      del self._encoded[key]


class NullSyncerArrays:
  """Stands in for `SyncerArrays`."""

  def __init__(
    self,
    num_fragments: int,
    downlink: NullDownlink | None = None,
    schedule: Schedule | None = None,
  ):
    """Without a `schedule`, every round must be one global step."""
    self.downlink, self._schedule = downlink, schedule
    self.merges_groups = schedule is not None
    self._versions = dict.fromkeys(range(num_fragments), 0)
    self._candidates: dict[int, dict[int, int]] = {}
    self._answers: set[AnswerId] = set()

  def load(self, p: int, params: bytes, outer: bytes) -> None:
    """Takes only the version's number from the bytes."""
    self._versions[p] = int(params.partition(b" of ")[2])

  def keep(self, fragments: Collection[int]) -> None:
    """Drops all fragments but these."""
    self._versions = {p: self._versions[p] for p in sorted(fragments)}

  def create(self, kept: Collection[int]) -> Iterator[tuple[int, Any]]:
    """Version 0 of every fragment, one by one; only `kept` ones are held."""
    yield from self.capture().items()
    self.keep(kept)

  def steer(self, settings: Any) -> None:
    """Does nothing: there is no outer optimizer."""

  def warm_up(self) -> None:
    """Nothing to compile."""

  def capture(self) -> dict[int, tuple[int, int, None]]:
    """The fragments, each by its version."""
    return {p: (p, version, None) for p, version in self._versions.items()}

  def pack(
    self, fragment: tuple[int, int, bytes | None]
  ) -> tuple[bytes, bytes, bytes | None]:
    """The fragment and its version, in words; no outer state; the step."""
    p, version, step = fragment
    return encode_version(p, version), b"", step

  def pack_params(self, fragment: tuple[int, int, bytes | None]) -> bytes:
    """The first item of `pack`."""
    return self.pack(fragment)[0]

  def pack_step(self, fragment: tuple[int, int, bytes | None]) -> bytes | None:
    """The last item of `pack`."""
    return fragment[2]

  def checksums(
    self, fragment: tuple[int, int, bytes | None]
  ) -> tuple[tuple[int, str], ...]:
    """Size and checksum of the first two items of `pack`."""
    return tuple((len(x), wire.checksum(x)) for x in self.pack(fragment)[:2])

  def inspect(
    self, key: AnswerId, due: Sequence[int], data: bytes
  ) -> tuple[int, ...] | None:
    """The norms; None for an answer that holds no numbers."""
    size = ANSWER_BYTES
    if len(data) != size * len(due):  # A stand-in has no gradient sizes.
      raise LengthError(f"{len(data)} bytes for {len(due)} fragment(s)")
    norms = [data[i * size : (i + 1) * size] for i in range(len(due))]
    if NON_FINITE in norms:
      return None
    self._answers.add(key)
    return tuple(map(int.from_bytes, norms))

  def get_peaks(self, key: AnswerId) -> tuple[int, ...]:
    """An answer has no values."""
    return ()

  def estimate_norms(self, fragments: Sequence[int]) -> tuple[int, ...]:
    """A fragment has no values."""
    return ()

  def drop(self, key: AnswerId) -> None:
    """Lets go of an answer."""
    self._answers.discard(key)

  def merge(
    self, t: int, p: int, index: int, counted: Sequence[Counted]
  ) -> tuple[int, int, bytes | None]:
    """Makes round t's candidate; asserts that the counted answers are held."""
    for item in counted:
      key = AnswerId.of(t, item)
      assert key in self._answers, key
    version = self._schedule.version_before(p, t + 1) if self._schedule else t
    self._candidates.setdefault(t, {})[p] = version
    if self.downlink is None:
      return p, version, None
    ends = (self._versions[p], version)
    return p, version, b"".join(end.to_bytes(STEP_BYTES // 2) for end in ends)

  def measure(self, t: int) -> None:
    """Returns no figures, because there are no arrays."""

  def close(self, t: int, won: bool) -> None:
    """Adopts round t's candidate if it has won; drops the round's answers."""
    versions = self._candidates.pop(t)
    if won:
      self._versions |= versions
    self._answers = {key for key in self._answers if key.round > t}


def encode_version(p: int, version: int) -> bytes:
  """Returns the bytes that stand for a version of a fragment."""
  return b"%d of %d" % (p, version)
