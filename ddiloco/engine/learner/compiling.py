"""Lists a learner's arrays and programs, and compiles the programs early.

The inventory allocates nothing. Shardings come from the `DevicePieces` that
`LearnerArrays` builds, and programs are the jitted functions that it calls. The
train step belongs to the model.

A learner compiles while it waits for a run or downloads a model. A learner that
compiled afterwards would fall behind the run meanwhile. JAX keeps what is
compiled from shapes, and uses it for the first real call. Nothing runs on the
devices here, so the processes of an island need no common order. The exception
is an island that `compiles_jointly`, which compiles nothing here.
"""

import logging
import math
import threading
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Protocol, cast

import jax
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from ddiloco.algo import codecs
from ddiloco.algo.coders import Specs
from ddiloco.algo.downlink import step_adder
from ddiloco.algo.fragments import Layout
from ddiloco.config import Config, derived
from ddiloco.engine import loading
from ddiloco.engine.arrays import jax_settings, size_bytes, slicing, streams
from ddiloco.engine.arrays.blocks import Slot
from ddiloco.engine.arrays.placing import DevicePieces
from ddiloco.engine.arrays.programs import Program, copy_arrays
from ddiloco.engine.learner import arrays as arrays_lib
from ddiloco.engine.learner import correcting, kernels, moments
from ddiloco.engine.loading import Model
from ddiloco.engine.plugins import merges

Arrays = dict[str, list[jax.ShapeDtypeStruct]]  # by their purpose

_check = jax.jit(arrays_lib.all_finite)


def device_bytes(tree: object) -> int:
  """The bytes on one device; an array without a sharding counts in full."""
  return sum(
    math.prod(x.sharding.shard_shape(x.shape) if x.sharding else x.shape)
    * x.dtype.itemsize
    for x in jax.tree.leaves(tree)
  )


class Inventory:
  """What a learner, built in or joined, adds to its model on the devices."""

  def __init__(
    self,
    config: Config,
    layout: Layout,
    params: object,
    several_hosts: bool = False,
    compiles: bool = False,
  ) -> None:
    """Takes parameters as sharded `jax.ShapeDtypeStruct`s; `ConfigError`.

    With `several_hosts`, the programs are those of an island of several
    processes, even if this process has all devices of the mesh.

    On one host, the compiler chooses the shardings of an update. They are left
    open, unless the inventory `compiles` the encoder to learn them.
    """
    self._config, self._layout = config, layout
    self._leaves = jax.tree.leaves(params)
    self._pieces = DevicePieces(layout, self._leaves)
    self._up = kernels.choose_codec(config, loading.make_codec(config))
    self._keeps = derived.is_kept(config)
    self._down = loading.make_down_codec(config)
    self._several_hosts, self._compiles = several_hosts, compiles

  def resident(self) -> Arrays:
    """The arrays that stay on the devices, besides the model's state."""
    fragments = range(self._layout.num_fragments)
    anchors = [x for p in fragments for x in self._pieces.specs(p)]
    kept = [x for p in fragments for x in self._list_residual(p)]
    corrections = [x for p in fragments for x in self._list_correction(p)]
    return {"anchors": anchors, "residuals": kept, "corrections": corrections}

  def in_flight(self, p: int) -> Arrays:
    """At most what an open round of fragment p adds to the resident arrays."""
    pieces, shapes = list(self._pieces.specs(p)), self._layout.shapes(p)
    update = jax.tree.leaves(self._up.payload_spec(shapes))
    if size_bytes.are_sent(self._config):
      update.append(size_bytes.make_spec(shapes))
    return {
      "update": update,
      "next residual": list(self._list_residual(p)),
      "new version": pieces * 2,  # the anchors, and the new parameters
      # The uncorrected parameters, and the next origin and state.
      "correction": pieces + kept if (kept := self._list_correction(p)) else [],
    }

  def _list_correction(self, p: int) -> list[jax.ShapeDtypeStruct]:
    """Returns the origin and the state that `sync.correction` adds."""
    if not self._config.sync.correction:
      return []
    where = self._pieces.shardings[p]
    states = correcting.list_state_specs(self._config, self._layout, p, where)
    return [*self._pieces.specs(p), *jax.tree.leaves(states)]

  def list_keeping_programs(self, p: int) -> list[Program]:
    """Returns the programs that keep the unmerged steps of fragment p.

    A learner whose steps are overwritten compiles them after its first outage.
    """
    where, pieces = self._pieces.shardings[p], self._pieces.specs(p)
    update = self._describe_payload(p, self._up)
    if self._compiles and not self._several_hosts:
      encoders = [x.lower().compile() for x in self._make_encoder(p).divide()]
      chosen = tuple(part for x in encoders for part in x.output_shardings[0])
      update = jax.tree.map(lambda x, w: x.update(sharding=w), update, chosen)
    is_merged = jax.ShapeDtypeStruct((), np.bool_)
    own = self._list_narrow(p)
    arguments = pieces, pieces, own, update, is_merged
    reuse = kernels.choose_reuse(x.dtype for x in own)
    rebase = kernels.rebaser(self._up, reuse, where)
    return Program("keep steps", rebase, arguments).divide()

  def list_probing_programs(self, p: int) -> list[Program]:
    """Returns what a program's probe runs for fragment p; see `step_checks`."""
    if not self._config.sync.outlier_factor:
      return []
    copy = kernels.copier(self._pieces.shardings[p])
    return Program("copy anchors", copy, (self._pieces.specs(p),)).divide()

  def fragment_programs(self, p: int) -> list[Program]:
    """The programs that send an update of fragment p and apply a commit."""
    sync, where = self._config.sync, self._pieces.shardings[p]
    pieces: Specs = self._pieces.specs(p)
    programs = self._pieces.programs(p, self._leaves)
    programs.append(self._make_encoder(p))
    programs += self._step_programs(p)
    if sync.blend:
      blend = kernels.blender(sync.blend, where)
      programs.append(Program("blend", blend, (pieces,) * 2))
    if self._keeps:
      programs += self.list_keeping_programs(p)
    if sync.eager:
      step = kernels.eager_step(merges.load_outer(self._config), where)
      t = jax.ShapeDtypeStruct((), np.int32)
      programs.append(Program("eager step", step, (pieces, pieces, t)))
    return [x for program in programs for x in program.divide()]

  def _make_encoder(self, p: int) -> Program:
    where, pieces = self._pieces.shardings[p], self._pieces.specs(p)
    residual = self._list_residual(p)
    kept = tuple(x.sharding for x in residual)
    words = jax.eval_shape(lambda: codecs.rounding_words(0, 0, 0, 0, p))
    encode = kernels.encoder(
      self._up, where, kept, self._everywhere(p), with_error=True
    )
    arguments = residual, pieces, self._list_narrow(p), words
    return Program("encode", encode, arguments)

  def _list_narrow(self, p: int) -> Specs:
    """Returns the pieces of fragment p in the types of their leaves."""
    pairs = zip(self._layout.pieces(p), self._pieces.specs(p), strict=True)
    return tuple(x.update(dtype=self._leaves[q.tensor].dtype) for q, x in pairs)

  def _list_residual(self, p: int) -> Specs:
    shapes, where = self._layout.shapes(p), self._pieces.shardings[p]
    return streams.make_specs(self._up, shapes, where)

  def _everywhere(self, p: int) -> NamedSharding | None:
    """The sharding of arrays that every host reads; None for a single host."""
    if not self._several_hosts:
      return None
    like = self._pieces.shardings[p][0]
    assert isinstance(like, NamedSharding)
    return NamedSharding(like.mesh, PartitionSpec())

  def _step_programs(self, p: int) -> list[Program]:
    if self._down is None:
      return []
    where, pieces = self._pieces.shardings[p], self._pieces.specs(p)
    programs, step = [], self._describe_payload(p, self._down)
    if self._several_hosts:
      payload = self._down.payload_spec(self._layout.shapes(p))
      gather = slicing.share_gatherer(payload, where[0])
      shares = slicing.share_specs(payload, where[0])
      programs.append(Program("gather step", gather, (shares,)))
    add: Any = step_adder(self._down, where)
    programs.append(Program("add step", add, (pieces, step)))
    if not self._keeps:
      programs.append(Program("copy version", kernels.copier(where), (pieces,)))
    return programs

  def _describe_payload(self, p: int, codec: codecs.Codec) -> tuple[Specs, ...]:
    """A payload as a program gets it: on every device, if hosts are several."""
    payload = codec.payload_spec(self._layout.shapes(p))
    if everywhere := self._everywhere(p):
      payload = jax.tree.map(lambda x: x.update(sharding=everywhere), payload)
    return payload

  def state_programs(self, state: object) -> list[Program]:
    """The programs of joins, checkpoints, probes, snapshots and transfers.

    `state` is the model's abstract state. Blocks are moved by one device at a
    time, and their programs are listed for the largest shard only.
    """
    leaves = jax.tree.leaves(state)
    arrays = [x for x in leaves if isinstance(x, jax.ShapeDtypeStruct)]
    largest = max(arrays, key=device_bytes)
    slot = Slot(largest.shape, largest.dtype, largest.sharding)
    return [
      Program("copy state", copy_arrays, (arrays,)),
      Program("check state", _check, (arrays,)),
      *streams.block_programs(slot),
    ]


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
  measuring: Iterable[Program] = (),
) -> Iterator[jax.stages.Lowered]:
  """A learner's programs in the order of their use, the train step first."""
  if compiles_jointly():
    return
  if hasattr(program, "lower"):
    yield cast(_Lowers, program).lower()
  several_hosts = jax.process_count() > 1
  inventory = Inventory(config, layout, params, several_hosts, compiles=True)
  seen = set()
  for p in range(layout.num_fragments):
    probing = inventory.list_probing_programs(p)
    for each in (*inventory.fragment_programs(p), *probing):
      if each.key not in seen:
        seen.add(each.key)
        yield each.lower()
  yield from (x.lower() for x in {x.key: x for x in measuring}.values())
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
    self, config: Config, model: Model, *, is_loop: bool = False
  ) -> None:
    """Starts the thread."""
    leaves = jax.tree.leaves(model.program.params(model.state))
    params = list(map(_describe, leaves))
    meter = None if is_loop else moments.make_meter(config, model)
    measuring = meter.list_programs(model.state) if meter else {}
    self._programs = _lower_all(
      config, model.program, model.layout, params, measuring.values()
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
