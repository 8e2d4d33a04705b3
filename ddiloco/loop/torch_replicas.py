"""Keeps the ranks of DistributedDataParallel equal to the first one.

Pieces of parameters go through the module's own group, on their devices. The
record of which pieces follow is read by the hosts. With NCCL, that would wait
for each rank's device, so records go through a group of Gloo instead.

If Gloo cannot connect, each step waits, and a warning names
`GLOO_SOCKET_IFNAME`. Buffers that the module ignores are stored and restored
only for the first rank.
"""

import contextlib
import datetime
import functools
import secrets
import struct
from collections.abc import Iterator, Mapping, Sequence

import msgspec
import torch
import torch.distributed as dist

from ddiloco.live.log import logger
from ddiloco.loop.interfaces import Index
from ddiloco.loop.torch_leaf import Bounds, TorchLeaf, Written

_CONNECT_TIMEOUT = datetime.timedelta(seconds=60)
_SIZE = struct.Struct("<Q")  # of a record; 0: the leader is still at work
_FRAME_BYTES = 4096  # One broadcast carries a record up to about this size.
_BUCKET_BYTES = 1 << 24  # of pieces that are copied, to be sent together
_Piece = tuple[TorchLeaf, Index, torch.Tensor]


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
    for bucket in _fill_buckets([self._find(*x) for x in pieces]):
      self._send_pieces(bucket)
    return data

  def keep_alive(self) -> None:
    """See `ProcessGroup`."""
    self._send_frame(b"", _FRAME_BYTES)

  def _find(self, path: str, bounds: Bounds) -> _Piece:
    leaf, index = self._leaves[path], tuple(slice(*part) for part in bounds)
    return leaf, index, leaf.tensor.detach()[index]

  def _send_pieces(self, bucket: Sequence[_Piece]) -> None:
    if self.leads:
      parts = [x.contiguous().view(-1) for *_, x in bucket]
      self._send(torch.cat(parts) if len(parts) > 1 else parts[0])
      return
    sizes = [x.numel() for *_, x in bucket]
    parts = self._send(bucket[0][2].new_empty(sum(sizes))).split(sizes)
    for (leaf, index, piece), values in zip(bucket, parts, strict=True):
      leaf.store(index, values.view(piece.shape))

  def _send_bytes(self, data: bytes) -> bytes:
    data, size = _SIZE.pack(len(data)) + data, 0
    while not size:
      frame = self._send_frame(data[:_FRAME_BYTES], _FRAME_BYTES)
      (size,) = _SIZE.unpack_from(frame)
    end = _SIZE.size + size
    if end > _FRAME_BYTES:
      frame += self._send_frame(data[_FRAME_BYTES:], end - _FRAME_BYTES)
    return frame[_SIZE.size : end]

  def _send_frame(self, data: bytes, size: int) -> bytes:
    frame = bytearray(data.ljust(size, b"\0") if self.leads else size)
    values = torch.frombuffer(frame, dtype=torch.uint8)
    if self._host_group is None:
      return bytes(self._send(values.to(self._device)).cpu().numpy())
    self._host_group.broadcast(values, 0).wait()
    return bytes(frame)

  def _send(self, tensor: torch.Tensor) -> torch.Tensor:
    dist.broadcast(tensor, self._first, self._group)
    return tensor

  @property
  def _device(self) -> torch.device:
    return next(iter(self._leaves.values())).tensor.device

  @functools.cached_property
  def _host_group(self) -> dist.ProcessGroup | None:
    """The same ranks, for tensors on the host; None if they cannot connect."""
    if "cpu:" in dist.get_backend_config(self._group):
      return self._group
    name = self._send(torch.tensor([secrets.randbits(63)], device=self._device))
    found, cause = None, "on another rank"
    try:
      found = _connect(self._group, f"ddiloco/{int(name)}", self._device)
    except (AttributeError, RuntimeError) as error:  # It may not be built in.
      cause = f"with {error}"
    failures = torch.tensor([int(found is None)], device=self._device)
    dist.all_reduce(failures, group=self._group)
    if not int(failures):
      return found
    logger.warning(
      "connecting this learner's ranks through Gloo has failed %s. So "
      "island.step waits for the device in every step. Set GLOO_SOCKET_IFNAME "
      "to a network interface that links the ranks.",
      cause,
    )
    return None


def _connect(
  group: dist.ProcessGroup, name: str, device: torch.device
) -> dist.ProcessGroup:
  """Returns a group of Gloo with the same ranks and the same timeout.

  `new_group` would not do. Ranks outside the group would have to call it too,
  or else disagree with these on the name of the script's next group.
  """
  store = dist.PrefixStore(name, group.get_group_store())
  gloo = dist.ProcessGroupGloo(
    store, group.rank(), group.size(), _CONNECT_TIMEOUT
  )
  timeout = dist.default_pg_timeout
  with contextlib.suppress(AttributeError, RuntimeError):  # It is not public.
    timeout = group._get_backend(device).options._timeout  # noqa: SLF001
  gloo.set_timeout(timeout)
  return gloo


def _fill_buckets(pieces: Sequence[_Piece]) -> Iterator[list[_Piece]]:
  """Yields runs of pieces that have one type and one device."""
  bucket: list[_Piece] = []
  size, kind = 0, None
  for piece in pieces:
    x = piece[2]
    is_full = size + x.nbytes > _BUCKET_BYTES
    if bucket and (is_full or (x.dtype, x.device) != kind):
      yield bucket
      bucket, size = [], 0
    bucket.append(piece)
    size, kind = size + x.nbytes, (x.dtype, x.device)
  if bucket:
    yield bucket
