"""A loop's arrays and a syncer's in lock step, with the defaults of `join`."""

import jax
import numpy as np

from ddiloco.engine.interfaces import Held
from ddiloco.engine.syncer.arrays import SyncerArrays
from ddiloco.loop import place
from ddiloco.loop.program import OwnCompute
from ddiloco.loop.ties import Ties
from ddiloco.loop.trees import Tree
from ddiloco.protocol.learner_types import ApplyFragments, Encode, Settle
from ddiloco.protocol.messages import Contribution, FragmentState
from tests.algo.arrays import draw
from tests.engine.syncer.syncer_arrays_test import play_round


class Run:
  """One learner, whose peer repeats the learner's first update."""

  def __init__(self, leaves, fragments=1, **sync):
    sync |= {"num_fragments": fragments}
    self.config = config = place.new_config({"sync": sync})
    self.tree = tree = Tree(leaves, "", replicated=False, collective=False)
    tensors = tree.tensors(leaves, tree.homes(leaves))
    loop = tree, leaves, Ties(())
    self.compute = OwnCompute(config, 0, dict(tensors), loop)
    model = self.compute.model
    self.syncer = SyncerArrays(config, model.layout, model.codec)
    self.syncer.initialise([np.array(x) for x in jax.tree.leaves(tensors)])
    self.learner = self.compute.learner_arrays(0, tensors)
    self.learner.warm_up(0)
    self.round, self._first_updates = 0, {}

  def train(self):
    leaves = self.compute.leaves
    noise = draw([x.shape for x in leaves.values()], self.round, 0.05)
    for (name, leaf), change in zip(leaves.items(), noise, strict=True):
      new = (np.asarray(leaf, np.float32) + change).astype(leaf.dtype)
      leaves[name] = getattr(leaf, "assign", jax.device_put)(new)

  def exchange(self):
    """Plays a round until its version waits; returns the fragment's update."""
    self.round = t = self.round + 1
    learner, p = self.learner, t % self.learner.layout.num_fragments
    self.train()
    encoded = learner.encode(
      Encode(t, 1, (Contribution(p, 0, 1, 1),), 0, 0, 1, 1)
    )
    self.train()
    update = learner.part(encoded)
    both = update, self._first_updates.setdefault(p, update)
    step = self.syncer.pack_step(play_round(self.syncer, t, both, p))
    learner.settle(Settle(t, 1))
    ref = FragmentState(t, 1, 0, "", 0, "")
    learner.add(t, p, ref, Held(ref, learner.anchors[p]), [step])
    return encoded.payloads[p]

  def apply(self):
    p = self.round % self.learner.layout.num_fragments
    self.learner.apply(ApplyFragments(self.round, (p,), keeps=True))

  def play(self, rounds):
    for _ in range(rounds):
      self.exchange()
      self.apply()
