"""Extensions as users get them wrong, and some unusual ones that are right."""

import types

import jax
import jax.numpy as jnp
import optax

NOT_CALLABLE = 3


def raises(*arguments):
  raise KeyError("oops")


def takes_nothing():
  pass


def returns_nothing(*arguments):
  pass


# --- Merge rules --------------------------------------------------------------


def keeps_the_first_axis(updates, weights):
  return updates


def in_bf16(updates, weights):
  return updates[0].astype(jnp.bfloat16)


def needs_two(updates, weights):
  assert len(updates) > 1, "too few"
  return updates[1]


def divides_by_zero(updates, weights):
  return updates[0] / jnp.linalg.norm(updates[0])


def overflows(updates, weights):
  return jnp.where(jnp.abs(updates[0]) > 0.006, jnp.inf, updates[0])


def weighted(updates, weights):
  return 2 * jnp.tensordot(weights, updates, 1)


# --- Codecs -------------------------------------------------------------------


def _codec(encode, decode):
  return lambda options: types.SimpleNamespace(
    encode=lambda x, key: encode(x), decode=lambda payload, _: decode(payload)
  )


flattens = _codec(jnp.ravel, lambda x: x)
sends_booleans = _codec(lambda x: x > 0, lambda x: 1.0 * x)
sends_nothing = _codec(lambda x: (), lambda x: x)
decodes_to_f16 = _codec(lambda x: x.astype(jnp.float16), lambda x: x)
needs_matrices = _codec(lambda x: x[:, :], lambda x: x)
depends_on_values = _codec(lambda x: x[x > 0], lambda x: x)
unguarded_scale = _codec(
  lambda x: (x / x.max(), x.max()), lambda x: x[0] * x[1]
)
transposes = _codec(lambda x: {"t": x.T}, lambda x: x["t"].T)


# --- Inner optimizers ---------------------------------------------------------


def with_a_learning_rate(inner, axes):
  return optax.adam(inner.learning_rate)


def reversed_adafactor(inner, axes):
  return optax.chain(optax.adafactor(1.0), optax.scale(-1.0))


def factored(inner, axes):
  return optax.scale_by_factored_rms(min_dim_size_to_factor=2)


def _optimizer(state, update):
  return lambda inner, axes: optax.GradientTransformation(
    lambda params: state(), lambda updates, old, params: update(updates, old)
  )


changes_its_state = _optimizer(lambda: jnp.int32(0), lambda u, s: (u, s + 0.5))
sums_updates = _optimizer(tuple, lambda u, s: (jax.tree.map(jnp.sum, u), s))
has_an_empty_state = _optimizer(lambda: jnp.zeros(0), lambda u, s: (u, s))
stateless = _optimizer(tuple, lambda u, s: (u, s))


# --- Schedules ----------------------------------------------------------------


def branches_in_python(inner, clock):
  return 1.0 if clock < inner.warmup else 0.5


def gives_a_pair(inner, clock):
  return clock, clock


def infinite_at_first(inner, clock):
  return inner.learning_rate / clock


def ends_at_500(inner, clock):
  return inner.learning_rate * (1 - clock / 500)
