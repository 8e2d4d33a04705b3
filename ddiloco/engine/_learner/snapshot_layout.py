"""Chooses the arrays that a learner has in a snapshot."""

from ddiloco.config import OWN_LOOP, Config, _progress
from ddiloco.engine._learner import updates
from ddiloco.engine.learner_bytes import LearnerBytes
from ddiloco.engine.loading import Model


def has_origins(config: Config) -> bool:
  """Returns whether it stores each `Fragment.origin`; only loops have any."""
  return config.program == OWN_LOOP and _progress.is_kept(config)


def make(config: Config, model: Model) -> LearnerBytes:
  """Returns the byte layout of a learner with this model."""
  return LearnerBytes(
    model.program,
    model.state,
    model.layout,
    updates.choose_codec(config, model.codec),
    with_origins=has_origins(config),
  )
