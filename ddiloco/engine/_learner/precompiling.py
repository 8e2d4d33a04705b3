"""Compiles a learner's programs while it waits for a run or downloads a model.

A learner that compiled afterwards would fall behind the run meanwhile. JAX
keeps what is compiled from shapes, and uses it for the first real call. Nothing
runs on the devices here, so the processes of an island need no common order.
The exception is an island that `compiles_jointly`, which compiles nothing here.
"""

import logging
import threading
from collections.abc import Iterator, Mapping
from typing import Protocol, cast

import jax

from ddiloco.algo.fragments import Layout
from ddiloco.config import Config
from ddiloco.engine._learner.inventory import Inventory
from ddiloco.engine._streaming import jax_settings
from ddiloco.engine.loading import Model

THREAD_NAME = "precompiler"
_logger = logging.getLogger("ddiloco")


class _Lowers(Protocol):
  def lower(self) -> jax.stages.Lowered: ...

  def lower_evaluation(self) -> Mapping[str, jax.stages.Lowered]: ...


def compiles_jointly() -> bool:
  """Whether a process that compiles waits for the island's other processes.

  On GPUs, XLA divides a program's autotuning among them. So all must compile
  the same programs in the same order, which a second thread cannot promise.
  """
  return jax.process_count() > 1 and jax.default_backend() == "gpu"


def _lower_all(
  config: Config,
  program: object,
  layout: Layout,
  params: list[object],
  is_in_place: bool = False,
) -> Iterator[jax.stages.Lowered]:
  """A learner's programs in the order of their use, the train step first."""
  if compiles_jointly():
    return
  if hasattr(program, "lower"):
    yield cast(_Lowers, program).lower()
  several_hosts = jax.process_count() > 1
  inventory = Inventory(
    config,
    layout,
    params,
    several_hosts,
    compiles=True,
    is_in_place=is_in_place,
  )
  seen = set()
  for p in range(layout.num_fragments):
    probing = inventory.list_probing_programs(p)
    for each in (*inventory.fragment_programs(p), *probing):
      if each.key not in seen:
        seen.add(each.key)
        yield each.lower()
  if config.eval.where == "islands" and hasattr(program, "lower_evaluation"):
    yield from cast(_Lowers, program).lower_evaluation().values()


def _describe(leaf: object) -> object:
  """An array's shape and sharding, which do not keep its memory alive."""
  if not isinstance(leaf, jax.Array):
    return leaf
  return jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=leaf.sharding)


class Precompiler:
  """A thread that compiles one program after the other."""

  def __init__(
    self,
    config: Config,
    model: Model,
    is_in_place: bool = False,
    *,
    is_loop: bool = False,
  ) -> None:
    """Starts the thread; see `Parameters.is_in_place`."""
    leaves = jax.tree.leaves(model.program.params(model.state))
    params = list(map(_describe, leaves))
    self._programs = _lower_all(
      config, model.program, model.layout, params, is_in_place
    )
    self._stopped = False
    task = self._compile
    if is_loop:
      task = jax_settings.Threads().wrap(task)
    # Not a daemon: a process that exits in the middle of compiling may crash.
    self._thread = threading.Thread(target=task, name=THREAD_NAME, daemon=False)
    self._thread.start()

  @property
  def is_running(self) -> bool:
    """Whether programs are left to compile."""
    return self._thread.is_alive()

  def finish(self) -> None:
    """Waits for the current program. The rest compile at their first call."""
    self._stopped = True
    self._thread.join()

  def _compile(self) -> None:
    try:
      for lowered in self._programs:
        lowered.compile()
        if self._stopped or not threading.main_thread().is_alive():
          return
    except Exception as error:  # If it is real, the first call raises it too.
      _logger.warning(
        "compiling ahead failed, so programs compile at their first call: "
        "%s: %.300s",
        type(error).__name__,
        error,
      )
