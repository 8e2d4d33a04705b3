"""An island of several processes: the first decides, all of them compute.

Process 0 lives the learner's life and alone speaks to the exchange. The others
do with their part of the arrays what it does with its own, in the same order:
programs that span processes must start in one order everywhere, and only the
main threads start any.
"""

import functools
import os
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import jax
import numpy as np

from ddiloco.algo import codecs
from ddiloco.engine._streaming import blocks, fragment_bytes, streams
from ddiloco.engine._streaming.streams import Plan, Receiver, Source
from ddiloco.engine.compute import JaxCompute, Restored
from ddiloco.engine.learner_arrays import LearnerArrays, all_finite
from ddiloco.engine.learner_bytes import Captured
from ddiloco.engine.placing import Parts, parts_of
from ddiloco.engine.records import Held, add_steps
from ddiloco.live._hosts.spread import Gather, Scatter, send_shares
from ddiloco.live.checkpoint import checksums
from ddiloco.live.island import Island, Line
from ddiloco.live.log import logger
from ddiloco.protocol import messages, wire
from ddiloco.protocol.learner_types import ApplyFragments, Encode, Settle, Step
from ddiloco.protocol.messages import FragmentState
from ddiloco.protocol.snapshots import LearnerSnapshot
from ddiloco.types import Exit

_COMMANDS = {x.__name__: x for x in (Step, ApplyFragments, Encode, Settle)}
_SHOWN = 0  # in place of a copy's number: the arrays of `Part.shown`


class Copy(NamedTuple):
  """A copy of a program's state, with its finiteness and its checksums."""

  number: int
  state: Any
  finite: jax.Array
  sums: Any  # see `checkpoint.checksums`


class Part:
  """One process's part of a learner."""

  def __init__(self, compute: JaxCompute, learner: int):
    self._compute, self._learner = compute, learner
    self.save = compute.saver(learner)  # all open their checkpoints together
    self._states: dict[str, Any] = {}  # those that a life may begin with
    self.arrays: LearnerArrays | None = None
    self.plan: Plan | None = None  # of the arrays that are expected
    self.assembly: blocks.Assembly | None = None  # what has come of them
    self.shown: Any = None  # arrays that the first process reads from

  def begin(
    self, what: str, value: Any, blobs: Sequence[bytes]
  ) -> tuple[Any, str]:
    """Calls the method `what` of `JaxCompute`; keeps its state by that name.

    Arrays that arrive in blocks take two calls: `expect`, and after the last
    block `finish`. Returns the result, and what was wrong with the bytes.
    """
    try:
      return self._begin(what, value, blobs), ""
    except ValueError as error:
      return None, str(error)

  def _begin(self, what: str, value: Any, blobs: Sequence[bytes]) -> Any:
    compute, m, states = self._compute, self._learner, self._states
    match what:
      case "restore":
        restored = compute.restore(m)
        if restored is not None:
          states[what] = restored.state
          return restored.position
      case "fresh":
        states[what] = compute.fresh(m)
      case "donated":
        states[what] = compute.donated(m, *blobs)
      case "placed":
        states[what] = compute.placed(m, states[value], blobs)
      case "expect":
        self.plan = self._plan(*value, *blobs)
        self.assembly = blocks.Assembly(self.plan.slots)
      case "finish":
        self._finish(value)
      case "show" if value == "anchors":
        self.shown = self.arrays.anchors
      case "show":
        self.shown = compute.model.program.params(compute.fresh(m))
      case "learner_arrays":
        self.plan = self.assembly = self.shown = None
        self.arrays = compute.learner_arrays(m, states[value])
        states.clear()
      case "resumed_arrays":
        header, data = blobs
        header = messages.decode(LearnerSnapshot, bytes(header))
        self.arrays = compute.resumed_arrays(m, header, data)
      case "warm_up":
        self.arrays.warm_up(value)
        if self.save is not None:
          # Else the first checkpoint stalls the island while these compile.
          jax.block_until_ready(_judged(self.arrays.copy_state(last=True)))
        self.shown = None
        compute.let_go()
    return None

  def _plan(self, what: str, state: str | None, header: bytes = b"") -> Plan:
    compute, m = self._compute, self._learner
    if what == "donated":
      return compute.travel(m).plan(compute.fresh(m))
    if what == "resumed":
      attempts = messages.decode(LearnerSnapshot, bytes(header)).attempts
      return compute.bytes(m).plan(compute.fresh(m), attempts)
    program, before = compute.model.program, self._states[state]
    plan = fragment_bytes.plan(compute.model.layout, program.params(before))
    return plan._replace(
      build=lambda arrays: program.with_params(before, plan.build(arrays))
    )

  def _finish(self, what: str) -> None:
    plan, assembly = self.plan, self.assembly
    self.plan = self.assembly = None
    made = plan.build(assembly.arrays())
    if what == "resumed":
      self.arrays = self._compute.captured_arrays(self._learner, made)
    else:
      self._states[what] = made

  def keep(self, number: int, whole: bool) -> Captured:
    """A copy of the state alone, or of all arrays; `state` is a `Copy`."""
    arrays = self.arrays
    if whole:
      captured = arrays.capture()
    else:
      captured = Captured(arrays.copy_state(), (), (), {})
    state = captured.state
    return captured._replace(state=Copy(number, state, *_judged(state)))


def _judged(state: Any) -> tuple[jax.Array, Any]:
  """Whether a state is finite, and its checksums."""
  return all_finite(state), checksums(state)


# --- What the first process's life has instead of its arrays ------------------


class LedCompute:
  """A `JaxCompute` whose learner is trained by several processes.

  In place of a state its methods pass the name under which `Part` keeps it.
  """

  def __init__(self, compute: JaxCompute, learner: int, island: Island):
    self._compute, self._island = compute, island
    self._part = Part(compute, learner)
    self._placed: list[bytes] = []  # the fragments of the state "placed"

  def __getattr__(self, name: str) -> Any:
    return getattr(self._compute, name)

  def begin(self, what: str, value: Any = None, *blobs: bytes) -> list[Any]:
    """Has all processes call `Part.begin`; their results, or `ValueError`."""
    self._island.tell("begin", what, value, blobs=blobs)
    local_answer = self._part.begin(what, value, blobs)
    answers = [local_answer, *self._island.answers()]
    for process, (_, error) in enumerate(answers):
      if error:
        raise ValueError(f"process {process} of the island: {error}")
    return [result for result, _ in answers]

  def restore(self, learner: int) -> Restored | None:
    """The learner's own newest checkpoint, if all processes can read it."""
    position, *others = self.begin("restore")
    if any(other != position for other in others):
      logger.warning(
        "no checkpoint is used: the processes of this island found %s. They "
        "must see one --workdir, or live.checkpoints in a bucket",
        [position, *others],
      )
      return None
    return position and Restored("restore", position)

  def fresh(self, learner: int) -> str:
    """The program's initial state."""
    self.begin("fresh")
    return "fresh"

  def donated(self, learner: int, data: bytes) -> str:
    """The state that a peer has given; `ValueError` if it is damaged."""
    return streams.received(self.state_receiver(learner), [data])

  def state_receiver(self, learner: int) -> Receiver:
    """Does what `donated` does with bytes that arrive in pieces."""
    scatter = self._expect("donated")
    finish = functools.partial(self._finish, "donated")
    return streams.Feeder(self._part.plan, scatter, finish)

  def initial(self, learner: int, p: int) -> bytes:
    """The f32 bytes of fragment p of the program's initial parameters."""
    self.begin("show", "initial")
    params = self._part.shown
    sources = fragment_bytes.sources(self.model.layout, params, p)
    fetch = Gather(self._island, _SHOWN, params)
    return b"".join(streams.chunks(sources, fetch))

  def placed(self, learner: int, state: str, params: Sequence[bytes]) -> str:
    """The state with these parameters, of every fragment; `ValueError`."""
    fragment_bytes.write(
      self.model.layout, params, self._expect("placed", state)
    )
    self._placed = list(params)
    return self._finish("placed")

  def learner_arrays(self, learner: int, state: str) -> "_LedArrays":
    """The arrays of a life that begins with a state."""
    self.begin("learner_arrays", state)
    placed, self._placed = self._placed if state == "placed" else [], []
    return _LedArrays(self._part, self._island, self, placed)

  def resumed_arrays(
    self, learner: int, header: LearnerSnapshot, data: bytes
  ) -> "_LedArrays":
    """The arrays of a life that goes on from a snapshot; `ValueError`."""
    return streams.received(self.arrays_receiver(learner, header), [data])

  def arrays_receiver(self, learner: int, header: LearnerSnapshot) -> Receiver:
    """Does what `resumed_arrays` does with bytes that arrive in pieces."""

    def finish() -> _LedArrays:
      self._finish("resumed")
      return _LedArrays(self._part, self._island, self, [])

    scatter = self._expect("resumed", None, messages.encode(header))
    return streams.Feeder(self._part.plan, scatter, finish)

  def _expect(
    self, what: str, state: str | None = None, *blobs: bytes
  ) -> Scatter:
    self.begin("expect", (what, state), *blobs)
    return Scatter(self._island, self._part.assembly)

  def _finish(self, what: str) -> str:
    self.begin("finish", what)
    return what

  def saver(self, learner: int) -> Any:
    """Saves the learner's checkpoints: each process writes its part."""
    if self._part.save is None:
      return None

    def save(copy: Copy, position: dict[str, Any]) -> None:
      self._island.tell("save", copy.number, position)
      self._part.save(copy.state, position, copy.sums)

    return save


class _LedArrays:
  """The first process's `LearnerArrays`; the others do the same with theirs."""

  def __init__(
    self, part: Part, island: Island, compute: LedCompute, placed: list[bytes]
  ):
    """Takes the bytes of the first anchors, if the host still has them."""
    self._part, self._island, self._compute = part, island, compute
    self._arrays = part.arrays
    self.travel = _Gathered(self._arrays.travel, island)
    self.bytes = _Gathered(self._arrays.bytes, island)
    self._held: dict[int, Held] = {}  # on the host; where steps come
    self._placed = placed
    self._kept = _SHOWN
    self._unused: list[int] = []  # copies that nobody refers to any more

  def __getattr__(self, name: str) -> Any:
    attribute = getattr(self._arrays, name)
    if name not in ("step", "apply", "encode", "settle"):
      return attribute

    def perform(command: Any) -> Any:
      self._island.tell("command", wire.pack(command))
      return attribute(command)

    return perform

  def warm_up(self, first_sample: int) -> None:
    self._placed = []
    self._compute.begin("warm_up", first_sample)

  # --- Copies -----------------------------------------------------------------

  def copy_state(self, last: bool = False) -> Copy:
    return self._keep(whole=False).state

  def capture(self) -> Captured:
    return self._keep(whole=True)

  def _keep(self, *, whole: bool) -> Captured:
    unused, self._unused = self._unused, []
    self._kept = number = self._kept + 1
    self._island.tell("keep", number, whole, unused)
    captured = self._part.keep(number, whole)
    # It lives as long as its copy, which is a tuple: these cannot be watched.
    finite = captured.state.finite
    weakref.finalize(finite, lambda: self._unused.append(number))
    return captured

  def is_finite(self, copy: Copy) -> bool:
    """Whether all numbers of a copied state are; waits for it."""
    return bool(copy.finite)

  # --- Commits ----------------------------------------------------------------

  def place(self, t: int, p: int, ref: FragmentState, data: bytes) -> None:
    """Brings a version to the devices, sending the others their parts."""
    arrays = self._arrays
    tensors = codecs.unpack(codecs.f32_specs(arrays.shapes(p)), data)
    placement = arrays.placement  # another thread may change it
    shardings = arrays.shardings(p, placement)
    for process, link in self._island.arrays.items():
      parts = [
        np.ascontiguousarray(tensor[index])
        for tensor, where in zip(tensors, shardings, strict=True)
        for index in parts_of(process, tensor.shape, where)
      ]
      link.send("fragment", t, p, placement, blobs=parts)
    held = self._held.get(p)
    if arrays.downlink and (not held or ref.version >= held.ref.version):
      self._held[p] = Held(ref, data)
    arrays.receive(t, p, tensors, placement)

  def hold(self, refs: Sequence[FragmentState]) -> None:
    """Says which versions the first anchors are; the host keeps them.

    These are the very bytes that the join has read. After a snapshot they are
    fetched from the devices, and only those that are these versions are kept.
    """
    placed, self._placed = self._placed, []
    if self._arrays.downlink is None:
      return
    if placed:
      self._held = dict(enumerate(map(Held, refs, placed)))
      return
    self._compute.begin("show", "anchors")
    anchors = self._part.shown
    fetch = Gather(self._island, _SHOWN, anchors)
    for p, ref in enumerate(refs):
      data = b"".join(streams.chunks(list(map(Source.of, anchors[p])), fetch))
      if wire.matches(data, ref.params_checksum):
        self._held[p] = Held(ref, data)

  def held(self, p: int) -> Held | None:
    return self._held.get(p)

  def add(
    self,
    t: int,
    p: int,
    ref: FragmentState,
    held: Held,
    payloads: Sequence[bytes],
  ) -> None:
    """Adds steps on the host, as no process's devices have a whole version."""
    steps = add_steps(p, ref, held.tensors, payloads, self._arrays.downlink)
    self.place(t, p, ref, steps)


class _Gathered:
  """`StateBytes` or `LearnerBytes` of arrays that lie on several processes."""

  def __init__(self, layout: Any, island: Island):
    self._layout, self._island = layout, island
    self.digest, self.num_bytes = layout.digest, layout.num_bytes

  def pack(self, copied: Copy | Captured) -> bytes:
    """The bytes of a copy, gathered from all processes."""
    return b"".join(self.chunks(copied))

  def chunks(self, copied: Copy | Captured) -> Iterator[memoryview]:
    """The bytes of `pack`, in pieces that are gathered as they are needed."""
    if isinstance(copied, Copy):
      copy, tree = copied, copied.state
    else:
      copy, tree = copied.state, copied._replace(state=copied.state.state)
    # While this generator has `copy`, the other processes keep theirs.
    fetch = Gather(self._island, copy.number, tree)
    yield from streams.chunks(self._layout.sources(fetch.tree), fetch)


# --- What the others do -------------------------------------------------------


class Follower:
  """A process that does with its part what the first one does with its own."""

  def __init__(self, island: Island, compute: JaxCompute, learner: int):
    self._island, self._compute = island, compute
    self._part = Part(compute, learner)
    self._copies: dict[int, Captured] = {}
    self._here: set[tuple[int, int]] = set()  # fragments: (round, number)
    self._news = threading.Condition()
    self._beside = ThreadPoolExecutor(1, "copies")
    # The script's link tells of a loss.
    island.arrays[0].serve(self._take_fragment)

  def run(self) -> Exit:
    """Follows the script to its end."""
    while True:
      match self._island.next():
        case Line("end", (code, _)):
          self._beside.shutdown()
          self._compute.close()
          return self._island.leave(code)
        case line:
          self._follow(line)

  def _follow(self, line: Line) -> bool:
    """Does what a line of the script says; False if it is of another kind."""
    match line:
      case Line("begin", (what, value), blobs):
        self._island.say(*self._part.begin(what, value, blobs))
      case Line("command", (command,)):
        self._perform(wire.unpack(_COMMANDS, command))
      case Line("keep", (number, whole, unused)):
        for each in unused:
          del self._copies[each]
        self._copies[number] = self._part.keep(number, whole)
      case Line("save", (number, position)):
        copy = self._copies[number].state
        save = self._part.save
        self._beside.submit(_or_end, save, copy.state, position, copy.sums)
      case Line("block", (slot, box), blobs):
        self._part.assembly.write_share(slot, tuple(map(tuple, box)), blobs)
      case Line("gather", (number, wanted)):
        tree = self._tree(number)
        self._beside.submit(_or_end, send_shares, self._island, tree, wanted)
        del tree  # it may be the initial state, which is to be freed
      case _:
        return False
    return True

  def _tree(self, number: int) -> Any:
    """The arrays that the first process reads from under this number."""
    if number == _SHOWN:
      return self._part.shown
    captured = self._copies[number]
    return captured._replace(state=captured.state.state)

  def _perform(self, command: Any) -> None:
    arrays = self._part.arrays
    match command:
      case Step():
        result = arrays.step(command)
        arrays.prefetch(command.first_sample + result.samples)
      case ApplyFragments():
        wanted = {(command.round, p) for p in command.fragments}
        with self._news:
          self._await(wanted)
          self._here -= wanted
        arrays.apply(command)
      case Encode():
        arrays.encode(command)
      case Settle():
        arrays.settle(command)

  def _await(self, wanted: set[tuple[int, int]]) -> None:
    """Waits for these fragments; the caller holds the lock."""
    self._news.wait_for(lambda: wanted <= self._here)

  def _take_fragment(self, line: Line) -> None:
    """Brings this process's part of a new version to its devices."""
    arrays, data = self._part.arrays, iter(line.blobs)
    t, p, placement = line.values
    pairs = zip(arrays.shapes(p), arrays.shardings(p, placement), strict=True)
    arrays.receive(t, p, [Parts(*pair, data) for pair in pairs], placement)
    with self._news:
      self._here.add((t, p))
      self._news.notify()


def _or_end(job: Callable[..., None], *arguments: Any) -> None:
  """Runs a job that the first process waits for; its failure ends them all."""
  try:
    job(*arguments)
  except Exception:
    logger.exception(
      "this process of the island cannot send its part of the arrays to "
      "process 0"
    )
    os._exit(Exit.FAILED)
