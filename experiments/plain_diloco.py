"""Decoupled DiLoCo (arXiv 2604.21428) in one file, which runs by itself.

Each learner trains its own copy of a model. The model is cut into fragments.
Every H steps, learners send how far they have moved a fragment, and a syncer
merges these outer gradients into its next version. Nobody waits for anybody.

`Learner` and `Syncer` say what is computed, and a test binds them to the
engine. `main` has a simple schedule of when. To give your copy the timing and
failures of the real protocol, run: ddiloco simulate --compute=my_copy.py ...
"""

import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

Tensors = dict[str, np.ndarray]  # by path, such as "layer_0/query"
Fragments = Sequence[Sequence[str]]  # the paths in each fragment p
Weights = Sequence[float]  # of the updates; their sum is 1
# (parameters, optimizer state, batch) -> (parameters, optimizer state)
InnerStep = Callable[[Tensors, Tensors, Any], tuple[Tensors, Tensors]]
# These have a vector for each token or expert, or are vectors themselves.
_TABLES = r"(^|/)(router(/|$)|(bias|scale)$)"
_HEADS = r"(^|/)(head|lm_head|logits_dense)(/|$)"
# Your idea's coefficients. --config.options.NAME=VALUE sets or replaces one.
OPTIONS: dict[str, Any] = {}


class Settings(NamedTuple):
  """What the syncer does. A config replaces the defaults that you leave."""

  outer_rate: float = 1.0  # eta
  momentum: float = 0.5  # mu
  rda: bool = True  # False: average all tensors, as embeddings are.
  spectral: bool = True
  int4: bool = True  # Outer steps are quantized, at first to four bits.
  embeddings: str = "embed"  # a pattern of their paths


class Update(NamedTuple):
  """A learner's outer gradient of one fragment, and the work that is in it."""

  gradient: Tensors
  steps: int  # c_steps
  tokens: int  # c_tokens
  learner: int
  sizes: Tensors  # of the inner gradients; see `measure_sizes`


class Learner:
  """Algorithm 1. A simulation sets these four attributes."""

  name = 0
  interval = 24  # H
  bf16 = False  # The paper rounds its updates to bfloat16.
  two_bits = False  # True after the codec's warm-up

  def __init__(
    self, inner: InnerStep, state: Tensors, fragments: Fragments, int4: bool
  ) -> None:
    """Takes the inner optimizer's state; `apply` brings the parameters."""
    self.inner, self.state = inner, state
    self.fragments, self.int4 = fragments, int4
    self.params: Tensors = {}  # theta
    self.anchor: Tensors = {}  # Theta, the newest versions that it has
    self.steps, self.tokens = [0] * len(fragments), [0] * len(fragments)

  def step(self, batch: Any, tokens: int) -> None:
    """Takes an inner step, and counts it for every fragment."""
    self.params, self.state = self.inner(self.params, self.state, batch)
    self.steps = [count + 1 for count in self.steps]
    self.tokens = [count + tokens for count in self.tokens]

  def send(self, p: int) -> Update:
    """Returns the outer gradient Delta = Theta - theta of fragment p."""
    gradient = {k: self.anchor[k] - self.params[k] for k in self.fragments[p]}
    if self.int4:
      gradient = {k: quantize(x, self.two_bits) for k, x in gradient.items()}
    elif self.bf16:
      gradient = {k: round_to_bf16(x) for k, x in gradient.items()}
    sizes = {}
    for k, x in gradient.items():  # Adam's nu has the squared inner gradients.
      nu = [y for path, y in self.state.items() if path.endswith(f"/nu/{k}")]
      sizes[k] = measure_sizes(nu[0] if nu else np.ones_like(x))
    return Update(gradient, self.steps[p], self.tokens[p], self.name, sizes)

  def apply(
    self, p: int, version: Tensors, merged: Update | None, keeps: bool
  ) -> None:
    """Takes a new version, in which its own update may have been `merged`.

    The paper overwrites the fragment. A learner that `keeps` its work adds
    whatever the version lacks: later steps, and what was rounded away.
    """
    for k in self.fragments[p]:
      work = self.params[k] - self.anchor[k] if keeps else np.float32(0)
      if keeps and merged:
        work = work + merged.gradient[k]
      self.anchor[k], self.params[k] = version[k], version[k] + work
    if not keeps:
      self.steps[p] = self.tokens[p] = 0
    elif merged:
      self.steps[p] -= merged.steps
      self.tokens[p] -= merged.tokens


class Syncer:
  """Algorithm 2. It has the global parameters and the outer optimizer."""

  tables = f"{_TABLES}|{_HEADS}"  # They get no spectral step.
  two_bits = False  # True after the codec's warm-up

  def __init__(self, params: Tensors, settings: Settings) -> None:
    """Starts from version 0."""
    self.params, self.settings = dict(params), settings
    self.momentum = {k: np.zeros_like(x) for k, x in params.items()}
    self.residual = {k: np.zeros_like(x) for k, x in params.items()}
    self.past: dict[Any, Any] = {}  # whatever else a tensor's step keeps

  def merge(self, paths: Sequence[str], updates: Sequence[Update]) -> Tensors:
    """Returns a fragment's next version, from the updates that came in time."""
    # Quantity times quality: w = c_tokens * (c_tokens / c_steps).
    weights = [x.tokens * x.tokens / x.steps for x in updates]
    weights = [w / sum(weights) for w in weights]
    for k in paths:
      step = -self.settings.outer_rate * self.find_step(k, updates, weights)
      if self.settings.int4:  # What is rounded away joins the next step.
        exact = step + self.residual[k]
        step = quantize(exact, self.two_bits)
        self.residual[k] = exact - step
      self.params[k] = self.params[k] + step
    return {k: self.params[k] for k in paths}

  def find_step(self, k: str, updates: Sequence[Update], w: Weights) -> Any:
    """Merges the outer gradients of tensor k, and adds Nesterov momentum."""
    is_embedding = re.search(self.settings.embeddings, k)
    rule = average if is_embedding or not self.settings.rda else merge_by_rda
    gradient = self._equalize(k, rule([x.gradient[k] for x in updates], w))
    return self._add_momentum(k, gradient, self.settings.momentum)

  def _equalize(self, k: str, x: np.ndarray) -> np.ndarray:
    is_table = re.search(f"{self.settings.embeddings}|{self.tables}", k)
    return x if is_table or not self.settings.spectral else equalize_spectrum(x)

  def _add_momentum(self, k: str, gradient: np.ndarray, mu: float) -> Any:
    self.momentum[k] = mu * self.momentum[k] + gradient
    return gradient + mu * self.momentum[k]


class AdaptiveSyncer(Syncer):
  """The default. It takes longer steps as far as the updates are noisy."""

  tables = _TABLES

  def find_step(self, k: str, updates: Sequence[Update], w: Weights) -> Any:
    """Takes `settings.momentum` as the limit of the boost."""
    gradients, norm = [x.gradient[k] for x in updates], np.linalg.norm
    if len(updates) == 1:
      return gradients[0]
    mean = average_by_need(gradients, w, [x.sizes[k] for x in updates])
    # The share of the updates that averaging removes; 1 - 1 / M at most.
    total = average([norm(x) ** 2 for x in gradients], w) or 1
    noise = 1 - max(norm(average(gradients, w)) ** 2 / total, average(w, w))
    # Trust falls when the learners undo more of earlier steps than their noise.
    t, before, trust = self.past.get(k, (0, 1, 0))
    turn = cosine({k: mean}, {k: self.momentum[k]})
    trust = np.clip(trust + 3 * (turn + 0.2), 0, 1)
    t, steps = t + 1, max(x.steps for x in updates)
    self.past[k], work = (t, steps, trust), min(steps / before, 1)
    boost = work * trust * min(noise, 1 - t**-0.5, self.settings.momentum)
    boost *= np.clip(1 - 2 * (self.follow(k, updates, w) - 0.2), 0, 1)
    # The scale and the momentum each lengthen a steady step by this factor.
    scale = float(1 - boost) ** -0.5
    gradient = mean + work * (1 - 1 / t) * (self._equalize(k, mean) - mean)
    return self._add_momentum(k, scale * gradient, 1 - 1 / scale)

  def follow(self, k: str, updates: Sequence[Update], w: Weights) -> Any:
    """Returns how far the learners' deviations persist. Noise does not."""
    steps, rho, old = self.past.get((k, "rho"), (0, 0, {}))
    if (steps := steps + max(x.steps for x in updates)) >= 20:
      mean, new = average([x.gradient[k] for x in updates], w), {}
      for x, weight in zip(updates, w, strict=True):
        new[x.learner] = weight**0.5 * (x.gradient[k] - mean)
      steps, rho, old = 0, (rho + cosine(new, old)) / 2, new
    self.past[k, "rho"] = steps, rho, old
    return rho


def cosine(a: dict[Any, Any], b: dict[Any, Any]) -> Any:
  """Returns the cosine of two vectors in parts. A missing part is zero."""
  aa, bb = (sum(np.vdot(x, x) for x in parts.values()) for parts in (a, b))
  return sum(np.vdot(a[k], b[k]) for k in a if k in b) / ((aa * bb) ** 0.5 or 1)


def average(vectors: Sequence[Any], weights: Weights) -> Any:
  """Returns the weighted mean."""
  return sum(w * x for w, x in zip(weights, vectors, strict=True))


def measure_sizes(squares: np.ndarray) -> Any:
  """Returns the roots of the rows' and the columns' sums, with a mean of 1."""
  axes = sorted(range(squares.ndim), key=lambda axis: -squares.shape[axis])
  column, row = tuple(axes[:1]), tuple(axes[1:2])
  rows = round_to_bf16(squares.sum(row, keepdims=True)) ** 0.5
  columns = round_to_bf16(squares.sum(column, keepdims=True)) ** 0.5
  column_mean = columns.mean(row, keepdims=True)
  return rows / (rows.mean() + 1e-30), columns / (column_mean + 1e-30)


def average_by_need(vectors: Sequence[Any], w: Weights, sizes: Any) -> Any:
  """Weighs each value by who needs it. The floor bounds any share."""
  rows, columns = (np.array(x) + 1e-15 for x in zip(*sizes, strict=True))
  needs = rows / rows.max(0) * columns / columns.max(0) + 1 / 1024
  return average(needs * np.array(vectors), w) / average(needs, w)


def merge_by_rda(vectors: Sequence[Any], weights: Weights) -> Any:
  """Radial-directional averaging (Appendix D.2): mean norm, mean direction.

  The plain mean of M nearly orthogonal vectors would shrink with sqrt(M).
  """
  norms = [np.linalg.norm(x) for x in vectors]
  units = [x / (norm or 1) for x, norm in zip(vectors, norms, strict=True)]
  direction = average(units, weights)
  return average(norms, weights) * direction / (np.linalg.norm(direction) or 1)


def equalize_spectrum(tensor: np.ndarray) -> np.ndarray:
  """The spectral step, which the paper lacks: U S V^T becomes c U V^T.

  It acts on blocks of up to 64 columns, and c keeps the norm of each.
  """
  sides = [int(np.prod(tensor.shape[:n])) for n in range(tensor.ndim + 1)]
  matrix = tensor.reshape(max(sides, key=lambda n: min(n, tensor.size / n)), -1)
  tall = matrix if matrix.shape[0] >= matrix.shape[1] else matrix.T
  blocks = np.array_split(tall, -(-tall.shape[1] // 64), axis=1)
  for i, block in enumerate(blocks):
    if block.any():
      x, low = block / np.sqrt(1.001 * np.linalg.norm(block.T @ block)), 0.01
      for _ in range(7):  # Newton-Schulz lifts singular values from [low, 1].
        c = (3 / (1 + low + low**2)) ** 0.5
        x = 1.5 * c * x - 0.5 * c**3 * x @ (x.T @ x)
        low = 1.5 * c * low - 0.5 * (c * low) ** 3
      blocks[i] = x * (np.linalg.norm(block) / np.linalg.norm(x))
  result = np.concatenate(blocks, axis=1)
  return (result if tall is matrix else result.T).reshape(tensor.shape)


def round_to_bf16(tensor: np.ndarray) -> np.ndarray:
  """Rounds each value to bfloat16."""
  return tensor.astype(jnp.bfloat16).astype(np.float32)


def quantize(tensor: np.ndarray, two_bits: bool) -> np.ndarray:
  """Rounds each block of 64 values to a few levels, with one bfloat16 scale."""
  blocks = np.pad(tensor.ravel(), (0, -tensor.size % 64)).reshape(-1, 64).T
  largest = np.abs(blocks).max(0)
  if two_bits:  # asym2: The level -5 lies on the side of the largest value.
    unit = np.where(blocks.min(0) == -largest, largest, -largest) / 6.875
    bins = np.digitize(blocks / np.where(unit, unit, 1), [-3.5, -1, 1.5])
    codes = np.array([-5, -2, 0, 3], np.float32)[bins]
    # This scale has the least squared error.
    scale = round_to_bf16((blocks * codes).sum(0) / (codes**2).sum(0).clip(1))
  else:  # int4
    scale = round_to_bf16(largest * (1 / 7))
    codes = np.round(blocks * (1 / np.where(scale > 0, scale, 1))).clip(-7, 7)
  return np.reshape((codes * scale).T.ravel()[: tensor.size], tensor.shape)


def main() -> None:
  """Four learners fit a small network. One is slow, and one dies."""
  draw = np.random.default_rng(0).standard_normal

  def measure_loss(params: Tensors, x: np.ndarray) -> jax.Array:
    y = jnp.tanh(x @ params["in"]) @ params["out"]
    return jnp.mean((y - jnp.sin(x)) ** 2)

  def take_sgd_step(params: Tensors, state: Tensors, x: np.ndarray) -> Any:
    grads = jax.grad(measure_loss)(params, x)
    return {k: params[k] - 0.5 * grads[k] for k in params}, state

  inner, fragments = jax.jit(take_sgd_step), [["in"], ["out"]]
  learners = [Learner(inner, {}, fragments, int4=True) for _ in range(4)]
  first = {"in": draw((16, 64), "f") / 4, "out": np.zeros((64, 16), "f")}
  syncer, heldout = Syncer(first, Settings()), draw((4096, 16), "f")
  for m, learner in enumerate(learners):
    learner.name, learner.anchor, learner.params = m, dict(first), dict(first)
  for t in range(3001):
    Learner.two_bits = Syncer.two_bits = t > 64 * Learner.interval
    away = [False, False, t % 3 > 0, t > 1000]
    working = [x for x in learners if not away[x.name]]
    for learner in working:
      learner.step(draw((32, 16), "f"), tokens=32)
    # The fragments take turns, so that each is due once in H steps.
    p, phase = divmod(t % Learner.interval, Learner.interval // len(fragments))
    if phase == 0:
      updates = {learner: learner.send(p) for learner in working}
      version = syncer.merge(fragments[p], list(updates.values()))
    if phase == 2:  # The version arrives tau = 2 steps later.
      for learner in learners:
        learner.apply(p, version, updates.get(learner), keeps=True)
    if t % 500 == 0:
      print(f"step {t}: loss {measure_loss(syncer.params, heldout):.4f}")


if __name__ == "__main__":
  main()
