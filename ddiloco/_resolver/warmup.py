"""Decides whether a run gets the warm-up of H by default."""

from ddiloco._resolver.draft import Draft
from ddiloco.config import Config, _progress
from ddiloco.config._sources import Source
from ddiloco.config._steerable import INTERVAL

KEY = "sync.warmup_steps"
DEFAULT_STEPS = 560
_DERIVED = Source.LOOP, Source.RECIPE
_DEFAULT = Config()


def choose(draft: Draft, is_new_loop: bool, stored: Config | None) -> None:
  """Gives the warm-up to a new run of a loop or of the recipe, if it suits it.

  A `stored` run keeps what it has. So does a config that has been resolved
  before, unless new keys exclude a warm-up that it had by default.
  """
  config, source = draft.config, draft.sources.get(KEY)
  if source is Source.USER or KEY in draft.set_keys:
    return
  if config.sync.warmup_steps and source not in _DERIVED:
    return
  if stored:
    draft.set({KEY: stored.sync.warmup_steps}, Source.STORED)
  elif not _is_suited(draft):
    if config.sync.warmup_steps:
      draft.set({KEY: 0}, Source.ALGORITHM)
      del draft.sources[KEY]
  elif is_new_loop:
    draft.set({KEY: DEFAULT_STEPS}, Source.LOOP)
  elif config.recipe == "auto" and not config.recipe_chose:
    draft.set({KEY: DEFAULT_STEPS}, Source.RECIPE)


def _is_suited(draft: Draft) -> bool:
  """Whether the run has ddiloco's own method, and leaves H to it."""
  config = draft.config
  return (
    draft.sources.get(INTERVAL) is not Source.USER
    and config.sync.interval_steps == _DEFAULT.sync.interval_steps
    and config.algorithm == _DEFAULT.algorithm
    and config.sync.wait == "never"
    and _progress.is_kept(config)
    and not config.sync.close_rule
  )
