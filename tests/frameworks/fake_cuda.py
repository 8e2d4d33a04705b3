"""Runs CUDA code without a GPU, and tells what would block or race on one.

Within `with FakeCuda() as gpu`, a tensor that is moved to "cuda" poses as a
CUDA tensor, in all threads that start in the block. Kernels run at once, on the
CPU. But the device is as slow as it may be: its work counts as unfinished until
the host has waited for it, or for something that was queued later.

- `gpu.blocked` names each call that makes the block's own thread wait for work
  that was queued since `gpu.begin_step()`. That includes reading a value, and
  copying to or from memory that is not pinned and contiguous.
- Until a non-blocking copy has finished, its target on the host holds NaNs.
- The block raises at its end if streams have raced for memory, if the host has
  changed the source of an unfinished copy, or if a tensor was freed while
  another stream was using it. A race concerns overlapping ranges of addresses.
"""

import contextlib
import functools
import itertools
import pathlib
import sys
import threading
import types
import weakref
from unittest import mock

import torch
from torch.utils import _python_dispatch, _pytree

import ddiloco
from ddiloco.loop import torch_devices

_PLAIN = torch._C.TensorBase
_PACKAGE = str(pathlib.Path(ddiloco.__file__).parent) + "/"
_FACTORIES = "empty zeros ones full tensor as_tensor arange randn".split()
_FACTORIES += "empty_like zeros_like ones_like empty_strided".split()
_READING = "_local_scalar_dense equal allclose nonzero masked_select".split()
_CPU = torch.device("cpu")


def _find_caller():
  """Returns the innermost line of ddiloco, or else the one that has called."""
  frame, outer = sys._getframe(), None
  while frame := frame.f_back:
    file = frame.f_code.co_filename
    place = f"{file.removeprefix(_PACKAGE)}:{frame.f_lineno}"
    if file.startswith(_PACKAGE):
      return place
    if file != __file__ and "site-packages" not in file:
      outer = outer or place
  return outer


def _get_memory(tensor):
  if tensor.layout != torch.strided:
    return None
  return getattr(tensor.untyped_storage(), "fake_memory", None)


def _get_device(tensor):
  memory = _get_memory(tensor)
  return memory.stream.device if memory else _PLAIN.device.__get__(tensor)


def _to_device(device):
  if device is None or isinstance(device, int):
    return torch.device("cuda", device or 0)
  device = torch.device(device)
  return _to_device(device.index) if device.type == "cuda" else device


def _list_tensors(tree):
  return [x for x in _pytree.tree_leaves(tree) if isinstance(x, torch.Tensor)]


def _join(clock, other):
  for stream, tick in list(other.items()):
    clock[stream] = max(clock.get(stream, 0), tick)


class _Memory:
  """An allocation on a device, and the newest uses of its ranges."""

  def __init__(self, stream):
    self.stream, self.recorded = stream, {stream}
    self.uses = {}  # (stream, start, end, whether it writes): (tick, caller)

  def use(self, tensor, stream, writes):
    if not tensor.numel():
      return
    start = tensor.data_ptr()
    pairs = zip(tensor.shape, tensor.stride(), strict=True)
    end = start + tensor.itemsize * (1 + sum((n - 1) * x for n, x in pairs))
    caller = _find_caller()
    for (other, low, high, wrote), (tick, place) in self.uses.items():
      is_shared = (writes or wrote) and low < end and start < high
      if is_shared and not stream.follows(other, tick):
        stream.gpu.faults.append(f"{caller} races with {place}")
    self.uses[stream, start, end, writes] = stream.clock[stream], caller

  def __del__(self):
    for (other, *_), (tick, place) in self.uses.items():
      if other not in self.recorded and not self.stream.follows(other, tick):
        other.gpu.faults.append(f"{place} uses memory that is freed meanwhile")


class Stream:
  """A `torch.cuda.Stream`, with a vector clock."""

  def __init__(self, gpu, device=None, priority=0):
    self.gpu, self.device, self.clock = gpu, _to_device(device), {self: 0}
    self.callbacks = []  # with the ticks at which they are due

  def follows(self, other, tick):
    return tick <= max(x.get(other, 0) for x in (self.clock, self.gpu.finished))

  def wait_event(self, event):
    with self.gpu.lock:
      _join(self.clock, event.clock)

  def wait_stream(self, other):
    self.wait_event(other.record_event())

  def record_event(self, event=None):
    event = event or Event(self.gpu)
    event.record(self)
    return event

  def query(self):
    return self.record_event().query()

  def synchronize(self):
    self.record_event().synchronize("a wait for a stream")

  def __enter__(self):
    self.gpu.list_entered().append(self)
    return self

  def __exit__(self, *_):
    self.gpu.list_entered().pop()


class Event:
  """A `torch.cuda.Event`."""

  def __init__(self, gpu, enable_timing=False, blocking=False):
    self.gpu, self.clock, self.number = gpu, {}, -1

  def record(self, stream=None):
    with self.gpu.lock:
      self.clock = dict((stream or self.gpu.current_stream()).clock)
      self.number = next(self.gpu.numbers)

  def wait(self, stream=None):
    (stream or self.gpu.current_stream()).wait_event(self)

  def query(self):
    if is_done := self.number <= self.gpu.awaited:
      self.gpu.finish(self.clock)
    return is_done

  def synchronize(self, what="a wait for this step's event"):
    gpu = self.gpu
    if threading.get_ident() == gpu.thread and self.number > gpu.step_begin:
      gpu.blocked.append(f"{_find_caller()}: {what}")
    gpu.finish(self.clock)
    gpu.awaited = max(gpu.awaited, self.number)


class _Mode(_python_dispatch.TorchDispatchMode):
  def __init__(self, gpu):
    super().__init__()
    self.gpu = gpu

  def __torch_dispatch__(self, func, kinds, args=(), kwargs=None):
    if not self.gpu.is_open:  # This thread has outlived the block.
      return func(*args, **kwargs or {})
    return self.gpu.run(func, args, kwargs or {})


class FakeCuda:
  """See the module's docstring."""

  def __init__(self):
    self.blocked, self.faults = [], []
    self.kernels = 0  # that the block's own thread has launched, with copies
    self.lock, self.thread = threading.RLock(), threading.get_ident()
    self.numbers, self.awaited, self.step_begin = itertools.count(), -1, -1
    self.finished = {}  # the tick of each stream that the host has waited for
    self.is_open = False
    self._defaults, self._pinned = {}, {}
    self._local, self._patches = threading.local(), contextlib.ExitStack()

  def begin_step(self):
    """Clears `blocked` and `kernels`. A wait for earlier work is harmless."""
    self.blocked, self.kernels, self.step_begin = [], 0, next(self.numbers)

  # --- Streams --------------------------------------------------------------

  def list_entered(self):
    return vars(self._local).setdefault("streams", [])

  def default_stream(self, device=None):
    device = _to_device(device)
    return self._defaults.setdefault(device, Stream(self, device))

  def current_stream(self, device=None):
    device = _to_device(device)
    entered = [x for x in self.list_entered() if x.device == device]
    return entered[-1] if entered else self.default_stream(device)

  def finish(self, clock):
    with self.lock, _python_dispatch._disable_current_modes():
      _join(self.finished, clock)
      for stream, tick in clock.items():
        while stream.callbacks and stream.callbacks[0][0] <= tick:
          with torch.inference_mode():
            stream.callbacks.pop(0)[1]()

  def _block(self, device, what):
    self.current_stream(device).record_event().synchronize(what)

  # --- Operators ------------------------------------------------------------

  def run(self, func, args, kwargs):
    name, inputs = func.overloadpacket.__name__, _list_tensors((args, kwargs))
    own = [x for x in inputs if _get_memory(x)]
    if not own or func.is_view:
      return func(*args, **kwargs)
    if name == "copy_" and len(own) == 1:
      return self._cross(*args, **kwargs)
    if name == "_foreach_copy_" and len(own) < len(inputs):
      for pair in zip(*args[:2], strict=True):
        self.run(torch.ops.aten.copy_.default, (*pair, *args[2:]), kwargs)
      return None
    if any(x.ndim and not _get_memory(x) for x in inputs):
      raise RuntimeError(f"{name} got tensors of a device and of the host")
    specs = func._schema.arguments
    given = dict(zip((x.name for x in specs), args, strict=False)) | kwargs
    written = [given.get(x.name) for x in specs if x.is_write]
    device, result = _get_device(own[0]), func(*args, **kwargs)
    new = [x for x in _list_tensors(result) if not _get_memory(x)]
    for tensor in new:
      self._place(tensor, device)
    if "empty" not in name:
      self._launch(device, own, [*_list_tensors(written), *new])
    if name in _READING:
      self._block(device, name)
    return result

  def _place(self, tensor, device):
    if tensor.layout == torch.strided:
      memory = _Memory(self.current_stream(device))
      tensor.untyped_storage().fake_memory = memory
    return tensor

  def _launch(self, device, read, written):
    with self.lock:
      stream = self.current_stream(device)
      stream.clock[stream] += 1
      self.kernels += threading.get_ident() == self.thread
      for writes, tensors in enumerate((read, written)):
        for x in filter(_get_memory, tensors):
          _get_memory(x).use(x, stream, writes)
      return stream

  def _cross(self, target, source, non_blocking=False):
    """Copies between the host and a device."""
    is_upload = bool(_get_memory(target))
    host, own = (source, target) if is_upload else (target, source)
    stream = self._launch(_get_device(own), [source], [target])
    # PyTorch would rearrange or convert it in a pageable tensor.
    is_direct = host.is_contiguous() and host.dtype == target.dtype
    if not (non_blocking and is_direct and self._is_pinned(host)):
      self._block(stream.device, f"a copy to the {_get_device(target).type}")
      return target.copy_(source)
    values, caller = source.detach().clone(), _find_caller()

    def check():
      if not torch.allclose(host, values, 0, 0, equal_nan=True):
        self.faults.append(f"the source of the copy in {caller} has changed")

    if is_upload:
      target.copy_(values)
    else:
      host.view(-1).view(torch.uint8).fill_(255)
    done = check if is_upload else functools.partial(host.copy_, values)
    with self.lock:
      stream.callbacks.append((stream.clock[stream], done))
    return target

  # --- Methods and functions ------------------------------------------------

  def _is_pinned(self, tensor):
    at = tensor.data_ptr()
    return any(0 <= at - x <= n for x, n in list(self._pinned.items()))

  def _pin(self, tensor):
    storage = tensor.untyped_storage()
    self._pinned[storage.data_ptr()] = storage.nbytes()
    weakref.finalize(storage, self._pinned.pop, storage.data_ptr(), None)
    return tensor

  def _to(self, tensor, *args, copy=False, **kwargs):
    args = list(args)
    if args and isinstance(args[0], torch.Tensor):
      args[:1] = _get_device(args[0]), args[0].dtype
    device, dtype, non_blocking, _ = torch._C._nn._parse_to(*args, **kwargs)
    dtype, own = dtype or tensor.dtype, _get_device(tensor)
    device = own if device is None else _to_device(device)
    if device == own or "cuda" not in (device.type, own.type):
      where = _CPU if device.type == "cuda" else device
      form = kwargs.get("memory_format", torch.preserve_format)
      return _PLAIN.to(tensor, where, dtype, copy=copy, memory_format=form)
    target = torch.empty(
      tensor.shape, dtype=dtype, device=device, pin_memory=non_blocking
    )
    return target.copy_(tensor, non_blocking)

  def _make(self, factory, *args, device=None, pin_memory=False, **kwargs):
    if device is not None and _to_device(device).type != "cuda":
      tensor = factory(*args, device=device, **kwargs)
      vars(tensor.untyped_storage()).pop("fake_memory", None)
    else:
      tensor = factory(*args, **kwargs)
      if device is not None and "tensor" in factory.__name__:
        return tensor.to(device)
      if device is not None:
        return self._place(tensor, device)
    return self._pin(tensor) if pin_memory else tensor

  def _read(self, method, tensor, *args, **kwargs):
    if _get_memory(tensor) and method == "numpy" and not kwargs.get("force"):
      raise TypeError("can't convert a cuda tensor to numpy")
    return getattr(_PLAIN, method)(tensor.cpu(), *args, **kwargs)

  def _list_methods(self):
    return {
      "device": property(_get_device),
      "is_cuda": property(lambda x: _get_device(x).type == "cuda"),
      "is_cpu": property(lambda x: _get_device(x).type == "cpu"),
      "to": lambda x, *args, **kwargs: self._to(x, *args, **kwargs),
      "cpu": lambda x: x.to("cpu"),
      "cuda": lambda x, device=None, **kw: x.to(_to_device(device), **kw),
      "numpy": lambda x, **kwargs: self._read("numpy", x, **kwargs),
      "tolist": lambda x: self._read("tolist", x),
      "is_pinned": lambda x: self._is_pinned(x),
      "pin_memory": lambda x: self._pin(x.clone()),
      "record_stream": lambda x, stream: _get_memory(x).recorded.add(stream),
    }

  def _list_functions(self):
    runtime = types.SimpleNamespace(
      cudaHostRegister=lambda at, size, _: self._pinned.update({at: size}) or 0,
      cudaHostUnregister=lambda at: 0 * self._pinned.pop(at),
    )
    return {
      "Stream": functools.partial(Stream, self),
      "Event": functools.partial(Event, self),
      "current_stream": self.current_stream,
      "default_stream": self.default_stream,
      "stream": lambda stream: stream or contextlib.nullcontext(),
      "device": lambda _: contextlib.nullcontext(),
      "synchronize": lambda device=None: self._block(device, "synchronize"),
      "is_current_stream_capturing": lambda: False,
      "cudart": lambda: runtime,
    }

  def __enter__(self):
    def run(thread, plain=threading.Thread.run):
      _python_dispatch._push_mode(_Mode(self))
      try:
        plain(thread)
      finally:
        _python_dispatch._pop_mode()

    factories = {
      name: functools.partial(self._make, getattr(torch, name))
      for name in _FACTORIES
    }
    with _Mode(self):  # This imports what must not see the stand-ins.
      torch.optim.Adam([torch.zeros(1)]).step()
    for owner, names in [
      (torch.Tensor, self._list_methods()),
      (torch.cuda, self._list_functions()),
      (torch, factories),
      (threading.Thread, {"run": run}),
    ]:
      self._patches.enter_context(mock.patch.multiple(owner, **names))
    self._patches.enter_context(_Mode(self))
    self._patches.callback(torch_devices.get_side_stream.cache_clear)
    self.is_open = True
    return self

  def __exit__(self, kind, *_):
    self.is_open = False
    self._patches.close()
    assert kind or not self.faults, sorted(set(self.faults))
