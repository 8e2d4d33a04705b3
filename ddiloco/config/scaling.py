"""The rules that fit the settings of the built-in model to its size.

They read only the config, so the same keys give the same run on every machine.
Like those of `recipe`, each rule maps a config to dotted keys, and the resolver
leaves out the keys that somebody has set. docs/how-to/settings.md links the
sweeps behind the constants.

The learning rate was fitted to them:

  sweep                       width        step's tokens  rate x width  ours
  Lingle, 46 M to 109 M       768-1,024    33 k to 131 k  1.0 to 3.0    1 to 1.5
  Lingle, 368 M to 2.9 B      1,536-3,072  33 k to 131 k  0.75 to 1.5   1 to 1.5
  Step Law, 215 M to 1.1 B    960-2,048    262 k to 2 M   1.25 to 7.5   1.5
  Step Law, experts of 2.2 B  1,408        131 to 524 k   0.5 to 1.4    0.77

In Step Law's dense sweeps, our rate ends at most 0.8% above the best one.
"""

import math
from typing import Any

from ddiloco.config import derived, recipe
from ddiloco.config.schema import Config

# A model with at least this many parameters is meant for accelerators.
LARGE_PARAMETERS = 20_000_000

_DEFAULT = Config()
_BYTE_IDS = 256
# The default rate suits the default width, up to this many tokens in a step.
_SMALL_STEP_TOKENS = 2048
_BATCH_FACTOR_MAX = 4.0
_EXPERTS_DIVISOR = 2
_FINE_TUNING_DIVISOR, _SMALL_FINE_TUNING_DIVISOR = 30, 3
# Lion's updates are larger than Adam's, so it needs a lower rate. A weight
# decay that is higher by the same factor shrinks the weights as fast.
_LION_FACTOR = 5
_WEIGHT_DECAY = 0.1
_WARMUP_STEPS, _FINE_TUNING_WARMUP_STEPS, _SMALL_WARMUP_STEPS = 1000, 100, 20
_EVALUATIONS = 50  # in a long run
_BASELINE_INTERVAL_MAX = 500  # steps
_EVALUATED_SHARE_MAX = 0.02  # of the run's tokens, in one evaluation
_EVALUATED_SEQUENCES_MIN = 8
# Evaluating a sequence takes a third of the time of training on it, so this
# many trained sequences for each one keep evaluations within 2% of the time.
_TRAINED_PER_EVALUATED = 17


def estimate_parameters(config: Config) -> int:
  """Returns the parameters in the model's main matrices, with all experts."""
  model, data = config.model, config.data
  ids = _BYTE_IDS if data.tokenizer == "byte" else data.vocab_size
  tables = ids * (1 if model.tied_embedding else 2)
  attention = 2 * (model.heads + model.kv_heads) * model.head_width
  hidden = max(model.experts, 1) * model.hidden + model.shared_hidden
  return model.width * (tables + model.layers * (attention + 3 * hidden))


def is_large(config: Config) -> bool:
  """Whether the run trains a built-in model that is meant for accelerators."""
  return _is_built_in(config) and _has_large_shape(config)


def _is_built_in(config: Config) -> bool:
  return config.program == _DEFAULT.program


def _has_large_shape(config: Config) -> bool:
  return estimate_parameters(config) >= LARGE_PARAMETERS


def _round(value: float) -> float:
  """Keeps two digits, which hides how a machine rounds a root."""
  return float(f"{value:.2g}")


# --- The inner optimizer ------------------------------------------------------


def choose_optimizer(config: Config) -> dict[str, Any]:
  """Returns the inner learning rate and the weight decay.

  Muon's updates are scaled to the size of Adam's, and a user's optimizer is
  taken to be like Adam. The best rate of SGD does not follow these rules.
  """
  rate, decay = config.inner.learning_rate, config.inner.weight_decay
  if _is_built_in(config) and config.inner.name != "sgd":
    factor = _LION_FACTOR if config.inner.name == "lion" else 1
    rate = _round(_choose_adam_rate(config) / factor)
    if is_large(config) and not config.init.path:
      decay = _round(_WEIGHT_DECAY * factor)
  return {"inner.learning_rate": rate, "inner.weight_decay": decay}


def _choose_adam_rate(config: Config) -> float:
  """The rate falls with the width, and rises with a learner's batch."""
  width_factor = min(_DEFAULT.model.width / config.model.width, 1.0)
  tokens = recipe.measure(config).learner_tokens or 0
  batch_factor = math.cbrt(tokens / _SMALL_STEP_TOKENS)
  batch_factor = min(max(batch_factor, 1.0), _BATCH_FACTOR_MAX)
  rate = _DEFAULT.inner.learning_rate * width_factor * batch_factor
  if not is_large(config):
    return rate / _SMALL_FINE_TUNING_DIVISOR if config.init.path else rate
  if config.model.experts:
    rate /= _EXPERTS_DIVISOR
  return rate / _FINE_TUNING_DIVISOR if config.init.path else rate


def choose_warmup(config: Config) -> dict[str, Any]:
  """Returns the inner warm-up, before the run's length limits it.

  A base config may have a warm-up of its own, which stays.
  """
  warmup = config.inner.warmup
  if not _is_built_in(config) or warmup != _DEFAULT.inner.warmup:
    return {}
  steps = _SMALL_WARMUP_STEPS
  if is_large(config):
    steps = _FINE_TUNING_WARMUP_STEPS if config.init.path else _WARMUP_STEPS
  if config.inner.clock == "round":
    return {"inner.warmup": steps} if is_large(config) else {}
  step_tokens = derived.count_batch(config) * config.data.sequence_length
  return {"inner.warmup": max(warmup, steps * step_tokens)}


# --- The arithmetic -----------------------------------------------------------


def _needs_fast_arithmetic(config: Config) -> bool:
  """A user's program that names a preset builds the model from it too."""
  has_model = _is_built_in(config) or bool(config.model.preset)
  return has_model and _has_large_shape(config)


def choose_dtype(config: Config) -> dict[str, Any]:
  """Returns the data type of the activations."""
  is_fast = _needs_fast_arithmetic(config)
  dtype = "bfloat16" if is_fast else config.model.compute_dtype
  return {"model.compute_dtype": dtype}


def choose_attention(config: Config) -> dict[str, Any]:
  """Returns whether to use the fused kernels, which need bfloat16."""
  model = config.model
  is_fast = _needs_fast_arithmetic(config) and model.compute_dtype == "bfloat16"
  return {"model.fused_attention": is_fast or model.fused_attention}


# --- Evaluation ---------------------------------------------------------------


def choose_evaluation(config: Config) -> dict[str, Any]:
  """Returns who evaluates, and on how many sequences.

  A CPU cannot keep up with a large model. Learners wait for the first and the
  last evaluation, so a short run gets short ones.
  """
  where, sequences = config.eval.where, config.eval.sequences
  if is_large(config):
    where = "islands"
    if tokens := recipe.measure(config).tokens:
      most = int(_EVALUATED_SHARE_MAX * tokens) // config.data.sequence_length
      sequences = min(sequences, max(most, _EVALUATED_SEQUENCES_MIN))
  return {"eval.where": where, "eval.sequences": sequences}


def choose_evaluation_interval(config: Config) -> dict[str, Any]:
  """Returns the rounds between evaluations, which the learners can afford."""
  every = config.eval.every_rounds
  if is_large(config):
    steps = recipe.measure(config).steps
    trained = _TRAINED_PER_EVALUATED * config.eval.sequences
    affordable = trained / derived.count_batch(config)
    wanted = steps / _EVALUATIONS if steps else every
    every = math.ceil(_round(max(wanted, affordable)))
  return {"eval.every_rounds": every}


def choose_baseline_interval(config: Config) -> int:
  """Returns the steps between the commits of a large data-parallel run.

  Its learner waits while a commit moves the whole model to the store and back,
  which takes far longer than an accelerator's step. Commits do not change its
  parameters, so it needs them only for evaluations and for restarts.
  """
  steps = recipe.measure(config).steps
  interval = steps // _EVALUATIONS if steps else _DEFAULT.eval.every_rounds
  return min(max(interval, 1), _BASELINE_INTERVAL_MAX)


# In this order, because a rule may read what an earlier one has chosen.
RULES = (
  choose_optimizer,
  choose_warmup,
  choose_dtype,
  choose_attention,
  choose_evaluation,
  choose_evaluation_interval,
)
