"""Reads and writes the pieces of one PyTorch tensor."""

import gc
import math
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import jax
import numpy as np
import torch

from ddiloco.loop import torch_devices, torch_moments
from ddiloco.loop.interfaces import Index, InPlaceLeaf, Moment
from ddiloco.loop.pending import Fetched, Pending
from ddiloco.loop.torch_tensors import OptimizerCopies
from ddiloco.loop.torch_transfers import DTYPES, TorchTransfers, view

PLAIN_TYPES = torch.Tensor, torch.nn.Parameter
Bounds = tuple[tuple[int | None, int | None], ...]  # of an index
Written = dict[tuple[str, Bounds], None]  # the pieces, in order


class TorchLeaf(InPlaceLeaf):
  """A parameter or a buffer."""

  def __init__(
    self,
    path: str,
    tensor: torch.Tensor,
    written: Written | None = None,
    copies: OptimizerCopies | None = None,
    transfers: TorchTransfers | None = None,
  ) -> None:
    self.tensor, self._path, self._written = tensor, path, written
    self._copies, self._transfers = copies, transfers or TorchTransfers()
    # Whether the learner has changed a value. A device may have yet to say so.
    self._is_moved: bool | torch.Tensor = False
    self._bits: np.ndarray | None = None  # see `keep_view`

  @property
  def is_moved(self) -> bool:
    """See `Weight`."""
    self._is_moved = bool(self._is_moved)
    return self._is_moved

  @property
  def is_known_moved(self) -> bool:
    """The same, but only as far as it is known without waiting."""
    return self._is_moved is True

  @property
  def transfers(self) -> TorchTransfers:
    """See `InPlaceLeaf`."""
    return self._transfers

  @property
  def shape(self) -> tuple[int, ...]:
    """See `InPlaceLeaf`."""
    return tuple(self.tensor.shape)

  @property
  def dtype(self) -> np.dtype:
    """See `InPlaceLeaf`."""
    return DTYPES[self.tensor.dtype]

  @property
  def aval(self) -> object:
    """See `InPlaceLeaf`."""
    return self.tensor.shape, self.tensor.dtype

  def select(self, index: Index) -> torch.Tensor:
    """Returns a view of a piece."""
    tensor = self.tensor.detach()
    return tensor[index] if index else tensor  # Indexing takes long.

  def _follow_loop(self) -> AbstractContextManager[object]:
    return self._transfers.follow_loop(self.tensor.device)

  def read(self, index: Index) -> np.ndarray:
    """See `InPlaceLeaf`."""
    piece = self.select(index)
    # It is widened on the host, so that the device needs no memory for that.
    is_copied = piece.device.type != "cpu"
    with self._follow_loop():
      values = piece.cpu().to(torch.float32, copy=not is_copied)
    return np.asarray(values.numpy())

  def equals(self, values: np.ndarray) -> bool:
    """See `InPlaceLeaf`."""
    with self._follow_loop():
      own = self.tensor.detach().cpu()
    return bool(torch.equal(own, view(values).to(own.dtype)))

  def keep_view(self, keeps: bool) -> None:
    """Lets `sample` hold the GIL on a CPU, until the tensor may have moved."""
    is_kept = keeps and is_on_host(self.tensor)
    self._bits = view_bits(self.tensor.data) if is_kept else None

  def sample(self, index: Index) -> Fetched:
    """See `InPlaceLeaf`."""
    if self._bits is not None:
      box: Any = (*index, ...)  # A scalar stays an array.
      data = self._bits[box].data.tobytes()
      values = np.frombuffer(data, self.dtype)
      return values.astype(np.float32) if values.itemsize > 4 else values
    return torch_devices.fetch(
      self.select(index), lambda x: x.float().numpy().ravel()
    )

  def measure_sizes(
    self, index: Index, moment: Moment | None
  ) -> Pending | None:
    """See `InPlaceLeaf`."""
    if moment is None or not torch_moments.fits(moment, self.shape):
      moment = self._copies.find_moment(self._path) if self._copies else None
    with self._follow_loop():
      return moment and torch_moments.measure(moment, self.shape, index)

  def has_stale_copy(self) -> bool:
    """See `InPlaceLeaf`."""
    gc.collect()  # A tensor that the script has dropped proves nothing.
    own = self.tensor.detach()
    known = self._copies.list_copies(self._path) if self._copies else []
    reached = {x.untyped_storage().data_ptr() for x in (own, *known)}
    optimizers = list_instances(torch.optim.Optimizer)
    held: list[object] = [x.param_groups for x in optimizers]
    held += [list(x.state.values()) for x in optimizers]
    held += [x for x in list_instances(torch.Tensor) if _is_finer(x, own)]
    return any(
      _contains(x.detach(), own)
      for x in jax.tree.leaves(held)
      if type(x) in PLAIN_TYPES and x.layout == torch.strided
      if x.untyped_storage().data_ptr() not in reached
    )

  def write(self, index: Index, values: np.ndarray) -> None:
    """See `InPlaceLeaf`."""
    with self._follow_loop():
      self._write(index, view(values))

  def merge(self, index: Index, values: np.ndarray) -> None:
    """See `InPlaceLeaf`."""
    new = view(values)
    with self._follow_loop():
      if self.tensor.dtype == torch.float64:
        old = self.select(index).cpu()
        new = new + (old - old.float()).nan_to_num(0, 0, 0)
      self._write(index, new)

  def keep_range(
    self, index: Index, low: float, high: float
  ) -> Callable[[], None]:
    """See `InPlaceLeaf`."""
    with self._follow_loop():
      least, most = (x.float() for x in self.select(index).aminmax())
      lower = torch.full_like(least, -math.inf).masked_fill_(least >= low, low)
      upper = torch.full_like(most, math.inf).masked_fill_(most <= high, high)

    def clip() -> None:
      with self._follow_loop():
        self._write(index, self.select(index).clamp(lower, upper))

    return clip

  def add(self, index: Index, change: torch.Tensor, *, moves: bool) -> None:
    """Adds values on its device to a piece; it `moves` unless all are zero."""
    piece, copies = self.select(index), self._list_copies(index)
    old = piece.clone() if copies else piece
    piece.add_(change)
    for copy in copies:
      _shift(copy, old, piece)
    if moves:
      self._is_moved = True
    self._count_write(index)

  def store(self, index: Index, values: torch.Tensor) -> None:
    """See `Weight`."""
    piece = self.select(index)
    values = values.to(piece.dtype)
    if self._copies is not None and not self.is_known_moved:
      self._note_difference(piece, values.to(piece))
    for copy in self._list_copies(index):
      _shift(copy, piece, values)
    piece.copy_(values)

  def _note_difference(self, old: torch.Tensor, new: torch.Tensor) -> None:
    if torch_devices.is_asynchronous(old):
      differs, before = old.ne(new).any(), self._is_moved
      self._is_moved = differs if before is False else differs | before
    else:
      self._is_moved = self.is_moved or not old.equal(new)

  def _list_copies(self, index: Index) -> list[torch.Tensor]:
    copies = self._copies.list_copies(self._path) if self._copies else ()
    return [x.detach()[index] for x in copies]

  def _write(self, index: Index, values: torch.Tensor) -> None:
    self.store(index, values)
    self._count_write(index)

  def _count_write(self, index: Index) -> None:
    self.writes += 1
    if self._written is not None:
      bounds = tuple((part.start, part.stop) for part in index)
      self._written[self._path, bounds] = None


def is_on_host(tensor: torch.Tensor) -> bool:
  """Whether NumPy can view the tensor's memory."""
  return type(tensor) in PLAIN_TYPES and bool(tensor.is_cpu)


def view_bits(tensor: torch.Tensor) -> np.ndarray:
  """Returns a view of a host tensor; with integers for bfloat16."""
  is_foreign = tensor.dtype == torch.bfloat16
  # `numpy` would forbid resizing the tensor's storage, as offloading does.
  return np.from_dlpack(tensor.view(torch.int16) if is_foreign else tensor)


def _is_finer(tensor: torch.Tensor, weight: torch.Tensor) -> bool:
  """Whether a tensor of the weight's shape has values that its type lacks."""
  fits = torch_moments.is_plain(tensor) and tensor.shape == weight.shape
  return fits and not tensor.to(weight.dtype).to(tensor.dtype).equal(tensor)


def _contains(buffer: torch.Tensor, weight: torch.Tensor) -> bool:
  """Whether a part of a buffer rounds to the weight, as in flat masters."""
  size = weight.numel()
  if buffer.numel() < size or not weight.any():
    return False
  values, part = buffer.reshape(-1).cpu().to(weight.dtype), weight.cpu().ravel()
  peak = int(part.abs().argmax())
  starts = (values[peak:] == part[peak]).nonzero().ravel().tolist()
  return any(values[i : i + size].equal(part) for i in starts)


def list_instances[Kind](kind: type[Kind]) -> list[Kind]:
  """Finds the objects of a class, except those that `gc.freeze` has hidden."""
  # `isinstance` would wake lazy proxies.
  return [x for x in gc.get_objects() if issubclass(type(x), kind)]


def _shift(copy: torch.Tensor, old: torch.Tensor, new: torch.Tensor) -> None:
  """Keeps a copy's distance from its weight, unless either has diverged."""
  distance = (copy - old.to(copy)).nan_to_num_(0, 0, 0)
  copy.copy_(distance.add_(new.to(copy)))
