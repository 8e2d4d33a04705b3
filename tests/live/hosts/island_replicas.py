"""Changes one device's replica of a value once, and merges several times.

Run it in each process of an island of four devices, with where to meet, the
number of processes and this one's number. It prints `measure` for all cases.
"""

import itertools
import json
import sys
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from ddiloco.algo import codecs
from ddiloco.engine import loading
from ddiloco.engine.arrays import placing
from ddiloco.engine.learner import payloads
from ddiloco.engine.learner.arrays import LearnerArrays
from ddiloco.loop.program import OwnCompute
from ddiloco.loop.ties import Ties
from ddiloco.loop.trees import Tree
from ddiloco.protocol.learner_types import ApplyFragments, Encode, Settle, Step
from ddiloco.protocol.messages import Contribution
from tests.engine.regression import free_config
from tests.lm.tiny import count_compilations

KINDS = "program", "f32 loop", "bf16 loop"
MERGES, STEP, ERROR = 4, 0.25, 2.0
# The outer rate makes versions that bf16 cannot hold.
RATE = 1 + 2**-10
# Devices 0 and 1 have the first half of `split`. The replica of 0 is uploaded.
SPECS = {"split": PartitionSpec("fsdp"), "whole": PartitionSpec()}


class Program:
  """Adds `STEP` to every value, and once `ERROR` to one on one device."""

  samples_per_step = 1
  wrong = None  # the device

  def params(self, state):
    return state

  def with_params(self, state, params):
    return params

  def batch(self, first_sample, count):
    return None

  def tokens(self, batch):
    return 1

  def step(self, state, batch, clock):
    state = jax.tree.map(self._change, state)
    self.wrong = None
    return state, {}

  def _change(self, x):
    shards = []
    for shard in x.addressable_shards:
      values = np.asarray(shard.data, np.float32) + STEP
      values[0] += ERROR * (shard.device == self.wrong)
      shards.append(jax.device_put(values.astype(x.dtype), shard.device))
    return jax.make_array_from_single_device_arrays(x.shape, x.sharding, shards)


class Learner:
  """This process's arrays of a learner, and a syncer that is done by hand."""

  def __init__(self, kind, codec):
    config = free_config(1, 2, 2, codec={"up": codec})
    mesh = Mesh(np.reshape(jax.devices()[:4], (2, 2)), ("fsdp", "data"))
    if jax.process_count() > 1:  # so that each host has a replica of `split`
      mesh = Mesh(mesh.devices.T, mesh.axis_names)
    self.devices = list(mesh.devices.flat)
    self._program, self._compute, self._round = Program(), None, 0

    def make(dtype):
      return {
        name: placing.put([np.ones(256, dtype)], [NamedSharding(mesh, x)])[0]
        for name, x in SPECS.items()
      }

    state = make(np.float32)
    if kind == "program":
      layout, up = loading.lay_out(config, state), loading.make_codec(config)
      model = loading.Model(self._program, state, layout, up, 0)
      self.arrays = LearnerArrays(config, model, state)
    else:
      leaves = make(jnp.bfloat16 if kind == "bf16 loop" else np.float32)
      tree = Tree(leaves, "", replicated=False, collective=False)
      self._compute = OwnCompute(config, 0, state, (tree, leaves, Ties(())))
      self.arrays = self._compute.learner_arrays(0, dict(state))
    self._codec = loading.make_codec(config)
    self.arrays.warm_up(0)

  def step(self, wrong=None):
    self._program.wrong = wrong
    result = self.arrays.step(Step(1, 0, 0, 0))
    if self._compute:
      result.tensors, result.metrics = self._program.step(result.tensors, 0, 0)
    self.arrays.finish(result)

  def merge(self):
    """Merges both fragments. With tau = 1, the first waits on the host."""
    arrays, rounds = self.arrays, []
    for p in range(2):
      self._round = t = self._round + 1
      offered = (Contribution(p, 0, 1, 1),)
      encoded = arrays.encode(Encode(t, 1, offered, 0, 0, 0, 0))
      arrays.settle(Settle(t, 1))
      rounds.append((t, p, self._upload(p, encoded)))
    for t, p, gradient in rounds:
      arrays.receive(t, p, [self.read_anchor(p) - np.float32(RATE) * gradient])
    with count_compilations() as compiled:
      for t, p, _ in rounds:
        arrays.apply(ApplyFragments(t, (p,), keeps=True))
    assert compiled == []

  def _upload(self, p, encoded):
    """Returns the first process's outer gradient in every process."""
    shapes, gradient = self.arrays.shapes(p), np.zeros(256, np.float32)
    if jax.process_index() == 0:
      specs = self._codec.payload_spec(shapes)
      payload = codecs.unpack(specs, self.arrays.part(encoded))
      (gradient,) = self._codec.decode(payload, shapes)
    return multihost_utils.broadcast_one_to_all(np.asarray(gradient))

  def read_anchor(self, p):
    (anchor,) = self.arrays.anchors[p]
    if anchor.is_fully_addressable:
      return np.asarray(anchor)
    return multihost_utils.process_allgather(anchor, tiled=True)

  def measure_distance(self):
    """Returns how far any of this host's replicas is from the merged model."""
    leaves = self.arrays._trainer.read()
    distances = []
    for p in range(2):
      (piece,) = self.arrays.layout.pieces(p)
      leaf = leaves[piece.tensor]
      merged = self.read_anchor(p).astype(leaf.dtype).astype(np.float32)
      for shard in leaf.addressable_shards:
        own = np.asarray(shard.data, np.float32)
        distances.append(np.abs(own - merged[shard.index]).max())
    return float(max(distances))


@mock.patch.object(payloads, "_SLACK_BYTES", 0)
def measure(kind, codec, device):
  """Returns the merged model's errors, and the distance after each merge."""
  learner, distances = Learner(kind, codec), []
  for i in range(MERGES):
    learner.step(None if i else learner.devices[device])
    learner.merge()
    distances.append(learner.measure_distance())
  right = 1 + RATE * STEP * MERGES
  errors = [(learner.read_anchor(p) - right) / RATE for p in range(2)]
  return {"errors": [x.tolist() for x in errors], "distances": distances}


def list_cases():
  """Returns each kind, codec and wrong device that is tried."""
  codecs_of = [(x, "f32") for x in KINDS] + [("program", "int4")]
  return [(*x, device) for x, device in itertools.product(codecs_of, range(2))]


def main(where, processes, process):
  jax.distributed.initialize(
    where,
    int(processes),
    int(process),
    coordinator_bind_address=where,
    cluster_detection_method="deactivate",
  )
  return [measure(*case) for case in list_cases()]


if __name__ == "__main__":
  print(json.dumps(main(*sys.argv[1:])))
