"""Lays out the gradient sizes in an update; see `algo.importance`.

A fragment's sizes travel as one vector: the row sums and the column sums of one
piece after the other. An update has the payloads of its fragments, and then
either all their vectors or none.
"""

import functools
from collections.abc import Iterable, Sequence

import jax
import numpy as np

from ddiloco.algo import codecs, importance, payload_bytes
from ddiloco.algo.codecs import Codec, Payload, Shapes
from ddiloco.algo.importance import Sizes
from ddiloco.config import Config


class LengthError(ValueError):
  """An update has none of the lengths that its fragments allow."""


def are_sent(config: Config) -> bool:
  """Whether the run's outer step uses gradient sizes."""
  return config.outer.name == "adaptive"


@functools.lru_cache(maxsize=1024)
def _list_specs(shapes: Shapes) -> tuple[Sizes, ...]:
  return tuple(map(importance.make_spec, shapes))


def make_spec(shapes: Shapes) -> jax.ShapeDtypeStruct:
  """Returns the spec of the vector of a fragment with these pieces."""
  count = sum(x.size for sizes in _list_specs(shapes) for x in sizes)
  return jax.ShapeDtypeStruct((count,), importance.DTYPE)


def join(pieces: Sequence[Sizes]) -> np.ndarray:
  """Returns the vector of a fragment, from its pieces' sizes on the host."""
  return np.concatenate([np.ravel(x) for sizes in pieces for x in sizes])


def make_unknown(shapes: Shapes) -> np.ndarray:
  """Returns the vector of a fragment whose sizes are not known."""
  return join([importance.make_unknown(shape) for shape in shapes])


def pack_update(
  codec: Codec, payloads: Iterable[Payload], sizes: object
) -> bytes:
  """Returns the bytes of an update's payloads and gradient sizes."""
  arrays = [payload_bytes.arrange(codec, x) for x in payloads]
  return codecs.to_bytes((arrays, sizes))


def unpack_update(
  codec: Codec, due: Sequence[Shapes], data: bytes
) -> list[tuple[Payload, tuple[Sizes, ...]]]:
  """Returns each fragment's payload, and its sizes if the update has any."""
  rest, payloads = memoryview(data), []
  try:
    for shapes in due:
      size = payload_bytes.measure(codec, shapes, rest)
      payloads.append(payload_bytes.unpack(codec, shapes, rest[:size]))
      rest = rest[size:]
    sizes = [_list_specs(shapes) if rest else () for shapes in due]
    return list(zip(payloads, codecs.unpack(sizes, rest), strict=True))
  except ValueError as error:
    raise LengthError(str(error)) from error
