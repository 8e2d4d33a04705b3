"""Reduces an optimizer's moments for their transfer to a peer.

Adam's moments are twice the size of the model, and a learner that starts waits
for them. Momentum builds up again within a few steps, so it is omitted. Second
moments set the step sizes for much longer, but need little precision, so each
is rounded to a power of two and sent as one byte.

Moments are recognized by the classes of Optax. Any other array may hold weights
or counters, and is sent exactly.

The momentum is that of Adam, Lion, Muon and SGD, and the recipient starts it
from its initial value. The rounding changes a weight's step size by at most
19%.

A copy time is the time of the f32 model on the island's link. These times from
a restart until the first merge are simulated, with one seed, 1.5 B parameters
and steps of 1 s. `tests/sim/links/peer_state_test.py` holds the last two below
2.5.

  steps for one copy        6     12     24
  rejoin, in copy times  2.56   2.09   2.00

About five steps of that do not depend on the link, so faster links need more
copy times. An island of the flagship takes 2.06.

The table below compares the held-out loss with that after exact transfers.
Three learners train a small model for 288 rounds, with seed 0. For example,
`python -m tests.sim.links.peer_loss "decoder adamw" 0 3` gives the first row.
The effect on a large model is unmeasured.

  model and optimizer   rejoins   change of the loss
  decoder adamw               3   +0.01%
  sparse adamw                1   +0.37%
  sparse adamw                3   +1.09%
"""

import enum

import jax
import numpy as np
import optax


class Treatment(enum.Enum):
  """How a leaf of a state is sent."""

  EXACT = enum.auto()
  ROUNDED = enum.auto()
  OMITTED = enum.auto()  # The recipient keeps its initial value.


_FIELDS: dict[type, dict[str, Treatment]] = {
  optax.ScaleByAdamState: {"mu": Treatment.OMITTED, "nu": Treatment.ROUNDED},
  optax.ScaleByLionState: {"mu": Treatment.OMITTED},
  optax.TraceState: {"trace": Treatment.OMITTED},
  optax.contrib.MuonState: {"mu": Treatment.OMITTED},
}
_MANTISSA_BITS = 23
# Adding this carries into the exponent if the mantissa is at least sqrt(2).
_ROUNDING = round((2 - 2**0.5) * 2**_MANTISSA_BITS)
_INFINITY = 255  # as an exponent


def choose_treatments(state: object) -> list[Treatment]:
  """Returns the treatment of each leaf of a state, which may be abstract."""
  treatments = []
  for node in jax.tree.leaves(state, is_leaf=lambda x: type(x) in _FIELDS):
    if type(node) not in _FIELDS:
      treatments.append(Treatment.EXACT)
      continue
    for name, field in node._asdict().items():
      wanted = _FIELDS[type(node)].get(name, Treatment.EXACT)
      for leaf in jax.tree.leaves(field):
        fits = wanted is not Treatment.ROUNDED or _can_round(leaf)
        treatments.append(wanted if fits else Treatment.EXACT)
  return treatments


def _can_round(leaf: object) -> bool:
  if not isinstance(leaf, jax.Array | jax.ShapeDtypeStruct | np.ndarray):
    return False
  return leaf.dtype.name in ("float32", "bfloat16")


def count_saved_bytes(state: object) -> int:
  """Returns by how much the reduction shrinks a state's arrays."""
  saved, leaves = 0, jax.tree.leaves(state)
  for leaf, treatment in zip(leaves, choose_treatments(state), strict=True):
    if treatment is not Treatment.EXACT and hasattr(leaf, "dtype"):
      sent_bytes = 1 if treatment is Treatment.ROUNDED else 0
      saved += int(leaf.size) * (leaf.dtype.itemsize - sent_bytes)
  return saved


def encode(values: np.ndarray) -> np.ndarray:
  """Returns the f32 exponents of the nearest powers of two, as uint8.

  Zero stays zero, and a value that is not finite becomes infinite.
  """
  bits = np.abs(values.ravel(), dtype=np.float32).view(np.uint32)
  bits += _ROUNDING
  bits >>= _MANTISSA_BITS
  return np.minimum(bits, _INFINITY, out=bits).astype(np.uint8)


def decode(data: bytes | bytearray, dtype: np.dtype) -> np.ndarray:
  """Returns the powers of two that `encode` has chosen, as a vector."""
  bits = np.frombuffer(data, np.uint8).astype(np.uint32)
  bits <<= _MANTISSA_BITS
  return bits.view(np.float32).astype(dtype, copy=False)
