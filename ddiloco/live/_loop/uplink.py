"""Limits what the syncer of a new run writes through its learner's uplink."""

from collections.abc import Collection

from ddiloco._resolver import resolver
from ddiloco.config import Config
from ddiloco.config._sources import Source
from ddiloco.engine._run import model_size, sizes

# With momentum, a full version is three f32 copies instead of two. This keeps
# their cost at 8 bits for each synchronized parameter.
_FULL_EVERY = 12


def space_full_versions(
  config: Config, passed: Collection[str], tensors: object
) -> Config:
  """Raises `codec.down_full_every` for the adaptive step, unless `passed`."""
  if "codec.down_full_every" in passed or config.outer.name != "adaptive":
    return config
  if not model_size.defers_state(config, sizes.tree_bytes(tensors)):
    return config
  changes = {"codec.down_full_every": _FULL_EVERY}
  return resolver.amend(config, changes, Source.LOOP)
