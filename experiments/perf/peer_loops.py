"""One training loop in four systems, each by its public interface; see `peers`.

A process prints a line for each step: when it began, when it was computed, and
a number that changes with every commit. The rest of the time it was held.
"""

import contextlib
import datetime
import functools
import itertools
import os
import sys
import time
from typing import Any, NamedTuple

import numpy as np

LEARNERS, LAYERS, WIDTH, TOKENS = 3, 8, 256, 32
INTERVAL, STEP_S, POLL_S, DEAD_S = 24, 0.2, 0.1, 3.0
SYNCER = -1  # in place of a learner's number


class Case(NamedTuple):
  """A model's size, and the times that suit it."""

  name: str
  width: int
  step_s: float
  lease_s: float
  intervals: int  # in each observed period
  has_faults: bool


SMALL = Case("0.5 M parameters", WIDTH, STEP_S, DEAD_S, 4, has_faults=True)
LARGE = Case("52 M parameters", 2560, 2.0, 30.0, 2, has_faults=False)
CASES = {case.name: case for case in (SMALL, LARGE)}
CASE_VARIABLE = "PEER_LOOPS_CASE"  # names the case of a loop's process
_CASE = CASES[os.environ.get(CASE_VARIABLE, SMALL.name)]
_BLOCKS = 16  # A step changes one block of each matrix's rows.
_ROWS = _CASE.width // _BLOCKS


def _computed(begun_s: float, commits: int) -> None:
  """Lets the step last as long as all do, as if an accelerator made it."""
  time.sleep(max(begun_s + _CASE.step_s - time.monotonic(), 0))
  print(begun_s, time.monotonic(), commits, flush=True)


def _draw(seed: int, rows: int, scale: float) -> np.ndarray:
  """Random rows of a matrix."""
  shape = rows, _CASE.width
  return scale * np.random.default_rng(seed).standard_normal(shape, np.float32)


def _draw_params() -> list[np.ndarray]:
  return [_draw(i, _CASE.width, _CASE.width**-0.5) for i in range(LAYERS)]


def _draw_noise(learner: int) -> np.ndarray:
  """What a learner's step adds to a block."""
  return _draw(LAYERS + 1 + learner, _ROWS, 1e-3)


def _jax_model() -> tuple[Any, Any]:
  """Parameters, and a step of them, the noise and the step's number."""
  import jax

  def step(params, noise, i):
    def add(matrix):
      block = jax.lax.dynamic_slice_in_dim(matrix, first, _ROWS) + noise
      return jax.lax.dynamic_update_slice_in_dim(matrix, block, first, 0)

    first = i % _BLOCKS * _ROWS
    return [add(matrix) for matrix in params]

  # In place, as torch steps: else to free old parameters counts as being held.
  params = [jax.numpy.array(matrix) for matrix in _draw_params()]
  return params, jax.jit(step, donate_argnums=0)


def _torch_model(learner: int, commits: Any) -> tuple[Any, Any, Any]:
  """The same model, its optimizer, and a step that returns its tokens."""
  import torch

  width, noise = _CASE.width, torch.from_numpy(_draw_noise(learner))
  layers = [torch.nn.Linear(width, width, bias=False) for _ in range(LAYERS)]
  for layer, matrix in zip(layers, _draw_params(), strict=True):
    layer.weight.data = torch.from_numpy(matrix)
  model, begun_s, numbers = torch.nn.Sequential(*layers), 0.0, itertools.count()
  inner = torch.optim.SGD(model.parameters())  # It only runs the hooks.
  inner.register_step_post_hook(lambda *_: _computed(begun_s, commits()))

  def step(batch=None):
    nonlocal begun_s
    begun_s, first = time.monotonic(), next(numbers) % _BLOCKS * _ROWS
    inner.zero_grad()
    for layer in layers:
      layer.weight.data[first : first + _ROWS] += noise
    inner.step()  # torchft syncs in a hook that follows ours
    return TOKENS

  return model, inner, step


def _join(
  params: Any, learner: int, endpoint: str, bucket: str, workdir: str
) -> Any:
  import ddiloco

  return ddiloco.join(
    f"s3://{bucket}/run?endpoint={endpoint}",
    params,
    learner=learner,
    workdir=f"{workdir}/{learner}",
    syncer=False,
    merge={"rule": "rda"},
    # The other libraries have no outer momentum and no warm-up of H either.
    outer={"learning_rate": 0.7, "momentum": 0.0},
    sync=dict(interval_steps=INTERVAL, num_fragments=LAYERS, warmup_steps=0),
    live={"poll_min_s": POLL_S, "poll_max_s": POLL_S, "lease_s": _CASE.lease_s},
  )


def _ddiloco_torch(learner: int, *where: str) -> None:
  """Ours, with the module and the optimizer that torchft gets."""
  model, _, step = _torch_model(learner, lambda: island.round)
  with _join(model, learner, *where) as island:
    while True:
      island.step(model, step())


def ddiloco(learner: int, endpoint: str, bucket: str, workdir: str) -> None:
  """Ours, which has four bits both ways in a run as short as these."""
  import jax

  params, step = _jax_model()
  noise = jax.numpy.array(_draw_noise(learner))
  with _join(params, learner, endpoint, bucket, workdir) as island:
    params = island.params
    for i in itertools.count():
      begun_s = time.monotonic()
      params = jax.block_until_ready(step(params, noise, i))
      _computed(begun_s, island.round)
      # The pause includes applying a commit, but not encoding an update.
      params = jax.block_until_ready(island.step(params, TOKENS))


def gradientmail(learner: int, endpoint: str, bucket: str, *_: str) -> None:
  """Four bits both ways; learners merge once the syncer's lease has lapsed."""
  import gradientmail as gm

  events = []
  model, _, step = _torch_model(learner, lambda: events.count("RoundRecorded"))
  options = {"delta_dtype": "F4", "commit_dtype": "F4", "outer_momentum": 0.0}
  session = gm.Session(
    model,
    algorithm=gm.DiLoCo(
      sync_every=INTERVAL, fragments=LAYERS, quorum_size=1, **options
    ),
    mailbox=gm.S3Mailbox(bucket, "run", endpoint_url=endpoint),
    role="syncer" if learner == SYNCER else "both",
    poll_interval=POLL_S,
    lease_every=_CASE.lease_s / 2,
    lease_timeout=_CASE.lease_s,
    callbacks=[lambda event: events.append(type(event).__name__)],
  )
  session.run(step, itertools.count())


def torchft(learner: int, lighthouse: str, *_: str) -> None:
  """Streaming DiLoCo over Gloo, in f32: its quantisation needs a GPU."""
  import torch
  import torchft
  from torchft.local_sgd import DiLoCo

  model, inner, step = _torch_model(learner, lambda: manager.current_step())
  store = torch.distributed.TCPStore("localhost", 0, is_master=True)
  manager = torchft.Manager(
    torchft.ProcessGroupGloo(datetime.timedelta(seconds=_CASE.lease_s)),
    model.load_state_dict,
    model.state_dict,
    min_replica_size=1,
    use_async_quorum=False,
    rank=0,
    world_size=1,
    store_addr="localhost",
    store_port=store.port,
    lighthouse_addr=lighthouse,
    replica_id=str(learner),
    hostname="localhost",
  )
  outer = [torch.optim.SGD(layer.parameters(), 0.7) for layer in model]
  options = {"pin_memory": False, "fragment_sync_delay": 2}
  with DiLoCo(manager, list(model), inner, outer, INTERVAL, **options):
    while True:
      step()


def drjax(*_: Any) -> None:
  """Synchronous DiLoCo: all learners are one program."""
  import drjax
  import jax

  def program(function, **options):
    placed = drjax.program(placements={"learners": LEARNERS})(function)
    return jax.jit(placed, **options)

  @program
  def sync(anchor, params):
    mean = drjax.reduce_mean(params)
    anchor = jax.tree.map(lambda a, m: a + 0.7 * (m - a), anchor, mean)
    return anchor, drjax.broadcast(anchor)

  anchor, step = _jax_model()
  params = program(lambda x: drjax.broadcast(x))(anchor)
  noise = jax.numpy.array([_draw_noise(m) for m in range(LEARNERS)])

  @functools.partial(program, donate_argnums=0)
  def steps(params, noise, i):
    return drjax.map_fn(lambda *own: step(*own, i), (params, noise))

  for i in itertools.count():
    if i % INTERVAL == 0:
      anchor, params = jax.block_until_ready(sync(anchor, params))
    begun_s = time.monotonic()
    params = jax.block_until_ready(steps(params, noise, i))
    _computed(begun_s, i // INTERVAL)


if __name__ == "__main__":
  with contextlib.suppress(KeyboardInterrupt):
    globals()[sys.argv[1]](int(sys.argv[2]), *sys.argv[3:])
