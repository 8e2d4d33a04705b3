"""Finds the tensors because of which an update has failed, and names them.

This runs only after a failure, so a healthy learner does not pay for it.
"""

from collections.abc import Mapping, Sequence

import jax
import numpy as np

from ddiloco.algo import codecs
from ddiloco.algo._constants import format_paths
from ddiloco.algo._kernels import cpu
from ddiloco.algo.fragments import Layout
from ddiloco.engine._interfaces.arrays import Suspects
from ddiloco.engine.learner_bytes import Encoded


def find_in_values(layout: Layout, encoded: Encoded) -> Suspects | None:
  """Returns the tensors whose outer gradients have no finite norm, if any."""
  due = [item.fragment for item in encoded.contributions]
  return _select(layout, dict(zip(due, encoded.norms, strict=True)))


def find_in_payloads(
  layout: Layout, codec: codecs.Codec, encoded: Encoded
) -> Suspects | None:
  """Returns the tensors that the syncer decodes to no finite norm, if any.

  It uses only this host, so an island's other processes need not take part.
  """
  with jax.default_device(cpu.host_device()):
    norms = {
      p: codecs.norms(codec, layout.shapes(p), jax.device_get(payload))
      for p, payload in dict(encoded.payloads).items()
    }
  return _select(layout, norms)


def list_all(layout: Layout, encoded: Encoded) -> Suspects:
  """Returns all tensors of an update."""
  due = tuple(item.fragment for item in encoded.contributions)
  tensors = [piece.tensor for p in due for piece in layout.pieces(p)]
  return Suspects(due, _name(layout, tensors))


def _select(layout: Layout, norms: Mapping[int, np.ndarray]) -> Suspects | None:
  found = [
    (p, layout.pieces(p)[i].tensor)
    for p, lengths in norms.items()
    for i in np.flatnonzero(~np.isfinite(jax.device_get(lengths)))
  ]
  if not found:
    return None
  fragments, tensors = zip(*found, strict=True)
  return Suspects(tuple(sorted(set(fragments))), _name(layout, tensors))


def _name(layout: Layout, tensors: Sequence[int]) -> str:
  return format_paths([layout.tensors[i].path for i in sorted(set(tensors))])
