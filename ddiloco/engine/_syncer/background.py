"""Keeps a large syncer's state off the critical path of its rounds.

A 12 B model has fragments of 490 MB, and as much outer state again. A round
cannot wait for them. It stores only its encoded step, which also names the
updates that were merged, and those updates stay in the exchange. Parameters and
outer state follow in the background, for every R-th version of a fragment.

The parameters of any version are the newest stored ones plus the steps since.
Its outer state is recomputed by merging the stored updates again, which gives
the same bits.
"""

import contextlib
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from ddiloco.engine import records
from ddiloco.engine.ports import Call, ExchangeError, Job, Together
from ddiloco.protocol import keys, messages, wire
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.messages import (
  Counted,
  FragmentState,
  PartRef,
  Settings,
  StepLink,
)
from ddiloco.protocol.rules import Rules
from ddiloco.protocol.schedule import Schedule

_ROUNDS_A_PREFIX = 100  # of `answer/`; their updates fit one page of a listing
_TRIES = 3


class Downlink(Protocol):
  """Adds encoded steps to parameters."""

  def payload_bytes(self, p: int) -> int:
    """The size of an encoded step of fragment p."""


class Arrays(Protocol):
  """The part of `SyncerArrays` that is needed here; a fragment is opaque."""

  @property
  def downlink(self) -> Downlink | None:
    """None if the run has no encoded steps."""

  def load(self, p: int, params: bytes, outer: bytes) -> None:
    """Takes a stored version of a fragment."""

  def inspect(
    self, key: AnswerId, due: Sequence[int], data: bytes
  ) -> tuple[int, ...] | None:
    """Holds an update for a merge."""

  def steer(self, settings: Settings) -> None:
    """Takes the outer settings of the next merge."""

  def merge(
    self, t: int, p: int, index: int, counted: Sequence[Counted]
  ) -> object:
    """Computes round t's version of a fragment."""

  def close(self, t: int, won: bool) -> None:
    """Adopts round t's versions."""

  def capture(self) -> Mapping[int, object]:
    """The newest version of each fragment that is held."""

  def pack(self, fragment: object) -> tuple[bytes, bytes, bytes | None]:
    """The bytes of the parameters, the outer state and the step."""


def answer_prefixes(committed: int, schedule: Schedule) -> list[str]:
  """Prefixes that cover the updates of open rounds, and few stored ones."""
  first = (committed + 1) // _ROUNDS_A_PREFIX
  last = (committed + schedule.interval + 1) // _ROUNDS_A_PREFIX
  return [f"{keys.ANSWERS}{block:07d}" for block in range(first, last + 1)]


# --- Writing ------------------------------------------------------------------


class _Waiting(NamedTuple):
  """The versions of one round that are to be stored, by fragment."""

  round: int
  refs: Mapping[int, FragmentState]
  fragments: Mapping[int, object]


class Writer:
  """Stores committed versions in full, one round after the other."""

  def __init__(
    self, arrays: Arrays, rules: Rules, say: Callable[[str], None]
  ) -> None:
    """Takes the arrays of the syncer's life; `say` gets news for the log."""
    self._arrays, self._rules, self._say = arrays, rules, say
    self._lock = threading.Lock()
    self._writing = False
    # Both are keyed by the first fragment of a round.
    self._waiting: dict[int, _Waiting] = {}
    self._stored: dict[int, int] = {}  # the newest version stored in full

  def found(self, p: int, version: int) -> None:
    """Notes the newest version of a fragment that was found stored in full."""
    self._stored[p] = version

  def committed(self, t: int, refs: Sequence[FragmentState]) -> None:
    """Queues round t's versions if they are due, or the last ones were lost.

    A newer version takes the place of one that still waits. So a slow store
    costs no memory, and every fragment gets its turn.
    """
    rules, due = self._rules, self._rules.schedule.fragments(t)
    age = t - min(self._stored.get(p, 0) for p in due)
    overdue = age > rules.full_every * rules.schedule.interval
    its_turn = not rules.schedule.versions_since_full(t, rules.full_every)
    with self._lock:
      if its_turn or overdue or due[0] in self._waiting:
        held = self._arrays.capture()
        self._waiting[due[0]] = _Waiting(
          t, {p: refs[p] for p in due}, {p: held[p] for p in due}
        )

  def write(self) -> Job:
    """Stores what is queued, unless another job is doing that."""
    with self._lock:
      if self._writing:
        return
      self._writing = True
    try:
      while (waiting := self._next()) is not None:
        yield from self._store(waiting)
        yield from _prune(waiting.round, waiting.refs.keys())
    except ExchangeError as error:
      self._say(f"the syncer's state will be stored later: {error}")
    finally:
      self._writing = False

  def _next(self) -> _Waiting | None:
    with self._lock:
      first = next(iter(self._waiting), None)
      return None if first is None else self._waiting.pop(first)

  def _store(self, waiting: _Waiting) -> Job:
    for p, ref in waiting.refs.items():
      params, outer, _ = self._arrays.pack(waiting.fragments[p])
      where = ref.version, p, ref.epoch
      # Readers look for the outer state first, so it comes last.
      yield Call("put", (keys.params(*where), params), durable=True)
      yield Call("put", (keys.outer_state(*where), outer), durable=True)
      self._stored[p] = ref.version


def _prune(t: int, due: Collection[int]) -> Job:
  """Deletes what is older than the stored versions before round t's.

  Keeping those gives a joining learner at least R intervals for its download,
  and lets a reader get around one damaged object.
  """
  names = yield Call("list", (keys.STATES,))
  objects = {x: parts for x in names if (parts := keys.state_parts(x))}
  objects = {x: parts for x, parts in objects.items() if parts[1] in due}
  present = set(objects.values())
  whole = [
    version
    for version in {version for version, _, _ in present if version < t}
    if all((version, p, x) in present for p in due for x in ("params", "outer"))
  ]
  oldest_kept = max(whole, default=0)
  old = [name for name, parts in objects.items() if parts[0] < oldest_kept]
  # The updates go first: their states are how a later life finds them.
  for version in sorted({objects[name][0] for name in old} - {0}):
    yield Call("delete_prefix", (keys.answers(version),))
  for name in old:
    yield Call("delete", (name,))


def sweep_answers(committed: int) -> Job:
  """Deletes the updates of committed rounds whose versions are gone."""
  answers = yield Call("list", (keys.ANSWERS,))
  states = map(keys.state_parts, (yield Call("list", (keys.STATES,))))
  versions = {parts[0] for parts in states if parts}
  for name in answers:
    t = keys.answer_round(name)
    if t is None or (t <= committed and t not in versions):
      yield Call("delete", (name,))


# --- Reading ------------------------------------------------------------------


class Recovered(NamedTuple):
  """A version's parameters and outer state."""

  params: bytes
  outer: bytes
  stored: int  # the version from which the outer state was recomputed
  warning: str = ""  # why the outer state is not exactly the committed one
  lost_update: bool = False


def read_fragment(p: int, ref: FragmentState, scratch: Arrays) -> Job:
  """Returns a version as `Recovered`, using `scratch` to merge again.

  The parameters are always the committed ones.

  Raises:
    ValueError: they are gone or damaged, or no stored outer state is left.
  """
  # Another syncer may store and delete versions meanwhile, so a first failure
  # proves nothing.
  for _ in range(_TRIES - 1):
    with contextlib.suppress(ValueError):
      found = yield from _recover(p, ref, scratch)
      if not found.lost_update:
        return found
  return (yield from _recover(p, ref, scratch))


def _recover(p: int, ref: FragmentState, scratch: Arrays) -> Job:
  base, links, outer = yield from _find_outer_state(p, ref, scratch.downlink)
  params = yield from records.read_params(p, base, scratch.downlink)
  if not links:
    return Recovered(params, outer, base.version)
  scratch.load(p, params, outer)
  del params, outer
  lost = ""
  for t, link in links:
    try:
      yield from _merge_again(t, link, scratch)
    except ValueError as error:
      lost = f"an update of round {t} cannot be used: {error}"
      break
  params, outer, _ = scratch.pack(scratch.capture()[p])
  if not wire.matches(params, ref.params_checksum):
    params = yield from records.read_params(p, ref, scratch.downlink)
  warning, why = "", lost or "this processor rounds differently"
  if not wire.matches(outer, ref.outer_checksum):
    warning = (
      f"the outer state of fragment {p}, version {ref.version}, is only "
      f"approximate, because {why}. Its parameters are exact, and training "
      "continues; a replay will differ from here on"
    )
  return Recovered(params, outer, base.version, warning, bool(lost))


def _find_outer_state(
  p: int, ref: FragmentState, downlink: Downlink | None
) -> Job:
  """Walks back to the newest version whose outer state is stored.

  Returns it, the rounds since then with their links, and that outer state.
  """
  links: list[tuple[int, StepLink]] = []
  while True:
    where = ref.version, p, ref.epoch
    item = yield Call("get", (keys.outer_state(*where),), vital=True)
    named = PartRef(ref.outer_bytes, ref.outer_checksum)
    what = f"outer state of fragment {p}, version {ref.version}"
    try:
      records.check_object(item and item.value, named, what)
      return ref, links[::-1], item.value
    except ValueError:
      if ref.step is None or not ref.step.deferred:
        raise
    item = yield Call("get", (keys.step(*where),), vital=True)
    _, link = records._open_step(p, ref, item and item.value, downlink)
    links.append((ref.version, link))
    ref = link.previous


def _merge_again(t: int, link: StepLink, scratch: Arrays) -> Job:
  """Takes a fragment to round t's version; `ValueError` for a lost update."""
  ids = [AnswerId.of(t, item) for item in link.counted]
  if not ids or len(ids) != len(link.parts):
    raise ValueError("its step does not name the updates")
  due = [item.fragment for item in link.counted[0].contributions]
  headers = (Call("get", (keys.answer_header(*x),), vital=True) for x in ids)
  items = yield Together(tuple(headers))
  for key, item, refs in zip(ids, items, link.parts, strict=True):
    data = yield from _read_update(key, item and item.value, refs)
    scratch.inspect(key, due, data)
  scratch.steer(link.outer)
  scratch.merge(t, link.fragment, due.index(link.fragment), link.counted)
  scratch.close(t, True)


def _read_update(
  key: AnswerId, stored: bytes | None, refs: Sequence[PartRef]
) -> Job:
  """Verifies and joins an update's parts; `stored` is its header's object."""
  what = f"bytes of {keys.answer_header(*key)}"
  parts: list[bytes] = []
  with contextlib.suppress(wire.WireError):  # `check_object` reports it.
    if stored is not None and wire.format_of(stored) != 4:
      parts.append(messages.decode_answer(stored)[1])
  for number in range(len(parts), len(refs)):
    item = yield Call("get", (keys.answer_part(*key, number),), vital=True)
    parts.append(item and item.value)
  for part, ref in zip(parts, refs, strict=True):
    records.check_object(part, ref, what)
  return b"".join(parts)
