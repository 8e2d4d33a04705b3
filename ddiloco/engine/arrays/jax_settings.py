"""Keeps a script's settings of JAX away from ddiloco's own computations.

A script may make JAX strict for the whole process, in order to find mistakes in
its own code. ddiloco moves values between the host and the devices on purpose,
traces its programs when it first needs them, and handles values that are not
finite. So its entry points and threads turn those checks off for themselves.
JAX keeps such a change per thread, so the script's own code keeps its checks.

None of these checks changes a result. The script's `jax_enable_x64` stays in
force, because its leaves may need it. So does its setting for rank promotion,
which ddiloco's code does not use.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator

import jax

# Each name is that of a context manager of JAX, and of its option `jax_NAME`.
_RELAXED = {
  "transfer_guard_host_to_device": "allow",
  "transfer_guard_device_to_device": "allow",
  "transfer_guard_device_to_host": "allow",
  "numpy_dtype_promotion": "standard",
  "check_tracer_leaks": False,
  "no_tracing": False,
  "debug_nans": False,
  "debug_infs": False,
}


def _relax(names: Iterable[str]) -> contextlib.ExitStack:
  stack = contextlib.ExitStack()
  for name in names:
    stack.enter_context(getattr(jax, name)(_RELAXED[name]))
  return stack


def _list_active() -> Iterator[str]:
  """Yields the checks that are on. Setting all would slow each step down."""
  for name, relaxed in _RELAXED.items():
    if getattr(jax.config, f"jax_{name}") not in (relaxed, None):
      yield name


@contextlib.contextmanager
def relax_checks() -> Iterator[None]:
  """Turns the strict checks off in this thread."""
  with _relax(_list_active()):
    yield


@contextlib.contextmanager
def isolate() -> Iterator[None]:
  """Also clears the script's mesh, which may have explicit axes.

  For JAX's caches, a cleared mesh differs from one that was never set. So all
  threads of a joined loop's learner do this, to share their compiled programs.
  """
  with _relax(_list_active()), jax.set_mesh(None):
    yield


class Threads:
  """Gives the threads of a joined loop's learner the same settings."""

  def __init__(self) -> None:
    """Call it in the loop's thread, which alone may have 64-bit values on."""
    self._has_x64 = jax.config.read("jax_enable_x64")

  def wrap[**P, R](self, task: Callable[P, R]) -> Callable[P, R]:
    """Returns the task for another thread."""

    def run(*arguments: P.args, **keywords: P.kwargs) -> R:
      # The script may turn a check on while the task runs.
      with _relax(_RELAXED), jax.set_mesh(None), jax.enable_x64(self._has_x64):
        return task(*arguments, **keywords)

    return run


def relax_process() -> None:
  """Turns the checks off in a process that may inherit a script's variables."""
  for name, value in _RELAXED.items():
    jax.config.update(f"jax_{name}", value)


def dispatch_inline() -> None:
  """Runs this process's CPU programs in the threads that call them.

  That saves waking another thread for each. Call it before a device is used.
  """
  jax.config.update("jax_cpu_enable_async_dispatch", False)
