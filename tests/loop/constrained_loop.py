"""A loop that clips and masks its weights, and counts its steps in one of them.

  constrained_loop.py WORKDIR KEY

As learner 1, it trains until the file WORKDIR/go exists. It then leaves, and is
killed before it writes a key that matches KEY. For "never", it is killed first.
"""

import os
import pathlib
import re
import shutil
import signal
import sys
import time

import numpy as np

import ddiloco
from ddiloco.protocol import keys
from ddiloco.store.sealing import SealedExchange

SETTINGS = {
  "sync": {"num_fragments": 4, "interval_steps": 8, "warmup_steps": 0},
  "live": {"dead_after_s": 4.0, "heartbeat_s": 0.5, "lease_s": 2.0},
}
SHAPE, BOUND = (3, 16, 16), 0.5
TRUTH = np.random.default_rng(9).normal(size=SHAPE).astype("f4")
MASK = np.random.default_rng(8).random(SHAPE) < 0.5


def join(place, learner, **more):
  """The run begins with dense weights, which the first step prunes."""
  params = {"count": np.zeros(4, "f4"), "weights": list(0.1 * TRUTH)}
  return ddiloco.join(place, params, learner=learner, **SETTINGS | more)


def take_step(params, rng):
  time.sleep(0.02)
  weights = np.stack(params["weights"])
  weights += 0.05 * (TRUTH + rng.standard_normal(SHAPE, "f") - weights)
  weights = weights.clip(-BOUND, BOUND) * MASK
  return {"count": params["count"] + 1, "weights": list(weights)}


def train(island, is_over):
  """Returns what the last step has handed in."""
  rng, stepped = np.random.default_rng(island.learner), None
  while stepped is None or not is_over():
    stepped = take_step(island.params, rng)
    island.step(stepped, tokens=8)
  return stepped


def is_constrained(params):
  weights = np.stack(params["weights"])
  return abs(weights).max() == BOUND and not weights[~MASK].any()


def count_masks(workdir, learner):
  """Returns the tensors for which a learner has stored a mask and a range."""
  copy = workdir / "exchange" / f"{keys.CONSTRAINTS}{learner}-copy"
  record = copy.read_bytes() if copy.exists() else b""
  return len(re.findall(rb",-0\.5,0\.5,[1-9]", record))


def load_merge(workdir):
  """Returns the newest commit's parameters, from a copy of the run."""
  copy = shutil.copytree(workdir / "exchange", workdir.parent / "merge")
  shutil.rmtree(copy / keys.FINALS, ignore_errors=True)
  for path in copy.glob(f"{keys.CONSTRAINTS}*"):
    path.unlink()
  return ddiloco.load_params(f"file://{copy}")


def die():
  os.kill(os.getpid(), signal.SIGKILL)


def die_before(pattern, method):
  write = getattr(SealedExchange, method)

  def write_or_die(exchange, key, value, **options):
    if options.get("durable") and re.fullmatch(pattern, key):
      die()
    return write(exchange, key, value, **options)

  setattr(SealedExchange, method, write_or_die)


if __name__ == "__main__":
  folder, fatal = pathlib.Path(sys.argv[1]), sys.argv[2]
  for name in "put", "put_if_absent":
    die_before(fatal, name)
  with join(folder, 1) as joined:
    train(joined, (folder / "go").exists)
    if fatal == "never":
      die()
