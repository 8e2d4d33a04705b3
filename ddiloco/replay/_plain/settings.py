"""Translates a config for the plain file, and refuses what that cannot do."""

from collections.abc import Iterable, Iterator
from typing import Any

from ddiloco.algo._kernels import matrices
from ddiloco.algo.fragments import Layout
from ddiloco.config import (
  Config,
  ConfigError,
  _comparing,
  _progress,
  algorithms,
)
from ddiloco.protocol.faults import Fault

# The values that the plain file has. A key without effect may have any.
_FOLLOWED = {
  "codec.up": ("int4", "f32"),
  "codec.down": ("int4", "f32", "none"),
  "codec.block_size": (64,),
  "codec.scale": ("bf16",),
  "codec.rounding": ("nearest",),
  "merge.rule": ("rda", "average"),
  "merge.embedding_rule": ("average",),
  "merge.rda_scope": ("tensor",),
  "merge.weights": ("tokens",),
  "outer.name": ("sgd", "adaptive"),
  "outer.nesterov": (True,),
  "outer.schedule": ("constant",),
  "outer.warmup": (0,),
  "outer.restart_every": (0,),
  "outer.spectral_block": (64,),
  "inner.on_overwrite": ("keep",),
  "recovery.params": ("commit",),
  "sync.anchor": ("current",),
  "sync.blend": (0.0,),
  "sync.close_rule": ("",),
  "sync.eager": (False,),
}
_CHANGING_VALUES = "nan", "outlier"


def check(config: Config, faults: Iterable[Fault]) -> None:
  """Raises `ConfigError` for whatever a copy would silently ignore."""
  found = list(_list_unfollowed(config))
  found += [f"the fault {x.what}" for x in faults if x.what in _CHANGING_VALUES]
  if found:
    raise _make_refusal("; ".join(found))


def _list_unfollowed(config: Config) -> Iterator[str]:
  followed: dict[str, tuple[object, ...]] = dict(_FOLLOWED)
  if config.codec.up == "int4" and not _progress.is_kept(config):
    followed["codec.error_feedback"] = (False,)
  if config.codec.down == "int4":
    followed["codec.down_error_feedback"] = (True,)
  fixed = algorithms.ALGORITHMS[config.algorithm].fixed
  values = _comparing.list_in_effect(config) | dict(fixed)
  for key, allowed in followed.items():
    if values.get(key, allowed[0]) not in allowed:
      wanted = " or ".join(map(repr, allowed))
      yield f"{key} = {values[key]!r} (it has {wanted})"


def _make_refusal(what: str) -> ConfigError:
  return ConfigError(
    f"a copy of the plain file cannot follow {what}. Change that, and put your "
    "own rule into the copy. Or train with --compute=jax."
  )


def list_fragments(config: Config, layout: Layout) -> list[list[str]]:
  """Returns the paths in each fragment; raises `ConfigError`."""
  fragments = []
  for p in range(layout.num_fragments):
    pieces = layout.pieces(p)
    if any(piece.axis is not None for piece in pieces):
      cutting = config.sync.fragmentation
      raise _make_refusal(
        f"sync.fragmentation = {cutting!r}, which cuts tensors"
      )
    kinds = filter(None, matrices.of_fragment(config, layout, p))
    if any(x.layer_axis is not None for x in kinds):
      raise _make_refusal(
        "outer.spectral on stacked layers (model.scan_layers)"
      )
    fragments.append([layout.tensors[piece.tensor].path for piece in pieces])
  return fragments


def list_for_syncer(config: Config) -> dict[str, Any]:
  """Returns the fields of the plain file's `Settings`."""
  return {
    "outer_rate": config.outer.learning_rate,
    "momentum": config.outer.momentum,
    "rda": config.merge.rule == "rda",
    "spectral": config.outer.spectral,
    "int4": config.codec.down == "int4",
    "embeddings": config.merge.embedding_pattern,
  }
