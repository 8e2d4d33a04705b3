"""All that a PyTorch learner does differently on CUDA.

The host only queues work for a CUDA device, and a loop must keep that queue
full. Reading a value, or copying to or from pageable memory, waits until the
queue is empty. So copies go through pinned memory, and an event tells when they
are done. On any other device, copies are ordinary ones, which may wait.
"""

import contextlib
import functools
from collections.abc import Callable, Iterable, Sequence

import numpy as np
import torch

from ddiloco.loop.pending import Fetched, Pending


def is_asynchronous(tensor: torch.Tensor) -> bool:
  """Whether the other functions of this module apply to the tensor's device."""
  return bool(tensor.is_cuda)


def allocate_pinned(shape: Sequence[int], dtype: torch.dtype) -> torch.Tensor:
  """Returns a host tensor that a device can copy while the host works on.

  PyTorch rounds its size up to a power of two. It reuses the memory once the
  tensor is freed and the copies that were queued for it are done.
  """
  return torch.empty(shape, dtype=dtype, device="cpu", pin_memory=True)


def record_event(device: torch.device) -> torch.cuda.Event:
  """Returns an event for all that is queued on the device's current stream."""
  event = torch.cuda.Event(blocking=True)  # A waiting thread does not spin.
  event.record(torch.cuda.current_stream(device))
  return event


@functools.cache
def get_side_stream(
  device: torch.device, *, is_upload: bool = False
) -> torch.cuda.Stream:
  """Returns the stream on which copies in one direction overlap with steps."""
  return torch.cuda.Stream(device)


class Marker(Pending):
  """Is ready once the devices' current streams have done what is queued now."""

  def __init__(self, devices: Iterable[torch.device]) -> None:
    self._events = {device: record_event(device) for device in devices}

  def is_ready(self) -> bool:
    """See `Pending`."""
    for device, event in self._events.items():
      with torch.cuda.device(device):  # A new thread would start on GPU 0.
        if not event.query():
          return False
    return True

  def block_until_ready(self) -> None:
    """See `Pending`."""
    for device, event in self._events.items():
      with torch.cuda.device(device):
        event.synchronize()

  def read(self) -> np.ndarray:
    """See `Pending`. It has no values."""
    self.block_until_ready()
    return np.zeros(0)


def to_numpy(tensor: torch.Tensor) -> np.ndarray:
  """Returns a host tensor's values; in float32 if NumPy lacks its type."""
  with contextlib.suppress(TypeError):
    return np.asarray(tensor.numpy())
  return np.asarray(tensor.float().numpy())


Convert = Callable[[torch.Tensor], np.ndarray]


class _Download(Marker):
  def __init__(self, tensor: torch.Tensor, convert: Convert) -> None:
    self._host = allocate_pinned(tensor.shape, tensor.dtype)
    self._host.copy_(tensor, non_blocking=True)
    self._convert = convert
    super().__init__([tensor.device])

  def read(self) -> np.ndarray:
    self.block_until_ready()
    return self._convert(self._host)


def fetch(tensor: torch.Tensor, convert: Convert = to_numpy) -> Fetched:
  """Copies a small tensor to the host, without waiting for a CUDA device.

  The result has the values as of the work that is queued on the current stream.
  `convert` gets them as a host tensor, in the thread that reads them.
  """
  if is_asynchronous(tensor):
    return _Download(tensor.detach(), convert)
  return convert(tensor.detach().to("cpu", copy=True))
