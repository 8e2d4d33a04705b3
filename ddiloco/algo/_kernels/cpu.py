"""Compiles the codecs' programs with options that suit one CPU device.

XLA's CPU compiler removes optimization barriers before it fuses operations. It
then encodes every value again for the residual, or divides to find each value's
block, in loops that it cannot vectorize. Here the barriers are kept.

The options change no byte of an encoding, because a built-in codec has no
inexact sum or product whose order a compiler could choose (see `coders`).
"""

import functools
from collections.abc import Callable
from typing import cast

import jax
from jax.sharding import AbstractMesh, NamedSharding, Sharding

from ddiloco.algo.codecs import Codec

# XLA ignores names that it does not know. A test notices if one is renamed.
_REMOVES_BARRIERS = "cse_barrier_expander"
_DIVIDES_LOOPS = "cpu-parallel-task-assigner"
# With arrays of up to so many values, compiling takes longer than a short run
# spends in the program.
_SMALL_VALUES = 1 << 15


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


def find_quick_options() -> dict[str, bool]:
  """Returns the options for XLA's older code generator, if jaxlib has it.

  It compiles in less than half the time, but its loops can be slower.
  """
  is_offered = jax.__version_info__ < (0, 11)
  return {"xla_cpu_use_fusion_emitters": False} if is_offered else {}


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
  quick = make(compiler_options=options | find_quick_options())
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
    if any(isinstance(x, jax.core.Tracer) for x in leaves):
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
