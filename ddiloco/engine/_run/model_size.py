"""Decides whether a run treats its model as large; see `syncer.large`."""

from ddiloco.config import OWN_LOOP, Config, codecs

_LARGE_FRAGMENT_BYTES = 8 << 20  # takes 0.1 s in one request to a bucket
# Below these sizes of a model, its outer state is cheaper to write in every
# round than to recompute. A loop's syncer shares the uplink of its learner.
DEFERRED_BYTES, _DEFERRED_LOOP_BYTES = 8 << 20, 1 << 20


def is_large(config: Config, model_bytes: int) -> bool:
  """Whether the fragments of so many f32 bytes are too slow for a round."""
  if config.syncer.large != "auto":
    return config.syncer.large == "on"
  return model_bytes >= _LARGE_FRAGMENT_BYTES * config.sync.num_fragments


def defers_state(config: Config, model_bytes: int) -> bool:
  """Whether the outer state is stored in the background, and only at times."""
  if config.codec.down == codecs.NONE or config.syncer.large == "off":
    return False
  is_loop = config.program == OWN_LOOP
  least = _DEFERRED_LOOP_BYTES if is_loop else DEFERRED_BYTES
  return model_bytes >= least or is_large(config, model_bytes)


def loads_lazily(config: Config, model_bytes: int) -> bool:
  """Whether a syncer that takes over merges before it has all fragments."""
  return is_large(config, model_bytes) or defers_state(config, model_bytes)


def reduces_moments(config: Config, model_bytes: int) -> bool:
  """Whether a run reduces the moments that its learners send to peers."""
  return config.recovery.params == "commit" and is_large(config, model_bytes)
