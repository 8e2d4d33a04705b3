"""Decoupled DiLoCo (arXiv 2604.21428) in one file, which runs by itself.

Each learner trains its own copy of a model. The model is cut into fragments.
Every H steps, learners send how far they have moved a fragment, and a syncer
merges these outer gradients into its next version. Nobody waits for anybody.

`Learner` and `Syncer` say what is computed, and a test binds them to the
engine. `train` is a simple schedule of when. To give your copy the timing and
failures of the real protocol, run: ddiloco simulate --compute=my_copy.py ...
"""

import collections
import itertools
import re
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

Tensors = dict[str, np.ndarray]  # by path, such as "layer_0/query"
Fragments = Sequence[Sequence[str]]  # the paths in each fragment p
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
  int4: bool = True  # for the outer steps
  embeddings: str = "embed"  # a pattern of their paths


class Update(NamedTuple):
  """A learner's outer gradient of one fragment, and the work that is in it."""

  gradient: Tensors
  steps: int  # c_steps
  tokens: int  # c_tokens


class Learner:
  """Algorithm 1. A simulation sets these two attributes from its config."""

  interval = 24  # H
  bf16 = False  # The paper rounds its updates to bfloat16.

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
      gradient = {k: round_to_int4(x) for k, x in gradient.items()}
    elif self.bf16:
      for k, x in gradient.items():
        gradient[k] = x.astype(jnp.bfloat16).astype(np.float32)
    return Update(gradient, self.steps[p], self.tokens[p])

  def apply(
    self, p: int, version: Tensors, merged: Update | None, keeps: bool
  ) -> None:
    """Takes a new version, in which its own update may have been `merged`.

    The paper overwrites the fragment. A learner that `keeps` its work adds
    whatever the version lacks: later steps, and what int4 has rounded away.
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

  def __init__(self, params: Tensors, settings: Settings) -> None:
    """Starts from version 0."""
    self.params, self.settings = dict(params), settings
    self.momentum = {k: np.zeros_like(x) for k, x in params.items()}
    self.residual = {k: np.zeros_like(x) for k, x in params.items()}
    self._tables = f"{_TABLES}|{_HEADS}"  # They get no spectral step.

  def merge(self, paths: Sequence[str], updates: Sequence[Update]) -> Tensors:
    """Returns a fragment's next version, from the updates that came in time."""
    # Quantity times quality: w = c_tokens * (c_tokens / c_steps).
    weights = [x.tokens * x.tokens / x.steps for x in updates]
    weights = [w / sum(weights) for w in weights]
    for k in paths:
      gradients = [update.gradient[k] for update in updates]
      self.take_outer_step(k, self.combine(k, gradients, weights))
    return {k: self.params[k] for k in paths}

  def combine(
    self, k: str, gradients: Sequence[np.ndarray], weights: Sequence[float]
  ) -> np.ndarray:
    """Merges the outer gradients of tensor k."""
    is_embedding = re.search(self.settings.embeddings, k)
    rule = average if is_embedding or not self.settings.rda else merge_by_rda
    gradient = rule(gradients, weights)
    is_table = is_embedding or re.search(self._tables, k)
    if self.settings.spectral and not is_table:
      gradient = equalize_spectrum(gradient)
    return gradient

  def take_outer_step(self, k: str, gradient: np.ndarray) -> None:
    """Applies SGD with Nesterov momentum to tensor k."""
    eta, mu = self.settings.outer_rate, self.settings.momentum
    self.momentum[k] = mu * self.momentum[k] + gradient
    self._move(k, -eta * (gradient + mu * self.momentum[k]))

  def _move(self, k: str, step: np.ndarray) -> None:
    if self.settings.int4:  # What is rounded away joins the next step.
      exact = step + self.residual[k]
      step = round_to_int4(exact)
      self.residual[k] = exact - step
    self.params[k] = self.params[k] + step


class AdaptiveSyncer(Syncer):
  """The default of joined loops: longer steps as far as updates differ."""

  def __init__(self, params: Tensors, settings: Settings) -> None:
    """Takes `settings.momentum` as the limit of the boost."""
    super().__init__(params, settings)
    self._tables = _TABLES
    self._past = dict.fromkeys(params, (0, 1, 0.0))  # merges, steps, trust

  def merge(self, paths: Sequence[str], updates: Sequence[Update]) -> Tensors:
    """Returns the next version. A single update is applied as it is."""
    for k in paths:
      step = self._adapt(k, updates) if updates[1:] else updates[0].gradient[k]
      self._move(k, -self.settings.outer_rate * step)
    return {k: self.params[k] for k in paths}

  def _adapt(self, k: str, updates: Sequence[Update]) -> Any:
    weights = [x.tokens * x.tokens / x.steps for x in updates]
    weights = [w / sum(weights) for w in weights]
    gradients, norm = [x.gradient[k] for x in updates], np.linalg.norm
    mean, old = average(gradients, weights), self.momentum[k]
    # The share of the updates that averaging removes; 1 - 1 / M at most.
    total = average([norm(x) ** 2 for x in gradients], weights) or 1
    noise = 1 - np.clip(norm(mean) ** 2 / total, average(weights, weights), 1)
    # Trust falls when the learners undo more of earlier steps than their noise.
    t, before, trust = self._past[k]
    cosine = np.vdot(mean, old) / (norm(mean) * norm(old) or 1)
    trust = np.clip(trust + 3 * (cosine + 0.2), 0, 1)
    t, steps = t + 1, max(x.steps for x in updates)
    self._past[k], work = (t, steps, trust), min(steps / before, 1)
    boost = work * trust * min(noise, 1 - t**-0.5, self.settings.momentum)
    # The scale and the momentum each lengthen a steady step by this factor.
    scale = float(1 - boost) ** -0.5
    spectral, mu = self.combine(k, gradients, weights), 1 - 1 / scale
    gradient = scale * (mean + work * (1 - 1 / t) * (spectral - mean))
    self.momentum[k] = mu * old + gradient
    return gradient + mu * self.momentum[k]


def average(vectors: Sequence[Any], weights: Sequence[float]) -> Any:
  """Returns the weighted mean."""
  return sum(w * x for w, x in zip(weights, vectors, strict=True))


def merge_by_rda(vectors: Sequence[Any], weights: Sequence[float]) -> Any:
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


def round_to_int4(tensor: np.ndarray) -> np.ndarray:
  """Rounds each block of 64 values to 15 levels, with one bfloat16 scale."""
  blocks = np.pad(tensor.ravel(), (0, -tensor.size % 64)).reshape(-1, 64)
  scale = np.abs(blocks).max(axis=1, keepdims=True) * np.float32(1 / 7)
  scale = scale.astype(jnp.bfloat16).astype(np.float32)
  codes = np.round(blocks * (1 / np.where(scale > 0, scale, 1))).clip(-7, 7)
  return np.reshape((codes * scale).ravel()[: tensor.size], tensor.shape)


def train(
  learners: Sequence[Learner],
  syncer: Syncer,
  draw_batch: Callable[[int, int], tuple[Any, int] | None],
  interval: int = 24,
  delay: int = 2,
  keeps: bool = True,
  warmup: int = 0,
) -> Iterator[int]:
  """Yields each global step t. Learner m steps if it draws a batch for it.

  A fragment is due once in H = `interval` steps, and its version arrives tau =
  `delay` steps later. The grace period of Equation 3 takes no time here. In the
  first `warmup` steps, H rises from a sixth of its value.
  """
  fragments, arrivals = learners[0].fragments, collections.defaultdict(list)
  for learner, p in itertools.product(learners, range(len(fragments))):
    learner.interval = interval
    learner.apply(p, syncer.params, None, keeps=False)
  position, least = 0.0, max(-(-interval // 6), delay + 1)
  for t in itertools.count(1):
    h = interval if t >= warmup else max(interval * t // warmup, least)
    before, position, working = position, position + interval / h, []
    for m, learner in enumerate(learners):
      if batch_and_tokens := draw_batch(m, t):
        learner.step(*batch_and_tokens)
        working.append(learner)
    for p, paths in enumerate(fragments):
      due = p * interval // len(fragments)
      if working and (position - due) // interval > (before - due) // interval:
        updates = {learner: learner.send(p) for learner in working}
        version = syncer.merge(paths, list(updates.values()))
        arrivals[t + delay].append((p, version, updates))
    for p, version, updates in arrivals.pop(t, ()):
      for learner in learners:
        learner.apply(p, version, updates.get(learner), keeps)
    yield t


def main() -> None:
  """Four learners fit a small network. One is slow, and one dies."""
  draw = np.random.default_rng(0).standard_normal

  def measure_loss(params: Tensors, x: np.ndarray) -> jax.Array:
    y = jnp.tanh(x @ params["in"]) @ params["out"]
    return jnp.mean((y - jnp.sin(x)) ** 2)

  def take_sgd_step(params: Tensors, state: Tensors, x: np.ndarray) -> Any:
    grads = jax.grad(measure_loss)(params, x)
    return {k: params[k] - 0.5 * grads[k] for k in params}, state

  def draw_batch(m: int, t: int) -> tuple[np.ndarray, int] | None:
    is_away = (m == 2 and t % 3) or (m == 3 and t > 1000)
    return None if is_away else (draw((32, 16), "f"), 32)

  inner, fragments = jax.jit(take_sgd_step), [["in"], ["out"]]
  learners = [Learner(inner, {}, fragments, int4=True) for _ in range(4)]
  first = {"in": draw((16, 64), "f") / 4, "out": np.zeros((64, 16), "f")}
  syncer, heldout = Syncer(first, Settings()), draw((4096, 16), "f")
  steps = train(learners, syncer, draw_batch, warmup=560)
  for t in itertools.islice(steps, 0, 3001, 500):
    print(f"step {t}: held-out loss {measure_loss(syncer.params, heldout):.4f}")


if __name__ == "__main__":
  main()
