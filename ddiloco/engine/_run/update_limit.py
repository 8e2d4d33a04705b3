"""Refuses a run whose updates are larger than the syncer accepts."""

from ddiloco.config import ConfigError
from ddiloco.protocol.rules import Rules

# The syncer holds one from each learner, and each is one value in the store.
_UPDATE_BYTES_MAX = 16 << 30


def check(rules: Rules) -> None:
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
