"""Measures whether a loop with ddiloco still overlaps loading and computing.

  python -m experiments.perf.overlap [--output=overlap.json]

The step is calibrated to 61 ms, and the data loader sleeps for 61 ms. The
"joined" loop uses `ddiloco.join` as the README does: it loads a batch,
dispatches the step and calls `island.step`. The "plain" loop is the same
without ddiloco. One process alternates five times between 72 steps of each, and
the ratio is given with its standard error. A last run waits for each step
before it calls `island.step`, which shows what the overlap is worth.

The model has 0.1 M parameters and the default sync settings, so nearly every
step sends an update and applies a commit. The step spends its time in a chain
of dependent square roots. Matrix products would be too noisy: on a shared core,
their time changes by half from one second to the next.

Besides the work of `island.step`, the loop waits for its previous step, which
shares the cores with the exchange's threads and the syncer. A step on an
accelerator would not share them, but that has not been measured.
"""

import functools
import pathlib
import time
from collections.abc import Callable, Iterator

import jax
import jax.numpy as jnp
import numpy as np

import ddiloco
from experiments.perf.targets import Target, TitledTarget, command, median_s

Params = list[jax.Array]
_STEP_S = _LOAD_S = 0.061
_LAYERS, _WIDTH, _BATCH = 24, 64, 32
_TURNS, _WARM, _STRETCH = 5, 12, 72


def _loss(params: Params, x: jax.Array) -> jax.Array:
  y = x
  for weights in params:
    y = y + jnp.tanh(y @ weights)
  return jnp.mean((y - jnp.sin(x)) ** 2)


@functools.partial(jax.jit, donate_argnums=0)
def _step(params: Params, x: jax.Array, work: int) -> tuple[Params, jax.Array]:
  """A step of gradient descent, after `work` square roots that take time."""
  root = jax.lax.fori_loop(0, work, lambda _, y: jnp.sqrt(y + 1), x[0, 0] ** 2)
  loss, gradients = jax.value_and_grad(_loss)(params, x * root)
  return [p - 0.01 * g for p, g in zip(params, gradients, strict=True)], loss


def _init() -> Params:
  rng = np.random.default_rng(0)
  shape = _LAYERS, _WIDTH, _WIDTH
  return [jnp.asarray(x) for x in rng.normal(0, 0.02, shape).astype("f4")]


def _batch() -> np.ndarray:
  return np.random.default_rng().normal(size=(_BATCH, _WIDTH)).astype("f4")


def _step_s(work: int) -> float:
  params = _init()

  def once() -> None:
    params[:] = jax.block_until_ready(_step(params, _batch(), work))[0]

  return median_s(once)


def _stretch(
  params: Params, work: int, hand_in: Callable[[Params, jax.Array], Params]
) -> tuple[Params, float]:
  """The parameters after a stretch of steps, and the seconds of a step."""
  for step in range(_WARM + _STRETCH):
    if step == _WARM:
      jax.block_until_ready(params)
      begun_s = time.perf_counter()
    time.sleep(_LOAD_S)
    params = hand_in(*_step(params, _batch(), work))
  jax.block_until_ready(params)
  return params, (time.perf_counter() - begun_s) / _STRETCH


def _joined(
  run: pathlib.Path, work: int, *, waits: bool
) -> tuple[float, float]:
  """The seconds of a step, and the commits for each, of a joined stretch."""
  with ddiloco.join(run, _init(), learner=0) as island:

    def hand_in(params: Params, loss: jax.Array) -> Params:
      if waits:
        loss.block_until_ready()
      result: Params = island.step(params, tokens=_BATCH, loss=loss)
      return result

    params, first = island.params, island.round
    while island.round < first + _WARM:  # until its syncer is at work
      params = hand_in(*_step(params, _batch(), work))
    first = island.round
    _, step_s = _stretch(params, work, hand_in)
    commits = (island.round - first) / (_WARM + _STRETCH)
  return step_s, commits


def measure(folder: pathlib.Path) -> Iterator[Target]:
  """The times of a step in both loops, and their ratio."""
  work = 100_000
  for _ in range(4):
    work = max(round(work * _STEP_S / _step_s(work)), 1)
  yield Target("the step alone, ms", 1e3 * _step_s(work))
  turns = [
    (
      _stretch(_init(), work, lambda params, loss: params)[1],
      *_joined(folder / f"run-{turn}", work, waits=False),
    )
    for turn in range(_TURNS)
  ]
  plain_s, joined_s, commits = np.mean(turns, axis=0)
  error = np.std([joined / plain for plain, joined, _ in turns]) / _TURNS**0.5
  yield TitledTarget(
    "plain loop, ms a step", 1e3 * plain_s, title="plain loop, ms per step"
  )
  name = f"joined loop, ms a step ({commits:.0%} with a commit)"
  title = f"joined loop, ms per step (commits per step: {commits:.0%})"
  yield TitledTarget(name, 1e3 * joined_s, title=title)
  name = f"joined over plain (± {error:.3f})"
  title = f"ratio of the joined loop to the plain loop (± {error:.3f})"
  yield TitledTarget(name, joined_s / plain_s, at_most=1.05, title=title)
  waiting_s, _ = _joined(folder / "waiting", work, waits=True)
  yield TitledTarget(
    "… if the loop waits for each step",
    waiting_s / plain_s,
    title="the same ratio if the loop waits for each step",
  )


if __name__ == "__main__":
  command("overlap", measure)
