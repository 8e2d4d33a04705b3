"""Trains several learners of one run in turn, in the test's own thread."""

import contextlib
import time

import ddiloco

STEP_S = 0.02


def train_alone(script, steps):
  params, step = script
  for _ in range(steps):
    params = step(params)
  return params


def train_together(workdir, scripts, steps, *, lag=0, **settings):
  """Takes each learner's parameters and step; returns its last parameters.

  All but the first learner begin `lag` steps after it.
  """
  with contextlib.ExitStack() as stack:
    islands = [
      stack.enter_context(
        ddiloco.join(workdir, params, learner=m, syncer=not m, **settings)
      )
      for m, (params, _) in enumerate(scripts)
    ]
    trees = [island.params for island in islands]
    for t in range(steps):
      time.sleep(STEP_S)
      for m, (_, step) in enumerate(scripts[: None if t >= lag else 1]):
        trees[m] = islands[m].step(step(trees[m]), tokens=1)
  return trees
