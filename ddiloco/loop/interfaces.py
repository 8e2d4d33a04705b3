"""Defines what a learner needs of a framework whose tensors change in place."""

import abc
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import jax
import numpy as np

from ddiloco.algo.packing import Segment
from ddiloco.engine.learner.squares import Kind
from ddiloco.loop.pending import Fetched, Pending

if TYPE_CHECKING:
  from ddiloco.loop.buffers import Buffers


Index = tuple[slice, ...]  # The empty one stands for the whole tensor.


class Moment(NamedTuple):
  """An optimizer's tensors from which a leaf's squared gradients follow."""

  kind: Kind
  arrays: Sequence[Any]


Allocate = Callable[[Sequence[jax.ShapeDtypeStruct]], list[np.ndarray]]


class Transfers(Protocol):
  """Moves the segments of a fragment between the host and in-place leaves."""

  def copy_out(
    self,
    leaves: Sequence[Any],
    segments: Sequence[Segment],
    specs: Sequence[jax.ShapeDtypeStruct],
    allocate: Allocate,
  ) -> tuple[list[np.ndarray], Callable[[], None]]:
    """Begins to fill new arrays; returns them, and what waits until they are.

    They come from `allocate`, unless a device needs special memory.
    """

  def stage(
    self,
    leaves: Sequence[Any],
    segments: Sequence[Segment],
    change: Sequence[np.ndarray],
  ) -> Callable[[Sequence[Any]], None]:
    """Returns what adds these arrays to the leaves, without waiting.

    Any thread may call this during a step, but the result only between steps.
    """

  def convert(self, values: np.ndarray, target: np.ndarray) -> None:
    """Copies values to an array of another type, on the framework's threads."""


class InPlaceLeaf(abc.ABC):
  """A tensor that is read and written in pieces, and never replaced."""

  has_changed = False  # whether `assign` has ever changed a value
  writes = 0  # how often the learner has changed a piece

  @property
  @abc.abstractmethod
  def shape(self) -> tuple[int, ...]:
    """The tensor's shape."""

  @property
  @abc.abstractmethod
  def dtype(self) -> np.dtype:
    """The tensor's floating-point type."""

  @property
  @abc.abstractmethod
  def aval(self) -> object:
    """What must stay the same from step to step, as for a JAX array."""

  @abc.abstractmethod
  def read(self, index: Index) -> np.ndarray:
    """Returns a copy of a piece in float32."""

  @property
  @abc.abstractmethod
  def transfers(self) -> Transfers:
    """What moves fragments, for all leaves of its model."""

  @abc.abstractmethod
  def keep_range(
    self, index: Index, low: float, high: float
  ) -> Callable[[], None]:
    """Returns what clips a piece later, to the bounds that it keeps now."""

  @abc.abstractmethod
  def equals(self, values: np.ndarray) -> bool:
    """Whether the tensor has these values, rounded to its type."""

  @abc.abstractmethod
  def write(self, index: Index, values: np.ndarray) -> None:
    """Rounds values to the tensor's type, and stores them in it."""

  @abc.abstractmethod
  def sample(self, index: Index) -> Fetched:
    """Copies a few values as a vector, without waiting for the device."""

  @abc.abstractmethod
  def measure_sizes(
    self, index: Index, moment: Moment | None
  ) -> Pending | None:
    """Returns a piece's gradient sizes, by default from its own optimizer.

    They form a vector, as in `size_bytes`.
    """

  @abc.abstractmethod
  def has_stale_copy(self) -> bool:
    """Whether an optimizer holds a copy of it that `write` does not reach."""

  def merge(self, index: Index, values: np.ndarray) -> None:
    """Like `write`, but keeps what float32 cannot show of the old values."""
    self.write(index, values)

  @property
  def size(self) -> int:
    """The number of its values."""
    return math.prod(self.shape)

  def assign(self, values: np.ndarray) -> "InPlaceLeaf":
    """Overwrites the whole tensor, and returns it."""
    values = np.asarray(values, np.float32)
    self.has_changed = self.has_changed or not self.equals(values)
    self.write((), values)
    return self

  def __array__(
    self, dtype: np.dtype | None = None, copy: bool | None = None
  ) -> np.ndarray:
    """Returns a copy of the whole tensor."""
    return self.read(()).astype(dtype or self.dtype, copy=False)


class ProcessGroup(Protocol):
  """Processes that each hold the same parameters, and are one learner."""

  leads: bool  # whether this process is the one that uses the exchange

  @property
  def is_open(self) -> bool:
    """Whether the processes can still reach each other."""

  def broadcast(self, data: bytes = b"") -> bytes:
    """Returns the leader's data, and copies the pieces that it has written."""

  def keep_alive(self) -> None:
    """Restarts the timeout of those that wait for the leader's `broadcast`."""


class InPlaceModel(Protocol):
  """The parameters that a loop has joined with."""

  params: object  # as the loop has passed them

  @property
  def group(self) -> ProcessGroup | None:
    """The processes that hold replicas of them, if there are several."""

  def list_leaves(self, params: object) -> Mapping[str, InPlaceLeaf]:
    """Returns the trainable tensors by their paths.

    It returns the previous mapping only if they have their forms and places.
    """

  def list_stored(self, paths: Collection[str]) -> Mapping[str, InPlaceLeaf]:
    """Returns the trainable tensors, and frozen ones that have these paths."""

  def list_state(self, state: object) -> Mapping[str, InPlaceLeaf] | None:
    """Returns the tensors to average; None if they are not the framework's."""

  def list_buffers(self, paths: Collection[str] = ()) -> "Buffers":
    """Returns a module's tensors that are neither trainable nor at `paths`."""

  def watch(self, *, is_new: bool) -> None:
    """Begins to notice optimizers. Keeps the weights, unless the run is new."""

  def undo_restore(self, *, is_replaced: bool) -> bool:
    """Puts those back if the first step began elsewhere; says if it did.

    If no gradient shows that, it assumes so for a model that `is_replaced`.
    """

  def stop_watching(self) -> None:
    """Forgets those weights, and notices no more optimizers."""

  def sample(
    self, leaves: Sequence[InPlaceLeaf], *, is_listed: bool = False
  ) -> Callable[[], bytes]:
    """Copies a few values of each leaf; the result reads them from a device.

    It is faster if the script has not run since `list_leaves`. All calls with
    `is_listed` must have the same paths.
    """

  def finish_step(self, loss: object) -> tuple[object, Pending | None]:
    """Finds master weights, in the loop's thread.

    Returns the loss without the framework's tensors, and what is ready when the
    step is. That is None if the loop is not to run ahead of its devices.
    """
