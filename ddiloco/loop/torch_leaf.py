"""Reads and writes the pieces of one PyTorch tensor."""

import gc
import types

import jax
import ml_dtypes
import numpy as np
import torch

from ddiloco.algo.importance import Sizes
from ddiloco.loop import torch_moments
from ddiloco.loop.leaves import Index, InPlaceLeaf, Moment
from ddiloco.loop.torch_tensors import OptimizerCopies

DTYPES = {
  torch.bfloat16: np.dtype(ml_dtypes.bfloat16),
  torch.float16: np.dtype(np.float16),
  torch.float32: np.dtype(np.float32),
  torch.float64: np.dtype(np.float64),
}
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
  ) -> None:
    self.tensor, self._path, self._written = tensor, path, written
    self._copies, self.is_moved = copies, False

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

  def _select(self, index: Index) -> torch.Tensor:
    tensor = self.tensor.detach()
    return tensor[index] if index else tensor  # Indexing takes long.

  def read(self, index: Index) -> np.ndarray:
    """See `InPlaceLeaf`."""
    piece = self._select(index)
    # It is widened on the host, so that the device needs no memory for that.
    is_copied = piece.device.type != "cpu"
    values = piece.cpu().to(torch.float32, copy=not is_copied)
    return np.asarray(values.numpy())

  def read_into(self, index: Index, target: np.ndarray) -> None:
    """See `InPlaceLeaf`."""
    _view(target).copy_(self._select(index))

  def convert(self, values: np.ndarray, target: np.ndarray) -> None:
    """See `InPlaceLeaf`."""
    _view(target).copy_(_view(values))

  def equals(self, values: np.ndarray) -> bool:
    """See `InPlaceLeaf`."""
    own = self.tensor.detach().cpu()
    return bool(torch.equal(own, _view(values).to(own.dtype)))

  def measure_sizes(self, index: Index, moment: Moment | None) -> Sizes | None:
    """See `InPlaceLeaf`."""
    if moment is None or not torch_moments.fits(moment, self.shape):
      moment = self._copies.find_moment(self._path) if self._copies else None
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
    self._write(index, _view(values))

  def merge(self, index: Index, values: np.ndarray) -> None:
    """See `InPlaceLeaf`."""
    new = _view(values)
    if self.tensor.dtype == torch.float64:
      old = self._select(index).cpu()
      new = new + (old - old.float()).nan_to_num(0, 0, 0)
    self._write(index, new)

  def store(self, index: Index, values: torch.Tensor) -> None:
    """See `Weight`."""
    piece = self._select(index)
    values = values.to(piece.dtype)
    if self._copies is not None:
      self.is_moved = self.is_moved or not piece.equal(values.to(piece))
      for copy in self._copies.list_copies(self._path):
        _shift(copy.detach()[index], piece, values)
    piece.copy_(values)

  def _write(self, index: Index, values: torch.Tensor) -> None:
    self.store(index, values)
    self.writes += 1
    if self._written is not None:
      bounds = tuple((part.start, part.stop) for part in index)
      self._written[self._path, bounds] = None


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


def _view(array: np.ndarray) -> torch.Tensor:
  """Returns a tensor in the array's memory, even if that must only be read."""
  if array.dtype == ml_dtypes.bfloat16:
    return _view(array.view(np.int16)).view(torch.bfloat16)
  if not array.flags.writeable:  # PyTorch would warn.
    fields = array.__array_interface__ | {"data": (array.ctypes.data, False)}
    holder = types.SimpleNamespace(__array_interface__=fields, base=array)
    array = np.asarray(holder)
  return torch.from_numpy(array)
