"""Lets a learner read and write the parameters of a PyTorch module in place.

The learner's own arrays stay in host memory. Only the pieces of the fragment
that is due cross to or from the module's device.

In a run that is under way, a hook notices weights that the loop loads after it
has joined. It compares them when the first gradient is computed, before any
optimizer has changed them.
"""

import inspect
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import cast

import jax
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import unserializable_hook

from ddiloco.algo.fragments import named_leaves
from ddiloco.config import ConfigError
from ddiloco.loop import torch_devices, torch_tensors
from ddiloco.loop.buffers import Buffers
from ddiloco.loop.interfaces import InPlaceLeaf
from ddiloco.loop.pending import Pending
from ddiloco.loop.torch_leaf import (
  PLAIN_TYPES,
  TorchLeaf,
  list_instances,
)
from ddiloco.loop.torch_listing import Listing, Sampler
from ddiloco.loop.torch_replicas import Replicas
from ddiloco.loop.torch_tensors import OptimizerCopies
from ddiloco.loop.torch_transfers import DTYPES, TorchTransfers


class RestoreCheck:
  """Keeps the run's weights in host memory until the first step has ended."""

  def __init__(self, tensors: Mapping[str, torch.Tensor]) -> None:
    """Takes the tensors by their paths, once they have the run's values."""
    self._tensors = tensors
    self.is_restored: bool | None = None  # None: there was no gradient yet
    hook = unserializable_hook(lambda _: self._compare())
    trained = [x for x in tensors.values() if x.requires_grad]
    self._hooks = [x.register_hook(hook) for x in trained]
    self.joined = {
      k: x.detach().to("cpu", copy=True) for k, x in tensors.items()
    }

  def _compare(self) -> None:
    if self.is_restored is None:
      self.is_restored = not all(
        x.detach().cpu().equal(self.joined[path].to(x.dtype))
        for path, x in self._tensors.items()
      )

  def remove_hooks(self) -> None:
    """Lets the weights be freed."""
    for hook in self._hooks:
      hook.remove()


# Wrappers add these to the names. A path is the same with and without them.
_WRAPPERS = re.compile(r"(?<![^.])(_orig_mod|_checkpoint_wrapped_module)\.")
# These keep only a part of each parameter, or a master copy of their own.
_UNSUPPORTED = {
  "FullyShardedDataParallel": "FSDP",
  "FSDPModule": "FSDP",
  "DeepSpeedEngine": "DeepSpeed",
}
_IGNORED = "_ddp_params_and_buffers_to_ignore"


class TorchModel:
  """The `leaves.Model` of a module, or of a pytree of tensors."""

  def __init__(self, params: object, collective: bool | None = False) -> None:
    """Raises `ConfigError` for what cannot be exchanged."""
    _refuse_wrappers(params)
    self.params = params
    self._leaves: dict[str, TorchLeaf] = {}
    group = _find_group(params, collective)
    self.group = None if group is None else Replicas(group, self._leaves)
    self._ignored = set() if group is None else _find_ignored(params)
    self._was_trainable: dict[str, bool] = {}  # at the join
    self._restore_check: RestoreCheck | None = None
    self._copies = OptimizerCopies(self._leaves)
    self._transfers = TorchTransfers()
    # These stay valid as long as no tensor has been replaced or moved.
    self._listing: Listing | None = None
    self._listed: dict[str, TorchLeaf] = {}
    self._devices: set[torch.device] = set()  # that the loop runs ahead of
    self._sampler: Sampler | None = None
    self._is_watching = False
    self._is_steady = False  # whether a step has left all tensors in place

  def list_leaves(self, params: object) -> Mapping[str, TorchLeaf]:
    """See `Model`. A loop may have replaced a parameter since the last step."""
    is_same = self._listing is not None and self._listing.matches(params)
    self._set_steady(is_same and self._is_watching)
    if not is_same:
      self._listed, self._sampler = self._find_leaves(params), None
      self._listing = Listing(params)
      tensors = [leaf.tensor for leaf in self._listed.values()]
      asynchronous = filter(torch_devices.is_asynchronous, tensors)
      self._devices = {x.device for x in asynchronous}
    return self._listed

  def _set_steady(self, is_steady: bool) -> None:
    """Makes or drops the views that keep the tensors' present memory."""
    if is_steady != self._is_steady:
      self._is_steady, self._sampler = is_steady, None
      for leaf in self._listed.values():
        leaf.keep_view(is_steady)

  def _find_leaves(self, params: object) -> dict[str, TorchLeaf]:
    leaves, written = {}, self.group.written if self.group else None
    trainable = dict(_list_trainable(params))
    if trainable.keys() != self._leaves.keys() or not trainable:
      self._check_trainable(params, trainable.keys())
    for path, tensor in trainable.items():
      leaf = self._leaves.get(path)
      if leaf is None or leaf.tensor is not tensor:
        _check_tensor(path, tensor, self._ignored)
        leaf = self._leaves[path] = TorchLeaf(
          path, tensor, written, self._copies, self._transfers
        )
      leaves[path] = leaf
    return leaves

  def _check_trainable(self, params: object, paths: Collection[str]) -> None:
    """Raises if nothing is trained, or if `requires_grad` has changed."""
    if not self._leaves:
      if not paths:
        raise ConfigError(
          "the module has no trainable parameter. Set requires_grad on those "
          "that the run trains."
        )
      self._was_trainable = _list_requires_grad(params)
    for name, is_trainable in _list_requires_grad(params).items():
      if self._was_trainable.get(name, is_trainable) != is_trainable:
        raise ValueError(
          f"the parameter {name!r} was {'un' * is_trainable}frozen after the "
          "join, but a run's parameters are fixed. Start a new run, and pass "
          "dict(model.named_parameters()) to ddiloco.join and island.step. "
          "With a callback, keep requires_grad set, and hold a layer with a "
          "learning rate of 0."
        )

  def list_stored(self, paths: Collection[str]) -> dict[str, TorchLeaf]:
    """See `Model`. A loop that has joined with a dict has dots in its paths."""
    tensors = dict(_list_trainable(self.params))
    stored = {_make_path(path): path for path in paths}
    for path, tensor in _list_parameters(self.params).items():
      if path in stored:
        tensors.pop(path, None)
        tensors[stored[path]] = tensor
    for path, tensor in tensors.items():
      _check_tensor(path, tensor, ())
    return {path: TorchLeaf(path, x) for path, x in tensors.items()}

  def list_state(self, state: object) -> dict[str, TorchLeaf] | None:
    """See `Model`. Of a module, these are the buffers that it would save."""
    if isinstance(state, torch.nn.Module):
      named = _unwrap(state).state_dict(keep_vars=True).items()
    else:
      named = dict(named_leaves(state)).items()
    tensors = {k: x for k, x in named if isinstance(x, torch.Tensor)}
    buffers = {
      _make_path(name): TorchLeaf(name, x)
      for name, x in tensors.items()
      if x.dtype in DTYPES and not isinstance(x, torch.nn.Parameter)
    }
    return buffers if tensors else None

  def list_buffers(self, paths: Collection[str] = ()) -> Buffers:
    """See `Model`."""
    if not isinstance(self.params, torch.nn.Module):
      return {}
    leaves = self.list_stored(paths or self._leaves)
    module, merged = _unwrap(self.params), [x.tensor for x in leaves.values()]
    found = torch_tensors.list_buffers(module, merged, _make_path)
    if self.group is not None and not self.group.leads:  # It keeps its own.
      for name, tensor in (*module.named_parameters(), *module.named_buffers()):
        if id(tensor) in self._ignored:
          found.pop(_make_path(name), None)
    return found

  def watch(self, *, is_new: bool) -> None:
    """See `Model`."""
    self._copies.watch()
    self._is_watching = True
    if not is_new and (self.group is None or self.group.leads):
      tensors = {path: leaf.tensor for path, leaf in self._leaves.items()}
      self._restore_check = RestoreCheck(tensors)

  def undo_restore(self, *, is_replaced: bool) -> bool:
    """See `Model`."""
    check, self._restore_check = self._restore_check, None
    if check is None:
      return False
    check.remove_hooks()
    undoes = is_replaced if check.is_restored is None else check.is_restored
    for path, tensor in check.joined.items() if undoes else ():
      self._leaves[path].assign(tensor.float().numpy())
    return undoes

  def stop_watching(self) -> None:
    """See `Model`."""
    self._copies.stop_watching()
    self._is_watching = False
    self._set_steady(False)
    if self._restore_check is not None:
      self._restore_check.remove_hooks()
    self._restore_check = None

  def sample(
    self, leaves: Sequence[InPlaceLeaf], *, is_listed: bool = False
  ) -> Callable[[], bytes]:
    """See `Model`. A device runs one kernel for many tensors."""
    sampler = self._sampler if is_listed else None
    if sampler is None:
      tensors = [x.tensor for x in cast(Sequence[TorchLeaf], leaves)]
      sampler = Sampler(tensors, is_steady=self._is_steady)
    if is_listed:
      self._sampler = sampler
    return sampler.sample()

  def finish_step(self, loss: object) -> tuple[object, Pending | None]:
    """See `Model`."""
    self._copies.finish_step()
    self._transfers.note_streams(self._devices)
    loss = jax.tree.map(_average, loss)
    return loss, torch_devices.Marker(self._devices) if self._devices else None


def _average(value: object) -> object:
  if not isinstance(value, torch.Tensor):
    return value
  mean = value.detach().float()
  mean = mean.mean() if mean.ndim else mean
  is_late = torch_devices.is_asynchronous(mean)
  return torch_devices.fetch(mean) if is_late else float(mean)


def _make_path(name: str) -> str:
  return _WRAPPERS.sub("", name).replace(".", "/")


def _unwrap(module: torch.nn.Module) -> torch.nn.Module:
  module = getattr(module, "_orig_mod", module)
  replicating = DistributedDataParallel, torch.nn.DataParallel
  return module.module if isinstance(module, replicating) else module


def _list_parameters(params: object) -> dict[str, torch.Tensor]:
  """Returns all parameters of a module by their paths; none of a pytree."""
  if not isinstance(params, torch.nn.Module):
    return {}
  return {_make_path(k): x for k, x in _unwrap(params).named_parameters()}


def _list_requires_grad(params: object) -> dict[str, bool]:
  return {path: x.requires_grad for path, x in _list_parameters(params).items()}


def _list_trainable(params: object) -> Iterator[tuple[str, torch.Tensor]]:
  """Yields each tensor once, also if several parameters share its memory."""
  if isinstance(params, torch.nn.Module):
    every = _unwrap(params).named_parameters()
    named = [(_make_path(name), x) for name, x in every if x.requires_grad]
  else:
    named = list(named_leaves(params))
  seen = set()
  for path, tensor in named:
    is_plain = type(tensor) in PLAIN_TYPES
    if is_plain and not (tensor.is_meta or tensor.is_sparse) and tensor.numel():
      place = tensor.device, tensor.data_ptr(), tensor.numel()
      if place in seen:
        continue
      seen.add(place)
    yield path, tensor


def _refuse_wrappers(params: object) -> None:
  parts = params.modules() if isinstance(params, torch.nn.Module) else ()
  names = {kind.__name__ for part in parts for kind in type(part).__mro__}
  for name in sorted(names & _UNSUPPORTED.keys()):
    raise ConfigError(
      f"the module uses {_UNSUPPORTED[name]}, which ddiloco does not support. "
      "Train each learner on one device, or with DistributedDataParallel."
    )


def _check_tensor(path: str, tensor: object, ignored: Collection[int]) -> None:
  if id(tensor) in ignored:
    raise ConfigError(
      f"DistributedDataParallel ignores the parameter {path!r}, as for an "
      "expert, but all ranks of a learner get the first one's values. Let it "
      "synchronize that parameter. Or pass ddiloco.join and island.step a dict "
      "of the others, and save each rank's own yourself: they are not merged."
    )
  if not isinstance(tensor, torch.Tensor):
    fault = f"a {type(tensor).__name__} among PyTorch tensors"
  elif type(tensor).__name__ == "DTensor":
    fault = "a DTensor, as FSDP and tensor parallelism make"
  elif hasattr(tensor, "ds_id"):
    fault = "partitioned by DeepSpeed"
  elif torch.nn.parameter.is_lazy(tensor) or tensor.is_meta:
    fault = "not initialized"
  elif tensor.layout != torch.strided or tensor.dtype not in DTYPES:
    fault = f"of the type {tensor.dtype} with the layout {tensor.layout}"
  else:
    return
  raise ConfigError(
    f"the parameter {path!r} is {fault}, which ddiloco does not support. Give "
    "each process whole, dense, floating-point parameters, or freeze this one."
  )


def _find_ignored(params: object) -> set[int]:
  """Returns the IDs of the tensors that DistributedDataParallel leaves alone.

  The module that names them need not be the one that the loop has passed.
  """
  own = params.modules() if isinstance(params, torch.nn.Module) else ()
  return {
    id(tensor)
    for module in (*own, *list_instances(torch.nn.Module))
    if inspect.getattr_static(module, _IGNORED, None)
    for name, tensor in (*module.named_parameters(), *module.named_buffers())
    if name in getattr(module, _IGNORED)
  }


def _find_group(
  params: object, collective: bool | None
) -> dist.ProcessGroup | None:
  """Returns the processes that are one learner, if there are several."""
  has_peers = dist.is_available() and dist.is_initialized()
  if collective is False or not has_peers or dist.get_world_size() == 1:
    return None
  wrapper = getattr(params, "_orig_mod", params)
  if isinstance(wrapper, DistributedDataParallel):
    return wrapper.process_group
  if collective is None:
    raise ConfigError(
      "torch.distributed has several processes. If they are one learner, pass "
      "the DistributedDataParallel module or collective=True. If each is a "
      "learner of its own, pass collective=False."
    )
  return dist.group.WORLD
