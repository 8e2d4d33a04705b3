"""Finds a PyTorch module's buffers, frozen parameters and optimizer copies.

An optimizer may step its own copy of a weight. A merge that changed only the
module would be undone by the next step. So each write also shifts the weight's
master, and `z` of a schedule-free optimizer.

A global hook shows which optimizers there are. A master is a tensor that rounds
to the weight after a step. An optimizer either steps it instead of the weight,
or holds it in its state, with a wider type. Equal weights get their masters in
order, and are matched again after each step until they differ. On CUDA that
would wait for the device. So after the first steps, the order is checked two
steps late, and they are matched again only if it has proved wrong.

A master that is older than the join has overwritten the run's weight by the
time it is found. So such a weight is copied before the step, and put back.
"""

import collections
import functools
import itertools
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple, Protocol, cast

import numpy as np
import torch
import xxhash
from torch.optim import Optimizer
from torch.optim.optimizer import (
  register_optimizer_step_post_hook,
  register_optimizer_step_pre_hook,
)

from ddiloco.loop import buffers, torch_devices, torch_moments
from ddiloco.loop.buffers import Kind, Summary
from ddiloco.loop.interfaces import Moment
from ddiloco.loop.pending import DELAY_STEPS, Fetched, Pending
from ddiloco.loop.torch_moments import is_plain

_VALUES_MAX = 64  # of a fingerprint
_MATCHED_STEPS = 4  # that may wait for a device, once an optimizer is new
_Fingerprint = tuple[tuple[int, ...], bytes]


class Weight(Protocol):
  """A parameter of the run."""

  tensor: torch.Tensor

  @property
  def is_moved(self) -> bool:
    """Whether the learner has ever changed a value."""

  def store(self, index: tuple[slice, ...], values: torch.Tensor) -> None:
    """Overwrites a piece, and shifts the copies by as much."""


class _Master(NamedTuple):
  """Where a master is; `load_state_dict` replaces the tensors of a state."""

  optimizer: weakref.ref[Optimizer]
  stepped: torch.Tensor
  key: str | None  # in its state; None: the stepped tensor is the master

  def get(self) -> torch.Tensor | None:
    if self.key is None:
      return self.stepped
    optimizer = self.optimizer()
    state = optimizer.state.get(self.stepped, {}) if optimizer else {}
    return state.get(self.key)


class OptimizerCopies:
  """Knows the copies of each weight, and the sizes of its gradients."""

  def __init__(self, weights: Mapping[str, Weight]) -> None:
    """Takes the weights by their paths, which may change later."""
    self._weights = weights
    # In the order of their first steps, with the number of their steps.
    self._optimizers = weakref.WeakKeyDictionary[Optimizer, int]()
    self._hooks: list[torch.utils.hooks.RemovableHandle] = []
    self._moments = torch_moments.Averages()
    self._longest: list[str] = []
    self._is_due = False  # whether a new optimizer may have masters
    self._masters: dict[str, _Master] = {}
    self._unsure: list[_Master] = []  # of weights that are equal
    self._owed: dict[str, torch.Tensor] = {}  # from before a stale master
    self._steps = 0  # since an optimizer was new
    # The step of a late check of unsure masters, and its results by path.
    self._check: tuple[int, dict[str, Fetched]] | None = None

  def watch(self) -> None:
    """Begins to notice optimizers."""
    shapes = {path: x.tensor.shape for path, x in self._weights.items()}
    self._longest = torch_moments.list_longest(shapes)
    reference = weakref.ref(self)

    def hook(
      is_after: bool, optimizer: Optimizer, args: Any, kwargs: Any
    ) -> None:
      if torch.compiler.is_compiling() or (own := reference()) is None:
        return
      own.note(optimizer)
      # A closure computes the gradients within the step.
      if is_after == any(map(callable, (*args[1:], *kwargs.values()))):
        own.measure(optimizer)

    self._hooks = [
      register_optimizer_step_pre_hook(functools.partial(hook, False)),
      register_optimizer_step_post_hook(functools.partial(hook, True)),
    ]

  def stop_watching(self) -> None:
    """Removes the hooks. The copies that are known still follow each write."""
    for hook in self._hooks:
      hook.remove()
    self._owed = {}

  def list_copies(self, path: str) -> list[torch.Tensor]:
    """Returns the tensors that must move with a weight."""
    master, stepped = self._masters.get(path), self._weights[path].tensor
    copies = [master.get()] if master else []
    for optimizer in list(self._optimizers):
      state = optimizer.state.get(master.stepped if master else stepped, {})
      copies.append(state.get("z") if _is_schedule_free(optimizer) else None)
    # A wrapper shares the state of its optimizer.
    fitting = [x for x in copies if x is not None and x.shape == stepped.shape]
    return list({id(x): x for x in fitting}.values())

  def find_moment(self, path: str) -> Moment | None:
    """Returns what is known of a weight's squared gradients."""
    return self._moments.find(path)

  def measure(self, optimizer: Optimizer) -> None:
    """Counts an optimizer's step, and measures the gradients that are due."""
    is_sampled = torch_moments.is_sampled(self._optimizers[optimizer])
    self._optimizers[optimizer] += 1
    if torch_moments.is_sgd(optimizer):
      return
    groups = (group["params"] for group in optimizer.param_groups)
    own = set(map(id, itertools.chain.from_iterable(groups)))
    gradients = {}
    for path in list(self._weights) if is_sampled else self._longest:
      master, weight = self._masters.get(path), self._weights[path]
      if id(stepped := master.stepped if master else weight.tensor) in own:
        gradients[path] = stepped.grad
    self._moments.add({x: gradients.pop(x, None) for x in self._longest})
    self._moments.add(gradients, torch_moments.SAMPLE_EVERY)

  def note(self, optimizer: Optimizer) -> None:
    """Prepares for the first step of an optimizer."""
    if optimizer in self._optimizers:
      return
    self._optimizers[optimizer] = 0
    self._is_due = True
    moved = {k: x.tensor for k, x in self._weights.items() if x.is_moved}
    if not moved:
      return
    if _is_schedule_free(optimizer):
      for tensor in moved.values():
        z = optimizer.state.get(tensor, {}).get("z")
        if z is not None and z.shape == tensor.shape:
          z.detach().copy_(tensor.detach())  # It belongs to other weights.
    candidates = self._list_candidates([optimizer])
    shapes = {x.stepped.shape for x in candidates}
    moved = {k: x for k, x in moved.items() if x.shape in shapes}
    groups = _group(candidates, {x.dtype for x in moved.values()})
    for path, tensor in moved.items():
      if _make_fingerprint(tensor, tensor.dtype) not in groups:
        self._owed[path] = tensor.detach().to("cpu", copy=True)

  def finish_step(self) -> None:
    """Finds the masters, if that is still to do."""
    is_due, self._is_due = self._is_due, False
    self._steps = 0 if is_due else self._steps + 1
    if not (is_due or (self._unsure and self._needs_match())):
      return
    self._check = None
    candidates = self._unsure
    if is_due:
      candidates = self._list_candidates(list(self._optimizers))
    before, self._unsure = dict(self._masters), []
    if candidates:
      self._match(candidates)
    owed, self._owed = self._owed, {}
    unsure = {id(x) for x in self._unsure}
    for path, values in owed.items():
      if (master := self._masters.get(path)) is None:
        continue
      if path not in before or before[path].get() is not master.get():
        self._weights[path].store((), values)
      if id(master) in unsure:
        self._owed[path] = values

  def _needs_match(self) -> bool:
    """Whether to match the unsure masters now; else it checks them late."""
    is_late = torch_devices.is_asynchronous(self._unsure[0].stepped)
    if not is_late or self._steps < _MATCHED_STEPS:
      return True
    unsure = {id(x) for x in self._unsure}
    if self._check is None:
      results = {
        path: _compare_late(master.stepped, self._weights[path].tensor)
        for path, master in self._masters.items()
        if id(master) in unsure
      }
      self._check = self._steps, results
    if self._steps < self._check[0] + DELAY_STEPS:
      return False
    found = {path: np.asarray(x) for path, x in self._check[1].items()}
    self._check = None
    if any(x[0] for x in found.values()):
      return True
    keys = {
      path: (self._weights[path].tensor.shape, x.tobytes())
      for path, x in found.items()
    }
    counts = collections.Counter(keys.values())
    twins = [path for path, key in keys.items() if counts[key] > 1]
    self._unsure = [self._masters[path] for path in twins]
    self._owed = {k: x for k, x in self._owed.items() if k in twins}
    return False

  def _list_candidates(self, optimizers: list[Optimizer]) -> list[_Master]:
    own = {id(x.tensor) for x in self._weights.values()}
    found: dict[tuple[int, str | None], _Master] = {}
    for optimizer in optimizers:
      for tensor in _list_stepped(optimizer):
        keys: list[str | None] = [None]
        if id(tensor) in own:
          state = optimizer.state.get(tensor, {})
          keys = [k for k, x in state.items() if _is_wider(x, tensor)]
        for key in keys:
          found[id(tensor), key] = _Master(weakref.ref(optimizer), tensor, key)
    return list(found.values())

  def _match(self, candidates: list[_Master]) -> None:
    stepped = {id(x) for y in list(self._optimizers) for x in _list_stepped(y)}
    tensors = {path: x.tensor for path, x in self._weights.items()}
    self._match_states([x for x in candidates if x.key is not None], tensors)
    separate = [x for x in candidates if x.key is None]
    shapes = {x.stepped.shape for x in separate}
    idle = {
      path: x
      for path, x in tensors.items()
      if id(x) not in stepped and x.shape in shapes
    }
    groups = _group(separate, {x.dtype for x in idle.values()})
    twins = {key for key, group in groups.items() if len(group) > 1}
    for path, tensor in idle.items():
      key = _make_fingerprint(tensor, tensor.dtype)
      for i, master in enumerate(groups.get(key, ())):
        if _rounds_to(master.stepped, tensor):
          self._masters[path] = groups[key].pop(i)
          self._unsure += [master] * (key in twins)
          break

  def _match_states(
    self, candidates: list[_Master], tensors: Mapping[str, torch.Tensor]
  ) -> None:
    """A moment may equal a constant weight, so the others show the key."""
    paths = {id(x): path for path, x in tensors.items()}
    equal = [x for x in candidates if _rounds_to(x.get(), x.stepped)]
    keys = {x.key for x in equal if x.stepped.min() < x.stepped.max()}
    for master in candidates:
      if master.key in keys:
        self._masters[paths[id(master.stepped)]] = master


def _is_schedule_free(optimizer: Optimizer) -> bool:
  """Whether a `z` in its state is a copy of the weight; that of FTRL is not."""
  return not any("ftrl" in x.__name__.lower() for x in type(optimizer).__mro__)


def _list_stepped(optimizer: Optimizer) -> Iterator[torch.Tensor]:
  for group in optimizer.param_groups:
    yield from (x for x in group["params"] if is_plain(x))


def _is_wider(value: torch.Tensor, weight: torch.Tensor) -> bool:
  if not is_plain(value) or value.shape != weight.shape:
    return False
  return value.dtype.itemsize > weight.dtype.itemsize


def _rounds_to(master: torch.Tensor | None, weight: torch.Tensor) -> bool:
  return master is not None and weight.equal(master.detach().to(weight))


def _group(
  masters: list[_Master], dtypes: set[torch.dtype]
) -> dict[_Fingerprint, list[_Master]]:
  """Returns the masters by their fingerprints in each of these types."""
  groups = collections.defaultdict(list)
  for master in masters:
    if (tensor := master.get()) is not None:
      for key in {_make_fingerprint(tensor, dtype) for dtype in dtypes}:
        groups[key].append(master)
  return dict(groups)


def _make_fingerprint(tensor: torch.Tensor, dtype: torch.dtype) -> _Fingerprint:
  values = _thin_out(tensor).to("cpu", dtype)
  return tuple(tensor.shape), values.double().numpy().tobytes()


def _thin_out(tensor: torch.Tensor) -> torch.Tensor:
  return tensor.detach().reshape(-1)[:: tensor.numel() // _VALUES_MAX | 1]


def _compare_late(master: torch.Tensor, weight: torch.Tensor) -> Fetched:
  """Returns whether they differ, followed by the weight's fingerprint."""
  differs = weight.ne(master.detach().to(weight)).any()
  return torch_devices.fetch(torch.cat([differs[None], _thin_out(weight)]))


_ROW_WORDS = 4099  # a prime, so that it shares no period with a tensor's rows


class TorchBuffer:
  """The `Buffer` of a tensor, or of a part of one that has the type `whole`."""

  def __init__(self, tensor: torch.Tensor, kind: Kind, whole: str = "") -> None:
    self._tensor, self.kind, self._whole = tensor, kind, whole

  def _view_bytes(self) -> torch.Tensor:
    flat = self._tensor.detach().resolve_conj().reshape(-1)
    if flat.stride(0) != 1 or flat.storage_offset() * flat.element_size() % 4:
      flat = flat.clone(memory_format=torch.contiguous_format)
    return flat.view(torch.uint8)

  def digest(self) -> Fetched:
    """See `Buffer`. Of a large tensor, only sums leave the device."""
    data = self._view_bytes()
    if whole := data.numel() - data.numel() % (4 * _ROW_WORDS):
      rows = data[:whole].view(torch.int32).view(-1, _ROW_WORDS)
      sums = [rows.sum(i, dtype=torch.int32).view(torch.uint8) for i in (0, 1)]
      data = torch.cat([*sums, data[whole:]])
    return torch_devices.fetch(data, _hash)

  def summarize(self) -> Summary:
    """See `Buffer`."""
    checksum = xxhash.xxh32_intdigest(self._view_bytes().cpu().numpy())
    dtype = str(self._tensor.dtype).removeprefix("torch.")
    values = self._read(copy=False)
    if self._whole:  # Rounding may change a few of a quantized tensor's codes.
      values, dtype = values.astype("f"), f"{dtype} in {self._whole}"
    return buffers.summarize(checksum, values, dtype)

  def read(self) -> np.ndarray:
    """See `Buffer`."""
    return self._read(copy=True)

  def _read(self, *, copy: bool) -> np.ndarray:
    values = self._tensor.detach().resolve_conj().to("cpu", copy=copy)
    return torch_devices.to_numpy(values)

  def read_later(self, bytes_max: int) -> tuple[Pending, int] | None:
    """See `Buffer`."""
    tensor = self._tensor.detach().resolve_conj()
    if tensor.nbytes > bytes_max or not torch_devices.is_asynchronous(tensor):
      return None
    return cast(Pending, torch_devices.fetch(tensor)), tensor.nbytes

  def write(self, values: np.ndarray) -> None:
    """See `Buffer`."""
    tensor, new = self._tensor, torch.from_numpy(values)
    if tensor.shape == new.shape and all(tensor.stride()):
      with torch.inference_mode():  # The script may have made it in that mode.
        tensor.copy_(new)
    else:
      tensor.data = new.to(tensor.device, tensor.dtype, copy=True)


def _hash(data: torch.Tensor) -> np.ndarray:
  return np.frombuffer(xxhash.xxh3_64_digest(data.numpy()), np.uint8)


class _UnsetBuffer:
  """A buffer that is None, as until a module's first step."""

  kind = Kind.SAVED

  def __init__(self, owner: torch.nn.Module, name: str, device: str) -> None:
    self._owner, self._name, self._device = owner, name, device

  def digest(self) -> bytes:
    return b""

  def summarize(self) -> Summary:
    return buffers.UNSET

  def read(self) -> np.ndarray:
    return np.zeros(0, np.float32)

  def read_later(self, bytes_max: int) -> None:
    return None

  def write(self, values: np.ndarray) -> None:
    tensor = torch.tensor(values, device=self._device)
    setattr(self._owner, self._name, tensor if values.size else None)


def list_buffers(
  module: torch.nn.Module,
  merged: Iterable[torch.Tensor],
  make_path: Callable[[str], str],
) -> dict[str, buffers.Buffer]:
  """Returns the module's tensors, except those in the memory of merged ones.

  It avoids `state_dict`, whose hooks may do anything. Sparse tensors and those
  that are offloaded to a disk are left out.
  """
  parts = (x for whole in merged for x in _list_parts("", whole).values())
  devices = {x.data_ptr(): str(x.device) for x in parts}
  found: dict[str, buffers.Buffer] = {}

  def add(name: str, whole: torch.Tensor, kind: Kind) -> None:
    dtype = str(whole.dtype) if _is_wrapper(whole) else ""
    for path, x in _list_parts(make_path(name), whole).items():
      if not x.numel() or x.data_ptr() not in devices:
        found[path] = TorchBuffer(x, kind, dtype)

  for name, x in module.named_parameters():
    add(name, x, Kind.PARAMETER)
  seen = set()
  for prefix, owner in module.named_modules():
    for key, tensor in owner._buffers.items():  # noqa: SLF001
      name = f"{prefix}.{key}" if prefix else key
      is_saved = key not in getattr(owner, "_non_persistent_buffers_set", ())
      if tensor is None and is_saved:
        device = next(iter(devices.values()), "cpu")
        found[make_path(name)] = _UnsetBuffer(owner, key, device)
      elif tensor is not None and id(tensor) not in seen:
        seen.add(id(tensor))
        add(name, tensor, Kind.SAVED if is_saved else Kind.CACHE)
  return found


def _list_parts(path: str, tensor: Any) -> dict[str, torch.Tensor]:
  """Returns the plain tensors that hold a tensor's values, by their paths."""
  if not isinstance(tensor, torch.Tensor) or torch.nn.parameter.is_lazy(tensor):
    return {}
  if _is_wrapper(tensor):  # such as a quantized weight's codes and scales
    found: dict[str, torch.Tensor] = {}
    for name in getattr(tensor, "__tensor_flatten__", lambda: [()])()[0]:
      found |= _list_parts(f"{path}/{name}", getattr(tensor, name))
    return {} if type(tensor).__name__ == "DTensor" else found  # only a shard
  is_special = tensor.is_meta or tensor.is_quantized or tensor.is_nested
  if is_special or tensor.layout != torch.strided:
    return {}
  is_own = type(tensor.data) is torch.Tensor
  return {path: tensor if is_own else tensor.as_subclass(torch.Tensor)}


def _is_wrapper(tensor: torch.Tensor) -> bool:
  return type(tensor).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__
