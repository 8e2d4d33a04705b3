"""All that a PyTorch learner does differently on CUDA.

The host only queues work for a CUDA device, and a loop must keep that queue
full. Reading a value, or copying to or from pageable memory, waits until the
queue is empty. So copies go through pinned memory, and an event tells when they
are done. On any other device, copies are ordinary ones, which may wait.
"""

import functools
from collections.abc import Sequence

import torch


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
