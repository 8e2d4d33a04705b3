"""The tasks `plateau`, `policy`, `drifting` and `normalized`.

All learn from a teacher, which is a perceptron of the same shape.
"""

import jax
import jax.numpy as jnp
import numpy as np

Params = dict[str, jax.Array]

MODELS = ("plateau", "policy", "drifting", "normalized")
TENSORS = 4
_INPUTS, _WIDTH, _OUTPUTS = 16, 32, 8
_GROUP = 8  # actions that GRPO samples for each input
_KL_WEIGHT = 0.04
_RAW_UNIT = 0.01  # of the inputs of `normalized`


def _draw_params(seed: int, gain: float = 1.0) -> dict[str, np.ndarray]:
  rng = np.random.default_rng(seed)
  params = {
    "hidden": rng.normal(0, _INPUTS**-0.5, (_INPUTS, _WIDTH)),
    "hidden_bias": np.zeros(_WIDTH),
    "head": rng.normal(0, gain * _WIDTH**-0.5, (_WIDTH, _OUTPUTS)),
    "head_bias": np.zeros(_OUTPUTS),
  }
  return {name: x.astype("f") for name, x in params.items()}


_TEACHER = _draw_params(1_000_001, gain=3.0)
_REFERENCE = _draw_params(1_000_002)  # the policy's start
_NEW_TEACHER = _draw_params(1_000_003, gain=3.0)  # of the task after a drift


def initialize(model: str, seed: int) -> Params:
  """Returns the initial parameters."""
  if model == "policy":
    return {name: jnp.asarray(x) for name, x in _REFERENCE.items()}
  drawn = _draw_params(seed)
  if model == "normalized":
    drawn |= {"gain": np.ones(_INPUTS, "f"), "shift": np.zeros(_INPUTS, "f")}
    return {name: jnp.asarray(x) for name, x in drawn.items()}
  share = 0.1 if model == "plateau" else 0.01
  return {k: jnp.asarray(x + share * drawn[k]) for k, x in _TEACHER.items()}


def normalize(params: Params, inputs: np.ndarray) -> Params:
  """Returns parameters whose first layer standardizes a batch, as ActNorm."""
  gain = 1 / (_RAW_UNIT * inputs.std(axis=0))
  shift = -gain * _RAW_UNIT * inputs.mean(axis=0)
  return params | {"gain": jnp.asarray(gain), "shift": jnp.asarray(shift)}


def draw_examples(
  model: str, domain: int, rng: np.random.Generator, count: int
) -> tuple[np.ndarray, np.ndarray]:
  """Returns inputs, and the noise of their targets or of their actions."""
  center = np.random.default_rng(domain).normal(0, 0.5, _INPUTS)
  inputs = rng.normal(center, 1.0, (count, _INPUTS)).astype("f")
  if model == "policy":
    return inputs, rng.gumbel(size=(count, _GROUP, _OUTPUTS)).astype("f")
  noise = rng.normal(0, 0.1, (count, _OUTPUTS)).astype("f")
  if model == "drifting" and domain:
    inputs += 2 * center.astype("f")
    noise += np.asarray(_compare_teachers(inputs))
  return inputs, noise


@jax.jit
def _compare_teachers(inputs: np.ndarray) -> jax.Array:
  return _apply(_NEW_TEACHER, inputs) - _apply(_TEACHER, inputs)


def compute_loss(
  model: str, params: Params, inputs: np.ndarray, noise: np.ndarray
) -> jax.Array:
  """Returns the mean training loss of a batch."""
  outputs, truth = _apply(params, inputs), _apply(_TEACHER, inputs)
  if model != "policy":
    return jnp.mean((outputs - truth - noise) ** 2)
  actions = jnp.argmax(outputs[:, None] + noise, -1)
  rewards = (actions == truth.argmax(-1)[:, None]).astype("f")
  advantages = jax.nn.standardize(rewards, axis=1, epsilon=1e-8)
  own, reference = (
    jnp.take_along_axis(jax.nn.log_softmax(x), actions, 1)
    for x in (outputs, _apply(_REFERENCE, inputs))
  )
  ratios = jnp.exp(own - jax.lax.stop_gradient(own))
  divergence = jnp.exp(reference - own) - (reference - own) - 1
  return jnp.mean(_KL_WEIGHT * divergence - ratios * advantages)


def compute_reward(params: Params, inputs: np.ndarray) -> jax.Array:
  """Returns the chance that the policy takes the teacher's action."""
  right = _apply(_TEACHER, inputs).argmax(-1)[:, None]
  chances = jax.nn.softmax(_apply(params, inputs))
  return jnp.mean(jnp.take_along_axis(chances, right, 1))


def _apply(
  params: Params | dict[str, np.ndarray], inputs: np.ndarray
) -> jax.Array:
  x = jnp.asarray(inputs)
  if "gain" in params:
    x = _RAW_UNIT * x * params["gain"][None] + params["shift"][None]
  hidden = jnp.tanh(x @ params["hidden"] + params["hidden_bias"][None])
  return hidden @ params["head"] + params["head_bias"][None]
