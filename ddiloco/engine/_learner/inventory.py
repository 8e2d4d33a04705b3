"""Lists a learner's arrays and programs, without allocating anything.

Shardings come from the `DevicePieces` that `LearnerArrays` builds, and programs
are the jitted functions that it calls. The train step belongs to the model.
"""

import math
from typing import Any

import jax
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from ddiloco.algo import codecs
from ddiloco.algo.coders import Specs
from ddiloco.algo.downlink import step_adder
from ddiloco.algo.fragments import Layout
from ddiloco.config import Config, _progress
from ddiloco.engine import learner_arrays, loading
from ddiloco.engine._learner import updates
from ddiloco.engine._streaming import residuals, step_shares, streams
from ddiloco.engine._streaming.blocks import Slot
from ddiloco.engine._streaming.programs import Program, copy_arrays
from ddiloco.engine._user_code import own_outer
from ddiloco.engine.placing import DevicePieces

Arrays = dict[str, list[jax.ShapeDtypeStruct]]  # by their purpose

_check = jax.jit(learner_arrays.all_finite)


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
    is_in_place: bool = False,
  ) -> None:
    """Takes parameters as sharded `jax.ShapeDtypeStruct`s; `ConfigError`.

    With `several_hosts`, the programs are those of an island of several
    processes, even if this process has all devices of the mesh.

    On one host, the compiler chooses the shardings of an update. They are left
    open, unless the inventory `compiles` the encoder to learn them.
    `is_in_place` is that of the learner's `Parameters`.
    """
    self._config, self._layout = config, layout
    self._leaves = jax.tree.leaves(params)
    self._pieces = DevicePieces(layout, self._leaves)
    self._up = updates.choose_codec(config, loading.make_codec(config))
    self._keeps = _progress.is_kept(config)
    self._down = loading.make_down_codec(config)
    self._several_hosts, self._compiles = several_hosts, compiles
    self._is_in_place = is_in_place

  def resident(self) -> Arrays:
    """The arrays that stay on the devices, besides the model's state."""
    fragments = range(self._layout.num_fragments)
    anchors = [x for p in fragments for x in self._pieces.specs(p)]
    kept = [x for p in fragments for x in self._list_residual(p)]
    return {"anchors": anchors, "residuals": kept}

  def in_flight(self, p: int) -> Arrays:
    """At most what an open round of fragment p adds to the resident arrays."""
    pieces = list(self._pieces.specs(p))
    return {
      "update": jax.tree.leaves(self._up.payload_spec(self._layout.shapes(p))),
      "next residual": list(self._list_residual(p)),
      "new version": pieces * 2,  # the anchors, and the new parameters
    }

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
    reuse = updates.choose_reuse((x.dtype for x in own), self._is_in_place)
    rebase = updates.rebaser(self._up, reuse, where)
    return Program("keep steps", rebase, arguments).divide()

  def list_probing_programs(self, p: int) -> list[Program]:
    """Returns what a program's probe runs for fragment p; see `merged_step`."""
    if not self._config.sync.outlier_factor:
      return []
    copy = updates.copier(self._pieces.shardings[p])
    return Program("copy anchors", copy, (self._pieces.specs(p),)).divide()

  def fragment_programs(self, p: int) -> list[Program]:
    """The programs that send an update of fragment p and apply a commit."""
    sync, where = self._config.sync, self._pieces.shardings[p]
    pieces: Specs = self._pieces.specs(p)
    programs: list[Program] = []
    if not self._is_in_place:  # Otherwise the loop's framework cuts tensors.
      programs += self._pieces.programs(p, self._leaves)
    programs.append(self._make_encoder(p))
    programs += self._step_programs(p)
    if sync.blend:
      blend = updates.blender(sync.blend, where)
      programs.append(Program("blend", blend, (pieces,) * 2))
    if self._keeps:
      programs += self.list_keeping_programs(p)
    if sync.eager:
      step = updates.eager_step(own_outer.load(self._config), where)
      t = jax.ShapeDtypeStruct((), np.int32)
      programs.append(Program("eager step", step, (pieces, pieces, t)))
    return [x for program in programs for x in program.divide()]

  def _make_encoder(self, p: int) -> Program:
    where, pieces = self._pieces.shardings[p], self._pieces.specs(p)
    residual = self._list_residual(p)
    kept = tuple(x.sharding for x in residual)
    words = jax.eval_shape(lambda: codecs.rounding_words(0, 0, 0, 0, p))
    encode = updates.encoder(
      self._up, where, kept, self._everywhere(p), with_error=True
    )
    arguments = residual, pieces, self._list_narrow(p), words
    return Program("encode", encode, arguments)

  def _list_narrow(self, p: int) -> Specs:
    """Returns the pieces of fragment p in the types of their leaves."""
    pairs = zip(self._layout.pieces(p), self._pieces.specs(p), strict=True)
    specs = (x.update(dtype=self._leaves[q.tensor].dtype) for q, x in pairs)
    if self._is_in_place:  # They are passed as NumPy arrays.
      return tuple(jax.ShapeDtypeStruct(x.shape, x.dtype) for x in specs)
    return tuple(specs)

  def _list_residual(self, p: int) -> Specs:
    shapes, where = self._layout.shapes(p), self._pieces.shardings[p]
    return residuals.make_specs(self._up, shapes, where)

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
      gather = step_shares.gatherer(payload, where[0])
      shares = step_shares.specs(payload, where[0])
      programs.append(Program("gather step", gather, (shares,)))
    add: Any = step_adder(self._down, where)
    programs.append(Program("add step", add, (pieces, step)))
    if not self._keeps:
      programs.append(Program("copy version", updates.copier(where), (pieces,)))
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
