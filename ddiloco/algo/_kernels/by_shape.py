"""Runs a fragment's program for one tensor at a time.

Compiling takes about as long for each tensor of a program, and few fragments
have the same list of tensors. But a model has few shapes, and tensors of one
shape share a program in whichever fragment they are.

On several devices, one call takes the whole fragment, so that XLA can combine
the tensors' collectives. Besides, several CPU devices can deadlock once more
than 32 programs are queued and one of them has a collective.
"""

import functools
from collections.abc import Callable, Hashable, Sequence
from typing import Any, cast

import jax
from jax.sharding import Sharding

Arguments = tuple[Any, ...]
Call = tuple[jax.stages.Wrapped, Arguments]


def is_divided(shardings: Sequence[Sharding] | None) -> bool:
  """Whether each of these tensors has a call of its own; None: one device."""
  return all(x.num_devices == 1 for x in shardings or ())


def list_signatures(
  types: Sequence[Hashable], shardings: Sequence[Sharding]
) -> Sequence[Hashable]:
  """Returns a key for each tensor, which is equal if its programs are."""
  tensors = tuple(zip(types, shardings, strict=True))
  if is_divided(shardings):
    return tensors
  numbered = frozenset(enumerate(tensors))  # It computes its hash only once.
  return [(numbered, i) for i in range(len(tensors))]


def _select(arguments: Arguments, i: int) -> Arguments:
  """Returns tensor i's arguments: its item of each sequence, and all others."""
  return tuple(
    tuple(x[i : i + 1]) if isinstance(x, tuple | list) else x for x in arguments
  )


def concatenate(results: Sequence[Arguments]) -> Arguments:
  """Returns the tensors' results as that of their fragment."""
  return tuple(x for result in results for x in result)


class Divided:
  """Stands for a fragment's jitted function, and makes a call per tensor."""

  def __init__(
    self,
    list_calls: Callable[..., list[Call]],
    join: Callable[[Sequence[Arguments]], Arguments] = concatenate,
  ) -> None:
    """Takes what divides the arguments, and what joins the results."""
    self.list_calls, self._join = list_calls, join

  def __call__(self, *arguments: object, **named: object) -> Arguments:
    """Dispatches the calls in the order of the tensors."""
    calls = self.list_calls(*arguments, **named)
    return self._join([program(*own) for program, own in calls])

  def __getattr__(self, name: str) -> object:
    """Offers `lower` and the like, for all calls as one program."""
    return getattr(jax.jit(functools.partial(Divided.__call__, self)), name)


def divide(
  make: Callable[..., jax.stages.Wrapped],
) -> Callable[..., jax.stages.Wrapped]:
  """Decorates a function that makes a program, and caches its results.

  Its last argument must be the tensors' shardings. The program's result must
  have an item for each tensor, and so must its arguments that are sequences.
  """
  cached = functools.cache(make)

  @functools.cache
  @functools.wraps(make)
  def make_divided(*arguments: Any) -> jax.stages.Wrapped:
    *settings, shardings = arguments
    if not is_divided(shardings):
      return cached(*arguments)
    programs = [cached(*settings, (where,)) for where in shardings]

    def list_calls(*arrays: object) -> list[Call]:
      return [(x, _select(arrays, i)) for i, x in enumerate(programs)]

    return cast(jax.stages.Wrapped, Divided(list_calls))

  return make_divided
