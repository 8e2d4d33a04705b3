"""Extensions that read options and report figures, and their silent twins."""

from typing import NamedTuple

import jax.numpy as jnp
import optax

MARKUP = '</script><a href="x">&</a>'
RECEIVED = []


class Reported(NamedTuple):
  figures: dict


def report(measure):
  """Returns a transformation that only keeps figures of the updates."""
  return optax.GradientTransformation(
    lambda params: Reported(measure(params)),
    lambda updates, state, params: (updates, Reported(measure(updates))),
  )


def silent_outer(outer, options):
  return optax.sgd(outer.learning_rate * options["factor"], momentum=0.5)


def outer(outer, options):
  def measure(updates):
    factors = jnp.float32(options["factor"]) * jnp.array([0.5, 1.5])
    infinite = optax.tree.norm(updates) / 0
    return {"factor": factors, "infinite": infinite, MARKUP: jnp.float32(3)}

  return optax.chain(report(measure), silent_outer(outer, options))


def outer_with_default(outer, factor=0.25):
  return optax.sgd(factor)


def silent_rule(updates, weights):
  return jnp.tensordot(weights, updates, 1)


def rule(updates, weights):
  figures = {"axes": updates.ndim - 1, "nan": jnp.sqrt(-weights)}
  return silent_rule(updates, weights), figures


class Rule:
  def __init__(self, options):
    self._names = options.get("names", ["merges"])

  def init(self, tensor):
    return jnp.int32(0)

  def update(self, updates, weights, count, context):
    figures = dict.fromkeys(self._names, count + 1)
    return silent_rule(updates, weights), count + 1, figures


def inner(inner, axes, options):
  return optax.scale(options["gain"])


def schedule(inner, clock, options):
  return options["share"] * inner.learning_rate


def receiver(name, options):
  return lambda values, step: RECEIVED.append((name, options["tag"]))
