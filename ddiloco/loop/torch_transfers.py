"""Copies a fragment out of PyTorch tensors, and adds a change to them.

On CUDA, the loop's stream only copies between the tensors and a staging array
on the same device. That array crosses to or from pinned memory on a side
stream, while the loop trains on. Each direction has its own stream, so that an
upload does not queue behind a download, which has to wait for the step's end.
"""

import contextlib
import functools
import itertools
import math
import threading
import types
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

import jax
import ml_dtypes
import numpy as np
import torch

from ddiloco.algo.packing import Segment
from ddiloco.loop import torch_devices
from ddiloco.loop.interfaces import Allocate, Transfers
from ddiloco.loop.leaves import Leaf

DTYPES = {
  torch.bfloat16: np.dtype(ml_dtypes.bfloat16),
  torch.float16: np.dtype(np.float16),
  torch.float32: np.dtype(np.float32),
  torch.float64: np.dtype(np.float64),
}
_TORCH_DTYPES = {dtype: own for own, dtype in DTYPES.items()}


def view(array: np.ndarray) -> torch.Tensor:
  """Returns a tensor in the array's memory, even if that must only be read."""
  if array.dtype == ml_dtypes.bfloat16:
    return view(array.view(np.int16)).view(torch.bfloat16)
  if not array.flags.writeable:  # PyTorch would warn.
    fields = array.__array_interface__ | {"data": (array.ctypes.data, False)}
    holder = types.SimpleNamespace(__array_interface__=fields, base=array)
    array = np.asarray(holder)
  return torch.from_numpy(array)


def _to_array(tensor: torch.Tensor) -> np.ndarray:
  if tensor.dtype == torch.bfloat16:
    return _to_array(tensor.view(torch.int16)).view(ml_dtypes.bfloat16)
  return np.asarray(tensor.numpy())


def _pin(array: np.ndarray | jax.ShapeDtypeStruct) -> torch.Tensor:
  return torch_devices.allocate_pinned(array.shape, _TORCH_DTYPES[array.dtype])


def _select(array: torch.Tensor, x: Segment, first: int = 0) -> torch.Tensor:
  """Returns a segment of a contiguous array that begins at value `first`."""
  offset = int(array.storage_offset()) + x.start - first
  return array.as_strided(x.shape, _list_strides(x.shape), offset)


@functools.lru_cache(maxsize=4096)
def _list_strides(shape: tuple[int, ...]) -> tuple[int, ...]:
  return tuple(math.prod(shape[i + 1 :]) for i in range(len(shape)))


class _Run(NamedTuple):
  """Consecutive segments of one array, whose tensors share a device."""

  array: int
  device: torch.device
  is_asynchronous: bool
  segments: list[Segment]

  def select(self, arrays: Sequence[torch.Tensor]) -> torch.Tensor:
    first, last = self.segments[0], self.segments[-1]
    stop = last.start + math.prod(last.shape)
    return arrays[self.array].view(-1)[first.start : stop]


def _list_runs(
  leaves: Sequence[Leaf], segments: Iterable[Segment]
) -> Iterator[_Run]:
  def locate(x: Segment) -> tuple[int, torch.device, bool]:
    tensor = leaves[x.tensor].tensor
    return x.array, tensor.device, torch_devices.is_asynchronous(tensor)

  for place, run in itertools.groupby(segments, locate):
    yield _Run(*place, list(run))


class TorchTransfers:
  """The `Transfers` of one model."""

  def __init__(self) -> None:
    """Uses each thread's own streams until the loop has taken a step."""
    self._thread: int | None = None
    self._streams: dict[torch.device, torch.cuda.Stream] = {}

  def note_streams(self, devices: Iterable[torch.device]) -> None:
    """Takes the CUDA devices of a step, in the loop's thread."""
    self._thread = threading.get_ident()
    self._streams = {x: torch.cuda.current_stream(x) for x in devices}

  def follow_loop(
    self, device: torch.device
  ) -> contextlib.AbstractContextManager[object]:
    """Orders another thread's work after the loop's, and before its next."""
    if threading.get_ident() == self._thread or device not in self._streams:
      return contextlib.nullcontext()
    return torch.cuda.stream(self._streams[device])

  def convert(self, values: np.ndarray, target: np.ndarray) -> None:
    """See `Transfers`."""
    view(target).copy_(view(values))

  def copy_out(
    self,
    leaves: Sequence[Leaf],
    segments: Sequence[Segment],
    specs: Sequence[jax.ShapeDtypeStruct],
    allocate: Allocate,
  ) -> tuple[list[np.ndarray], Callable[[], None]]:
    """See `Transfers`."""
    runs = list(_list_runs(leaves, segments))
    if any(run.is_asynchronous for run in runs):
      # Only with these very tensors does PyTorch know that a copy is pending.
      targets = list(map(_pin, specs))
      arrays = list(map(_to_array, targets))
    else:
      arrays = allocate(specs)
      targets = list(map(view, arrays))
    markers = {}
    for run in runs:
      if run.is_asynchronous:
        markers[run.device] = self._download(leaves, run, run.select(targets))
        continue
      for x in run.segments:
        _select(targets[x.array], x).copy_(leaves[x.tensor].select(x.box))

    def wait() -> None:
      for marker in markers.values():
        marker.block_until_ready()

    return arrays, wait

  def _download(
    self, leaves: Sequence[Leaf], run: _Run, target: torch.Tensor
  ) -> torch_devices.Marker:
    device, first = run.device, run.segments[0].start
    side = torch_devices.get_side_stream(device, is_upload=False)
    with self.follow_loop(device):
      staged = torch.empty(target.shape, dtype=target.dtype, device=device)
      for x in run.segments:
        _select(staged, x, first).copy_(leaves[x.tensor].select(x.box))
      side.wait_event(torch_devices.record_event(device))
    with torch.cuda.stream(side):
      target.copy_(staged, non_blocking=True)
      staged.record_stream(side)
      return torch_devices.Marker([device])

  def stage(
    self,
    leaves: Sequence[Leaf],
    segments: Sequence[Segment],
    change: Sequence[np.ndarray],
  ) -> Callable[[Sequence[Leaf]], None]:
    """See `Transfers`."""
    sources = list(map(view, change))
    if any(run.is_asynchronous for run in _list_runs(leaves, segments)):
      sources = [_pin(x).copy_(y) for x, y in zip(change, sources, strict=True)]
    moved = {
      x.tensor
      for x in segments
      if leaves[x.tensor].is_known_moved or _select(sources[x.array], x).any()
    }

    def add(leaves: Sequence[Leaf]) -> None:
      for run in _list_runs(leaves, segments):
        with self.follow_loop(run.device):
          values, first = self._upload(run, sources)
          for x in run.segments:
            own = _select(values, x, first)
            leaves[x.tensor].add(x.box, own, moves=x.tensor in moved)

    return add

  def _upload(
    self, run: _Run, sources: Sequence[torch.Tensor]
  ) -> tuple[torch.Tensor, int]:
    """Returns a run's values on its device, and the index of the first one."""
    device, first = run.device, run.segments[0].start
    if device.type == "cpu":
      return sources[run.array], 0
    if not run.is_asynchronous:
      return run.select(sources).to(device), first
    own = torch.cuda.current_stream(device)
    with torch.cuda.stream(
      torch_devices.get_side_stream(device, is_upload=True)
    ):
      staged = run.select(sources).to(device, non_blocking=True)
      own.wait_event(torch_devices.record_event(device))
    staged.record_stream(own)
    return staged, first


if TYPE_CHECKING:
  _IMPLEMENTATION: type[Transfers] = TorchTransfers
