"""Decides what follows from the size of a run's model.

A run may treat its model as large (see `syncer.large`). It is refused if its
updates are larger than the syncer accepts.
"""

from ddiloco.config import OWN_LOOP, Config, ConfigError, codecs
from ddiloco.protocol.rules import Rules

_LARGE_FRAGMENT_BYTES = 8 << 20  # takes 0.1 s in one request to a bucket
# Below these sizes of a model, its outer state is cheaper to write in every
# round than to recompute. A loop's syncer shares the uplink of its learner.
DEFERRED_BYTES, _DEFERRED_LOOP_BYTES = 8 << 20, 1 << 20
# In a smaller fragment, a merge's threads cost more CPU time than they save.
THREADS_FROM_VALUES = 1 << 21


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


# The syncer holds one from each learner, and each is one value in the store.
_UPDATE_BYTES_MAX = 16 << 30


def check_update_size(rules: Rules) -> None:
  """Raises `ConfigError` if the updates of some round would be too large."""
  schedule, limit = rules.schedule, _UPDATE_BYTES_MAX
  if sum(rules.answer_bytes) <= limit:
    return
  largest = max(
    sum(rules.answer_bytes[p] for p in schedule.fragments(t))
    for t in range(1, schedule.interval + 1)
  )
  if largest > limit:
    raise ConfigError(
      f"a learner's update for one round has {largest:,} bytes, but the syncer "
      f"accepts at most {limit:,}. Start a new run with a smaller codec.up, or "
      "with more fragments (sync.num_fragments) that are sent in separate "
      "rounds."
    )
