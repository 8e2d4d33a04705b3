"""Continues the stored joined run with drawn updates, to show its outer step.

A loop's steps cannot be replayed, and those of a resumed loop depend on timing.
These merges depend only on the stored state and on the step's formulas. Release
0.7.0 recorded their results, with this command in a checkout of it:

  python -m tests.formats.joined_merges WORKDIR format14_joined.npy
"""

import pathlib
import sys

import numpy as np

from ddiloco.algo import codecs
from ddiloco.engine._syncer import background
from ddiloco.engine.compute import JaxCompute
from ddiloco.engine.ports import run_calls
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.messages import Contribution, Counted
from ddiloco.replay import history
from tests.formats import runs

# For each merge: the steps of each learner, and the size of the part that their
# updates have in common, which is negative where they turn back.
MERGES = (
  ((4, 4), 0.5),
  ((4, 4), 0.5),
  ((6, 3), 1.0),
  ((4,), 0.5),
  ((4, 4, 4, 4), 0.2),
  ((4, 4), 5.0),
  ((1, 2), 0.5),
  ((4, 4, 5), 0.0),
  ((4, 4), -1.0),
  ((4, 4), -1.0),
  ((8, 8), -0.3),
  ((4, 4), 0.5),
)
FRAGMENT = 0


def read_state(run):
  """Returns the newest commit's round, and the stored bytes of the fragment."""
  past = history.load(run.open())
  compute = JaxCompute(past.config, str(run.workdir / "cache"))
  ref = past.newest.fragments[FRAGMENT]
  job = background.read_fragment(
    FRAGMENT, ref, compute.syncer_arrays(new=False)
  )
  found = run_calls(job, run.open())
  assert not found.warning
  return ref.version, found.params, found.outer


def compute_steps(run, log, state):
  """Returns the steps that the syncer of an event log takes from this state."""
  compute = JaxCompute(log.config, str(run.workdir / "cache"))
  arrays, model = compute.syncer_arrays(new=False), compute.model
  arrays.use_arithmetic_of(log.header.format)
  t, params, outer = state
  arrays.load(FRAGMENT, params, outer)
  rng, shapes = np.random.default_rng(0), model.layout.shapes(FRAGMENT)
  common = [rng.normal(size=shape) for shape in shapes]
  versions = [np.frombuffer(params, np.float32)]
  for all_steps, size in MERGES:
    before, t = t, t + log.config.sync.interval_steps
    counted = []
    for learner, steps in enumerate(all_steps):
      work = Contribution(FRAGMENT, before, steps, 8 * steps)
      counted.append(Counted(learner, 1, 1, (work,)))
      update = [(size * x + rng.normal(size=x.shape)) / 256 for x in common]
      data = encode(model.codec, update)
      assert arrays.inspect(AnswerId.of(t, counted[-1]), [FRAGMENT], data)
    params, _, _ = arrays.pack(arrays.merge(t, FRAGMENT, 0, counted))
    arrays.close(t, won=True)
    versions.append(np.frombuffer(params, np.float32))
  return np.diff(versions, axis=0)


def encode(codec, update):
  tensors = tuple(x.astype(np.float32) for x in update)
  residual = codec.init(tuple(x.shape for x in tensors))
  return codecs.to_bytes(codec.encode(residual, tensors)[0])


def find_syncer_logs(run):
  return [x for x in history.load(run.open()).lives if x.learner is None]


def main(workdir, output):
  run = runs.Stored(pathlib.Path(workdir), f"{workdir}/exchange")
  (log,) = find_syncer_logs(run)
  np.save(output, compute_steps(run, log, read_state(run)))


if __name__ == "__main__":
  main(*sys.argv[1:])
