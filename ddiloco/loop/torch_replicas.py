"""Keeps the ranks of DistributedDataParallel equal to the first one."""

from collections.abc import Mapping

import msgspec
import torch
import torch.distributed as dist

from ddiloco.loop.torch_leaf import (
  Bounds,
  TorchLeaf,
  Written,
)


class Replicas:
  """The `ProcessGroup` of DistributedDataParallel."""

  def __init__(
    self, group: dist.ProcessGroup, leaves: Mapping[str, TorchLeaf]
  ) -> None:
    self._group, self._leaves = group, leaves
    self._first = dist.get_global_rank(group, 0)
    self.leads: bool = dist.get_rank(group) == 0
    self.written: Written = {}

  @property
  def is_open(self) -> bool:
    """See `ProcessGroup`."""
    return bool(dist.is_initialized())

  def broadcast(self, data: bytes = b"") -> bytes:
    """See `ProcessGroup`."""
    pieces = [
      (path, bounds)
      for path, bounds in self.written
      if not bounds or (path, ()) not in self.written
    ]
    self.written.clear()
    record = self._send_bytes(msgspec.msgpack.encode((data, pieces)))
    kind = tuple[bytes, list[tuple[str, Bounds]]]
    data, pieces = msgspec.msgpack.decode(record, type=kind)
    for path, bounds in pieces:
      index = tuple(slice(*part) for part in bounds)
      piece = self._leaves[path].tensor.detach()[index]
      if self.leads:
        self._send(piece.contiguous())
      else:
        values = self._send(piece.new_empty(piece.shape))
        self._leaves[path].store(index, values)
    return data

  def keep_alive(self) -> None:
    """See `ProcessGroup`."""
    self._send_size(0)

  @property
  def _device(self) -> torch.device:
    return next(iter(self._leaves.values())).tensor.device

  def _send_size(self, size: int) -> int:
    return int(self._send(torch.tensor([size], device=self._device)))

  def _send_bytes(self, data: bytes) -> bytes:
    while not (size := self._send_size(len(data))):
      pass  # The leader is still at work.
    own = bytearray(data if self.leads else size)
    values = torch.frombuffer(own, dtype=torch.uint8).to(self._device)
    return bytes(self._send(values).cpu().numpy())

  def _send(self, tensor: torch.Tensor) -> torch.Tensor:
    dist.broadcast(tensor, self._first, self._group)
    return tensor
