"""Decides whether a run treats its model as large; see `syncer.large`."""

from ddiloco.config import Config

_LARGE_FRAGMENT_BYTES = 8 << 20  # takes 0.1 s in one request to a bucket


def is_large(config: Config, model_bytes: int) -> bool:
  """Whether the fragments of so many f32 bytes are too slow for a round."""
  if config.syncer.large != "auto":
    return config.syncer.large == "on"
  return model_bytes >= _LARGE_FRAGMENT_BYTES * config.sync.num_fragments


def reduces_moments(config: Config, model_bytes: int) -> bool:
  """Whether a run reduces the moments that its learners send to peers."""
  return config.recovery.params == "commit" and is_large(config, model_bytes)
