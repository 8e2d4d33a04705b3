"""An integer that jitted functions accept, however large it is.

The count of tokens has to work both in Python and in JAX. JAX refuses a Python
integer from 2^31 on, and a run soon has that many tokens. A larger count is
therefore a subclass of `int` that is also a pytree, with one float as its leaf.
Jitted functions, which include those of `jax.numpy`, get the float. All other
code gets an integer.
"""

from collections.abc import (
  Callable,
  Sequence,
)
from typing import Any

import jax

_INT32_MAX = 2**31 - 1
_OPERATORS = "add", "sub", "mul", "floordiv", "mod"


class _LargeCount(int):
  """Sums and differences keep this type, because schedules compute them."""


def make_count(value: int) -> int:
  """Returns an equal integer that a jitted function accepts."""
  if abs(value) <= _INT32_MAX or jax.config.read("jax_enable_x64"):
    return value
  return _LargeCount(value)


def _make_operator(name: str) -> Callable[[int, object], object]:
  def operate(self: int, other: object) -> object:
    if isinstance(other, jax.Array):
      return getattr(other, _reflect(name))(float(self))
    result = getattr(int, name)(self, other)
    return make_count(result) if isinstance(result, int) else result

  return operate


def _take_leaf(_: None, leaves: Sequence[Any]) -> Any:
  return leaves[0]


def _reflect(name: str) -> str:
  return f"__{name[3:]}" if name.startswith("__r") else f"__r{name[2:]}"


for _name in _OPERATORS:
  for _method in (f"__{_name}__", f"__r{_name}__"):
    setattr(_LargeCount, _method, _make_operator(_method))
jax.tree_util.register_pytree_node(
  _LargeCount, lambda x: ([float(x)], None), _take_leaf
)
