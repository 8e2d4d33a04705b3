"""Compiles the programs that work on a fragment's tensors.

A kernel can be compiled before its arrays exist, and a fragment's program can
run for one tensor at a time. The time to compile a program grows with its
number of tensors, and few fragments have the same list of tensors. But a model
has few shapes, and tensors of one shape share a program in whichever fragment
they are.

On several devices, one call takes the whole fragment, so that XLA can combine
the tensors' collectives. Besides, several CPU devices can deadlock once more
than 32 programs are queued and one of them has a collective.

On one CPU device, the codecs' programs are compiled with options that keep
optimization barriers. XLA's CPU compiler otherwise removes the barriers before
it fuses operations. It then encodes every value again for the residual, or
divides to find each value's block, in loops that it cannot vectorize. The
options change no byte of an encoding, because a built-in codec has no inexact
sum or product whose order a compiler could choose (see `algo.coders`).

The syncer compiles for each distinct fragment too if it has outer Adam, a
user's outer optimizer or downlink codec, stochastic rounding or `sync.eager`.
"""

import functools
from collections.abc import Callable, Hashable, Sequence
from typing import Any, cast

import jax
from jax.sharding import AbstractMesh, NamedSharding, Sharding

from ddiloco.algo.codecs import Codec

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


def divide_by_shape(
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


# XLA ignores names that it does not know. A test notices if one is renamed.
_REMOVES_BARRIERS = "cse_barrier_expander"
_DIVIDES_LOOPS = "cpu-parallel-task-assigner"
# With arrays of up to so many values, compiling takes longer than a short run
# spends in the program.
_SMALL_VALUES = 1 << 15
# For such programs on a CPU. They compile in about two thirds of the time.
QUICK_OPTIONS = {"xla_backend_optimization_level": 1}


def host_device() -> jax.Device:
  """A device for small computations that must not wait for a train step."""
  try:
    return jax.local_devices(backend="cpu")[0]
  except RuntimeError:  # JAX_PLATFORMS leaves the CPU out.
    return jax.local_devices()[0]


@functools.lru_cache(maxsize=256)
def is_one_cpu(sharding: Sharding) -> bool:
  """Whether an array with this sharding lies on a single CPU device."""
  if isinstance(sharding, NamedSharding):
    if isinstance(sharding.mesh, AbstractMesh):
      return False
  devices = sharding.device_set
  return len(devices) == 1 and all(map(_is_cpu, devices))


def jit(
  function: Callable[..., object],
  *,
  out_shardings: object = None,
  donate_argnums: tuple[int, ...] = (),
  threaded: bool = True,
) -> jax.stages.Wrapped:
  """Like `jax.jit`, with the options wherever it runs on one CPU device.

  Args:
    function: A function of positional arguments.
    out_shardings: As for `jax.jit`.
    donate_argnums: As for `jax.jit`.
    threaded: Whether XLA may divide each loop among its threads.
  """
  passes = [_REMOVES_BARRIERS] + ([] if threaded else [_DIVIDES_LOOPS])
  options = {
    "xla_disable_hlo_passes": ",".join(passes),
    "xla_cpu_prefer_vector_width": 512,
  }
  make = functools.partial(
    jax.jit,
    function,
    out_shardings=out_shardings,
    donate_argnums=donate_argnums,
  )
  places = jax.tree.leaves(out_shardings)
  if not all(map(is_one_cpu, places)):
    return make()
  quick = make(compiler_options=options | QUICK_OPTIONS)
  program = _Program(
    make(), make(compiler_options=options), quick, bool(places)
  )
  return cast(jax.stages.Wrapped, program)


def choose_jit(codec: Codec) -> Callable[..., jax.stages.Wrapped]:
  """Returns `jit`, or JAX's for a user's codec, whose sums must not change."""
  return jax.jit if codec.coder.needs_shape else jit


class _Program:
  """A jitted function that chooses its options by its arguments.

  JAX refuses options for a function that is called inside another jit.
  """

  def __init__(
    self,
    plain: jax.stages.Wrapped,
    tuned: jax.stages.Wrapped,
    quick: jax.stages.Wrapped,
    is_placed: bool,
  ) -> None:
    self._plain, self._tuned, self._quick = plain, tuned, quick
    self._is_placed = is_placed  # on one CPU, by the shardings of its results

  def __call__(self, *args: object, **named: object) -> object:
    return self._choose(args, named)(*args, **named)

  def __getattr__(self, name: str) -> object:
    return getattr(self._plain, name)  # such as `eval_shape`

  def trace(self, *args: object, **named: object) -> jax.stages.Traced:
    return self._choose(args, named).trace(*args, **named)

  def lower(self, *args: object, **named: object) -> jax.stages.Lowered:
    return self._choose(args, named).lower(*args, **named)

  def _choose(self, *arguments: object) -> jax.stages.Wrapped:
    leaves = jax.tree.leaves(arguments)
    types = dict.fromkeys(map(type, leaves))
    if any(issubclass(x, jax.core.Tracer) for x in types):
      return self._plain
    if not (self._is_placed or _are_on_one_cpu(leaves)):
      return self._plain
    is_small = all(getattr(x, "size", 1) <= _SMALL_VALUES for x in leaves)
    return self._quick if is_small else self._tuned


def _are_on_one_cpu(arrays: list[object]) -> bool:
  found = {getattr(x, "sharding", None) for x in arrays}
  shardings = [x for x in found if x is not None]
  return all(map(is_one_cpu, shardings)) if shardings else _defaults_to_cpu()


def _defaults_to_cpu() -> bool:
  return _is_cpu(jax.default_device.value or jax.default_backend())


def _is_cpu(device: object) -> bool:
  """Takes a device, or the name of a platform."""
  return getattr(device, "platform", device) == "cpu"


def compile_ahead(kernel: Any, *arguments: object) -> Any:
  """Compiles a jitted function; returns the shapes of its results."""
  if isinstance(kernel, Divided):
    calls = kernel.list_calls(*arguments)
    return concatenate([compile_ahead(x, *own) for x, own in calls])
  lowered = kernel.lower(*arguments)
  lowered.compile()
  return jax.tree.map(
    lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), lowered.out_info
  )
