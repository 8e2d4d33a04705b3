"""What each step does with all of a PyTorch model's tensors.

A model has hundreds of them, and a step may take only milliseconds. So these
classes prepare their work once, and then leave the loops over tensors to C.
"""

import collections
import itertools
import math
import operator
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import jax
import numpy as np
import torch

from ddiloco.loop import late_changes
from ddiloco.loop.torch_leaf import PLAIN_TYPES, is_on_host, view_bits
from ddiloco.loop.torch_transfers import DTYPES

_KEPT_BYTES_MAX = 1 << 18  # of a tensor whose view outlives a step
_get_tables = operator.attrgetter("_parameters", "_modules")
_get_requires_grad = operator.attrgetter("requires_grad")
_get_shape, _get_dtype = map(operator.attrgetter, ("shape", "dtype"))
_join = itertools.chain.from_iterable


class Listing:
  """Tells whether a step has left every trainable tensor as it was."""

  def __init__(self, params: Any) -> None:
    """Takes a module, or a pytree of tensors."""
    is_module = isinstance(params, torch.nn.Module)
    self._module = params if is_module else None
    modules = params.modules() if is_module else ()
    # Live views of each module's parameters and children. Reading them is
    # several times as fast as `named_parameters`.
    self._members = [x.values() for x in _join(map(_get_tables, modules))]
    self._objects, self._structure = self._flatten(params)
    self._tensors = [x for x in self._objects if isinstance(x, torch.Tensor)]
    self._trained = [
      x for x in self._tensors if x.requires_grad or not is_module
    ]
    self._plain = [x for x in self._trained if type(x) in PLAIN_TYPES]
    self._wrapped = [x for x in self._trained if type(x) not in PLAIN_TYPES]
    self._forms = self._list_forms()

  def matches(self, params: object) -> bool:
    """Whether these are the same tensors, with the same forms and addresses."""
    if self._module is not None and params is not self._module:
      return False
    objects, structure = self._flatten(params)
    return (
      structure == self._structure
      and all(map(operator.is_, objects, self._objects, strict=True))
      and self._list_forms() == self._forms
    )

  def _flatten(self, params: object) -> tuple[list[Any], object]:
    """Returns the leaves and their tree, or a module's members and count."""
    if self._module is None:
      return jax.tree.flatten(params)
    members = list(_join(self._members))
    return members, len(members)

  def _list_forms(self) -> list[list[object]]:
    return [
      list(map(_get_requires_grad, self._tensors)),
      list(map(_get_shape, self._trained)),
      list(map(_get_dtype, self._trained)),
      list(map(torch.Tensor.data_ptr, self._plain)),
      [x.device for x in self._wrapped],
    ]


class Sampler:
  """Copies a line across each tensor, as long as none of them has moved."""

  def __init__(
    self, tensors: Sequence[torch.Tensor], *, is_steady: bool = False
  ) -> None:
    """Takes tensors, and whether the loop's steps leave them in place."""
    groups: dict[object, list[int]] = collections.defaultdict(list)
    for i, x in enumerate(tensors):
      groups[x.device, x.dtype, type(x) in PLAIN_TYPES].append(i)
    self._order = list(_join(groups.values()))
    self._groups = [
      _Lines([tensors[i] for i in x], is_steady) for x in groups.values()
    ]

  def sample(self) -> Callable[[], bytes]:
    """Returns what reads the samples, as the bytes of float64 values."""
    copies, order = [x.copy() for x in self._groups], self._order
    sizes = [x.sizes for x in self._groups]  # It must not keep the views.

    def read() -> bytes:
      # The groups differ if the script has moved or converted some tensors.
      lines = _join(map(_split, copies, sizes, strict=True))
      by_position = dict(zip(order, lines, strict=True))
      return b"".join(by_position[i].tobytes() for i in sorted(order))

    return read


class _Lines:
  """The lines of tensors that have one type and one device.

  Making the views takes most of the time. But a view would keep a tensor on a
  device that the script has cleared, or one that a step has replaced. So those
  of large tensors are kept only on the host, and only for a steady loop.

  Each call of PyTorch releases the GIL, and the learner's threads may then hold
  it for milliseconds. So on the host, a `memoryview` copies each line.
  """

  def __init__(self, tensors: Sequence[torch.Tensor], is_steady: bool) -> None:
    is_plain = type(tensors[0]) in PLAIN_TYPES
    self._dtype, self._is_on_host = tensors[0].dtype, is_on_host(tensors[0])
    bytes_max = math.inf if is_steady and self._is_on_host else _KEPT_BYTES_MAX
    self._views = list(map(self._view, tensors))
    self.sizes = list(map(len, self._views))
    self._unkept = {
      i: x
      for i, x in enumerate(tensors)
      if not is_plain or x.untyped_storage().nbytes() > bytes_max
    }
    for i in self._unkept:
      self._views[i] = None

  def _view(self, tensor: torch.Tensor) -> Any:
    plan = late_changes.plan_line(tensor.shape, tensor.stride())
    line = tensor.data.as_strided(*plan)
    return view_bits(line).data if self._is_on_host else line

  def copy(self) -> np.ndarray | torch.Tensor:
    views = self._views.copy()
    for i, tensor in self._unkept.items():
      views[i] = self._view(tensor)
    if self._is_on_host:
      data = b"".join(map(memoryview.tobytes, views))
      return np.frombuffer(data, DTYPES[self._dtype])
    return torch.cat(views)


def _split(
  values: np.ndarray | torch.Tensor, sizes: Sequence[int]
) -> Iterable[np.ndarray]:
  if isinstance(values, torch.Tensor):
    values = values.cpu().double().numpy()
  return np.split(values.astype(np.float64), np.cumsum(sizes[:-1], dtype=int))
