"""The models of the workloads, and their data in several domains.

  text      The next byte of Python's manual. Each domain has its own alphabet.
  images    The class of a noisy pattern. Each domain has its own patterns.
  sparse    A rating from four IDs, most of which are rare. Each domain has its
            own rows of the embedding.
  adapters  Like `text`, with an adapter for each learner that only it trains.
  tuning    Fine-tunes a trained `text` model on Python's source code.
  lora      The same, but only adapters of rank 4 and the head are trained.
  plateau   A regression that starts near its optimum, so its loss is mostly the
            optimizer's noise. Each domain has its own inputs.
  policy    On-policy GRPO on a contextual bandit, with inputs as in `plateau`.
            Its loss is the KL term, which starts at zero and rises. Its
            held-out loss is minus the logarithm of the expected reward.
  drifting  Fine-tunes a regression that fits its first task. The second domain
            is another task, on other inputs.
  normalized  A regression on tiny inputs. In each process's first step, its
            first layer sets its gain and its shift from the batch.

The first six share a residual trunk, whose tensors differ in shape and in
scale. The last four are perceptrons; see `perceptrons`.
"""

import argparse
import functools
import inspect
import pydoc_data.topics
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from experiments.studies._workloads import perceptrons

Params = dict[str, jax.Array]

_WIDTH, _BLOCKS, _CONTEXT = 32, 6, 4
DOMAINS = 4
FINE_TUNED = ("tuning", "lora")
_ADAPTED = [f"{name}{i}" for name in ("up", "down") for i in range(_BLOCKS)]
_RANK, _PRETRAINING_STEPS = 4, 1000
_ALPHABETS = ("a", "\N{CYRILLIC SMALL LETTER A}", "A", "\N{HEBREW LETTER ALEF}")
_SIDE, _PATCH, _CLASSES = 8, 4, 10
_ROWS = 256  # of the sparse embedding, for each domain
_HELD_OUT = 0.1  # of the text


class Batch(NamedTuple):
  """Examples, and the learner whose adapter they pass through."""

  inputs: np.ndarray
  targets: np.ndarray
  learner: int


def initialize(model: str, seed: int) -> Params:
  """Returns the initial parameters."""
  if model in perceptrons.MODELS:
    return perceptrons.initialize(model, seed)
  rng = np.random.default_rng(seed)

  def draw(rows: int, columns: int, gain: float = 1.0) -> np.ndarray:
    return rng.normal(0, gain / rows**0.5, (rows, columns))

  if model == "tuning":
    return _place(_pretrain())
  if model == "lora":
    first = {f"{name}_a": draw(_WIDTH, _RANK) for name in _ADAPTED}
    second = {f"{name}_b": np.zeros((_RANK, _WIDTH)) for name in _ADAPTED}
    return _place({"head": _pretrain()["head"], **first, **second})
  outputs = {"images": _CLASSES, "sparse": 1}.get(model, 256)
  params = {"head": draw(_WIDTH, outputs, 0.3)}
  if model == "images":
    params["patches"] = draw(_PATCH**2, _WIDTH // _CONTEXT)
  else:
    rows = DOMAINS * _ROWS if model == "sparse" else 256
    params["embedding"] = rng.normal(0, 0.3, (rows, _WIDTH // _CONTEXT))
  for i in range(_BLOCKS):
    params[f"gain{i}"], params[f"bias{i}"] = np.ones(_WIDTH), np.zeros(_WIDTH)
    params[f"up{i}"] = draw(_WIDTH, _WIDTH)
    params[f"down{i}"] = draw(_WIDTH, _WIDTH, 0.2)
  for m in range(DOMAINS if model == "adapters" else 0):
    params[f"adapter{m}"] = draw(_WIDTH, _WIDTH, 0.1)
  return _place(params)


def _place(params: dict[str, np.ndarray]) -> Params:
  return {name: jnp.asarray(x.astype("f")) for name, x in params.items()}


@functools.cache
def _pretrain() -> dict[str, np.ndarray]:
  """Returns the model that the fine-tunings start from."""
  optimizer = optax.adam(optax.linear_schedule(1e-2, 0, _PRETRAINING_STEPS))

  @jax.jit
  def step(
    params: Params, state: optax.OptState, batch: Batch
  ) -> tuple[Params, optax.OptState]:
    gradients = jax.grad(compute_loss, argnums=1)("text", params, batch)
    updates, state = optimizer.update(gradients, state)
    return optax.apply_updates(params, updates), state

  params, rng = initialize("text", 0), np.random.default_rng(0)
  state = optimizer.init(params)
  for _ in range(_PRETRAINING_STEPS):
    batch = Batch(*draw_examples("text", 0, rng, 64), 0)
    params, state = step(params, state, batch)
  return {name: np.asarray(x) for name, x in params.items()}


def _add_adapters(trained: Params) -> Params:
  params = _place(_pretrain()) | {"head": trained["head"]}
  for name in _ADAPTED:
    params[name] += trained[f"{name}_a"] @ trained[f"{name}_b"]
  return params


def compute_loss(model: str, params: Params, batch: Batch) -> jax.Array:
  """Returns the mean loss of a batch."""
  if model in perceptrons.MODELS:
    return perceptrons.compute_loss(model, params, batch.inputs, batch.targets)
  if model == "lora":
    params = _add_adapters(params)

  def stack(name: str, count: int) -> jax.Array:
    return jnp.stack([params[f"{name}{i}"] for i in range(count)])

  if model == "images":
    side = _SIDE // _PATCH
    patches = batch.inputs.reshape(-1, side, _PATCH, side, _PATCH).swapaxes(
      2, 3
    )
    x = jnp.dot(patches.reshape(-1, _PATCH**2), params["patches"])
  else:
    x = params["embedding"][batch.inputs]
  blocks = [stack(name, _BLOCKS) for name in ("gain", "up", "bias", "down")]
  x, _ = jax.lax.scan(_apply_block, x.reshape(-1, _WIDTH), blocks)
  if model == "adapters":
    x += _normalize(x) @ stack("adapter", DOMAINS)[batch.learner]
  outputs = _normalize(x) @ params["head"]
  if model == "sparse":
    return jnp.mean(optax.huber_loss(outputs[:, 0], batch.targets))
  entropy = optax.softmax_cross_entropy_with_integer_labels
  return jnp.mean(entropy(outputs, batch.targets))


def compute_held_out_loss(
  model: str, params: Params, batch: Batch
) -> jax.Array:
  """Returns the figure by which a run is judged; lower is better."""
  if model == "policy":
    return -jnp.log(perceptrons.compute_reward(params, batch.inputs))
  return compute_loss(model, params, batch)


def _apply_block(
  x: jax.Array, tensors: list[jax.Array]
) -> tuple[jax.Array, None]:
  gain, up, bias, down = tensors
  hidden = jax.nn.relu((_normalize(x) * gain[None]) @ up + bias[None])
  return x + hidden @ down, None


def _normalize(x: jax.Array) -> jax.Array:
  return x * jax.lax.rsqrt(jnp.mean(x * x, -1, keepdims=True) + 1e-6)


def draw_examples(
  model: str,
  domain: int,
  rng: np.random.Generator,
  count: int,
  *,
  held_out: bool = False,
  easy: bool = False,
) -> tuple[np.ndarray, np.ndarray]:
  """Returns inputs and their targets. Only the text is finite.

  Images that are `easy` have so little noise that their class is certain.
  """
  if model in perceptrons.MODELS:
    return perceptrons.draw_examples(model, domain, rng, count)
  truth = np.random.default_rng(domain)
  if model == "images":
    patterns = truth.normal(0, 0.3, (_CLASSES, _SIDE, _SIDE))
    labels = rng.integers(_CLASSES, size=count, dtype=np.int32)
    images = rng.normal(patterns[labels] + 0.3 * domain, 0.2 if easy else 1.0)
    return images.astype("f"), labels
  if model == "sparse":
    ids = (_ROWS ** rng.random((count, _CONTEXT))).astype(np.int32)
    ratings = rng.normal(truth.normal(0, 0.5, _ROWS)[ids].sum(axis=1), 0.7)
    return ids + domain * _ROWS, ratings.astype("f")
  text = _read_text(domain, is_code=model in FINE_TUNED)
  split = round(_HELD_OUT * len(text))
  text = text[:split] if held_out else text[split:]
  starts = rng.integers(len(text) - _CONTEXT, size=count)
  return text[starts[:, None] + np.arange(_CONTEXT)], text[starts + _CONTEXT]


@functools.cache
def _read_text(domain: int, *, is_code: bool) -> np.ndarray:
  parts = list(pydoc_data.topics.topics.values())
  if is_code:
    source = inspect.getsource(argparse) + inspect.getsource(inspect)
    parts = list(np.random.default_rng(0).permutation(source.splitlines()))
  prose = " ".join(" ".join(parts).split())
  letters = {ord("a") + i: ord(_ALPHABETS[domain]) + i for i in range(26)}
  data = prose.translate(letters).encode()
  return np.frombuffer(data, np.uint8).astype(np.int32)
