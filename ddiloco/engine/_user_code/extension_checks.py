"""Checks users' merge functions and codecs, before a run exists."""

import jax

from ddiloco.algo._kernels.cpu import host_device
from ddiloco.algo.fragments import Layout
from ddiloco.config import Config, _functions
from ddiloco.engine._user_code import merges, own_codecs


def check(config: Config, layout: Layout) -> None:
  """Raises `ConfigError` unless users' functions suit these tensors."""
  if any(x.startswith(("merge.", "codec.")) for x in _functions.named(config)):
    with jax.default_device(host_device()):
      own_codecs.check(config, layout)
      merges.check(config, layout)


def merging_bytes(config: Config, layout: Layout, updates: int) -> int:
  """The memory that users' rules add to each syncer shard; 0 without any."""
  codec = own_codecs.make_codec("codec.up", config)
  return merges.count_working_bytes(config, layout, codec, updates)
