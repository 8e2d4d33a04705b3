"""One training loop in four systems, each by its public interface; see `peers`.

A process prints a line for each step: when it began, when it was computed, and
a number that changes with every commit. The rest of the time it was held.
"""

import contextlib
import datetime
import itertools
import sys
import time
from typing import Any

LEARNERS, LAYERS, WIDTH, TOKENS = 3, 8, 256, 32
INTERVAL, STEP_S, POLL_S, DEAD_S = 24, 0.2, 0.1, 3.0
SYNCER = -1  # in place of a learner's number


def _computed(begun_s: float, commits: int) -> None:
  """Lets the step last as long as all do, as if an accelerator made it."""
  time.sleep(max(begun_s + STEP_S - time.monotonic(), 0))
  print(begun_s, time.monotonic(), commits, flush=True)


def _jax_model() -> tuple[Any, Any, Any]:
  """Parameters, the optimizer's state, and a step of both and a seed."""
  import jax
  import optax

  shape, adamw = (LAYERS, WIDTH, WIDTH), optax.adamw(1e-3)
  params = list(jax.random.normal(jax.random.key(0), shape) / WIDTH**0.5)

  def loss(params, seed):
    y = x = jax.random.normal(jax.random.key(seed), (TOKENS, WIDTH))
    for matrix in params:
      y = y @ matrix
    return ((y - x) ** 2).mean()

  def step(params, inner, seed):
    updates, inner = adamw.update(jax.grad(loss)(params, seed), inner, params)
    return optax.apply_updates(params, updates), inner

  # In place, as torch steps: else to free old parameters counts as being held.
  return params, adamw.init(params), jax.jit(step, donate_argnums=(0, 1))


def _torch_model(commits: Any) -> tuple[Any, Any, Any]:
  """The same model, its optimizer, and a step that returns its tokens."""
  import torch

  torch.manual_seed(0)
  layers = [torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)]
  model, begun_s = torch.nn.Sequential(*layers), 0.0
  torch.seed()
  adamw = torch.optim.AdamW(model.parameters(), 1e-3)
  adamw.register_step_post_hook(lambda *_: _computed(begun_s, commits()))

  def step(batch=None):
    nonlocal begun_s
    begun_s, x = time.monotonic(), torch.randn(TOKENS, WIDTH)
    adamw.zero_grad()
    ((model(x) - x) ** 2).mean().backward()
    adamw.step()  # torchft syncs in a hook that follows ours
    return TOKENS

  return model, adamw, step


def ddiloco(learner: int, endpoint: str, bucket: str, workdir: str) -> None:
  """Ours, int4 both ways."""
  import jax

  import ddiloco

  params, inner, step = _jax_model()
  with ddiloco.join(
    f"s3://{bucket}/run?endpoint={endpoint}",
    params,
    learner=learner,
    workdir=f"{workdir}/{learner}",
    syncer=False,
    sync={"interval_steps": INTERVAL, "num_fragments": LAYERS},
    live={"poll_min_s": POLL_S, "poll_max_s": POLL_S, "lease_s": DEAD_S},
  ) as island:
    params = island.params
    for seed in itertools.count(learner, LEARNERS):
      begun_s = time.monotonic()
      params, inner = jax.block_until_ready(step(params, inner, seed))
      _computed(begun_s, island.tokens)
      params = island.step(params, TOKENS)


def gradientmail(learner: int, endpoint: str, bucket: str, *_: str) -> None:
  """Four bits both ways; learners merge once the syncer's lease has lapsed."""
  import gradientmail as gm

  events = []
  model, _, step = _torch_model(lambda: events.count("RoundRecorded"))
  bits = {"delta_dtype": "F4", "commit_dtype": "F4"}
  session = gm.Session(
    model,
    algorithm=gm.DiLoCo(
      sync_every=INTERVAL, fragments=LAYERS, quorum_size=1, **bits
    ),
    mailbox=gm.S3Mailbox(bucket, "run", endpoint_url=endpoint),
    role="syncer" if learner == SYNCER else "both",
    poll_interval=POLL_S,
    lease_every=DEAD_S / 2,
    lease_timeout=DEAD_S,
    callbacks=[lambda event: events.append(type(event).__name__)],
  )
  session.run(step, itertools.count())


def torchft(learner: int, lighthouse: str, *_: str) -> None:
  """Streaming DiLoCo over Gloo, in f32: its quantisation needs a GPU."""
  import torch
  import torchft
  from torchft.local_sgd import DiLoCo

  model, adamw, step = _torch_model(lambda: manager.current_step())
  store = torch.distributed.TCPStore("localhost", 0, is_master=True)
  manager = torchft.Manager(
    torchft.ProcessGroupGloo(datetime.timedelta(seconds=DEAD_S)),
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
  with DiLoCo(manager, list(model), adamw, outer, INTERVAL, **options):
    while True:
      step()


def drjax(*_: Any) -> None:
  """Synchronous DiLoCo: all learners are one program."""
  import drjax
  import jax

  def program(function):
    return jax.jit(drjax.program(placements={"learners": LEARNERS})(function))

  @program
  def sync(anchor, params):
    mean = drjax.reduce_mean(params)
    anchor = jax.tree.map(lambda a, m: a + 0.7 * (m - a), anchor, mean)
    return anchor, drjax.broadcast(anchor)

  anchor, inner, step = _jax_model()
  params, inner = program(lambda x: drjax.broadcast(x))((anchor, inner))
  steps = program(lambda *given: drjax.map_fn(step, given))
  for i in itertools.count():
    if i % INTERVAL == 0:
      anchor, params = jax.block_until_ready(sync(anchor, params))
    begun_s, seeds = time.monotonic(), jax.numpy.arange(LEARNERS) + i * LEARNERS
    params, inner = jax.block_until_ready(steps(params, inner, seeds))
    _computed(begun_s, i // INTERVAL)


if __name__ == "__main__":
  with contextlib.suppress(KeyboardInterrupt):
    globals()[sys.argv[1]](int(sys.argv[2]), *sys.argv[3:])
