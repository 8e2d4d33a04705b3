"""Charges a simulated life for work that does not pass through the exchange.

Jobs save and restore checkpoints, and merge, by plain calls that return at
once. These wrappers record the time as owed, and the process lets it pass
before it serves the job's next request.
"""

import functools
from collections.abc import Callable
from typing import Protocol

from ddiloco.engine._streaming.streams import Collector
from ddiloco.engine.actor import Lane
from ddiloco.engine.compute import Restored
from ddiloco.engine.null_arrays import encode_version
from ddiloco.sim._links.network import DOWN, UP, Network
from ddiloco.sim._links.stand_ins import SizedStateBytes
from ddiloco.sim.process import Process

_Save = Callable[[object, dict[str, object]], None]


class _Sized(Protocol):
  num_bytes: int


class _LearnerArrays(Protocol):
  travel: _Sized


class _SyncerArrays(Protocol):
  merge: Callable[..., object]


class _Compute(Protocol):
  """The methods of `JaxCompute` and `NullCompute` that are charged for."""

  restore: Callable[..., Restored | None]
  learner_arrays: Callable[..., _LearnerArrays]
  resumed_arrays: Callable[..., _LearnerArrays]
  syncer_arrays: Callable[..., _SyncerArrays]

  def travel(self, learner: int) -> _Sized: ...

  def saver(self, learner: int) -> _Save: ...

  def state_bytes(self, learner: int) -> _Sized:
    """Only needed where the arrays are real."""

  def initial(self, learner: int, p: int) -> bytes:
    """Only needed where the arrays are real."""


class _SizedArrays:
  """A learner's arrays, whose state goes to a peer at its true size."""

  def __init__(self, arrays: _LearnerArrays, travel: _Sized):
    self._arrays, self.travel = arrays, travel

  def __getattr__(self, name: str) -> object:
    return getattr(self._arrays, name)


class _ChargedArrays:
  """A syncer's arrays, whose process owes the time of each merge."""

  def __init__(self, arrays: _SyncerArrays, process: Process):
    self._arrays, self._process = arrays, process

  def __getattr__(self, name: str) -> object:
    return getattr(self._arrays, name)

  def merge(self, *args: object, **options: object) -> object:
    self._process.owed.append(self._wait)
    return self._arrays.merge(*args, **options)

  def _wait(self, lane: Lane, go_on: Callable[[], None]) -> None:
    if lane is Lane.COMPUTE:  # There the job's `Ready` takes the time.
      go_on()
    else:
      self._process.heap.after(self._process.compute_ns(), go_on)


class ChargedCompute:
  """A world's compute, as one life uses it."""

  def __init__(self, compute: _Compute, process: Process, network: Network):
    self._compute, self._process, self._network = compute, process, network

  def __getattr__(self, name: str) -> object:
    return getattr(self._compute, name)

  def travel(self, learner: int) -> _Sized:
    """The layout of a state that goes to a peer, with its true size."""
    sizes = self._network.sizes
    if sizes is None:
      return self._compute.travel(learner)
    return SizedStateBytes(sizes.transfer)

  def learner_arrays(self, learner: int, *args: object) -> _LearnerArrays:
    """The arrays of a life that begins."""
    return self._sized(learner, self._compute.learner_arrays(learner, *args))

  def resumed_arrays(self, learner: int, *args: object) -> _LearnerArrays:
    """The arrays of a life that goes on from a snapshot."""
    return self._sized(learner, self._compute.resumed_arrays(learner, *args))

  def arrays_receiver(self, learner: int, header: object) -> Collector:
    """Does what `resumed_arrays` does with bytes that arrive in pieces."""
    return Collector(functools.partial(self.resumed_arrays, learner, header))

  def _sized(self, learner: int, arrays: _LearnerArrays) -> _LearnerArrays:
    if self._network.sizes is not None:
      return _SizedArrays(arrays, self.travel(learner))
    return arrays

  def initial(self, learner: int, p: int) -> bytes:
    """Version 0 of a fragment, which a learner draws instead of reading it."""
    if self._network.sizes is None:
      return self._compute.initial(learner, p)
    return encode_version(p, 0)

  def position(self, learner: int) -> object:
    """A checkpoint's position, which is read without its arrays."""
    restored = self._compute.restore(learner)
    return restored and restored.position

  def restore(self, learner: int, *args: object, **options: object) -> object:
    """Restores a checkpoint, which takes the time of reading it."""
    restored = self._compute.restore(learner, *args, **options)
    if restored is not None:
      self._owe_checkpoint(learner, DOWN, lambda: None)
    return restored

  def saver(self, learner: int) -> _Save:
    """Saves checkpoints. One exists only once all of it has been written."""
    save = self._compute.saver(learner)

    def charged(state: object, position: dict[str, object]) -> None:
      self._owe_checkpoint(learner, UP, lambda: save(state, position))

    return charged

  def syncer_arrays(self, **options: object) -> _ChargedArrays:
    """A syncer's arrays, whose merges also take time during a take-over."""
    arrays = self._compute.syncer_arrays(**options)
    return _ChargedArrays(arrays, self._process)

  def _owe_checkpoint(
    self, learner: int, direction: str, done: Callable[[], None]
  ) -> None:
    network, process = self._network, self._process
    if network.sizes is None:
      size = self._compute.state_bytes(learner).num_bytes
    else:
      size = network.sizes.checkpoint

    def wait(lane: Lane, go_on: Callable[[], None]) -> None:
      def moved() -> None:
        done()
        go_on()

      network.carry_checkpoint(process.who, direction, size, moved)

    process.owed.append(wait)
