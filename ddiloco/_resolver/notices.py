"""What a new run says about the values that were derived for it."""

from ddiloco._resolver import resolver
from ddiloco.config import Config, _comparing, _sources
from ddiloco.config._recipe import resolve as recipe
from ddiloco.config._sources import Source

_UNCOUNTED = (
  "recipe=auto chooses once the data is counted; see the run's config."
)


def describe(config: Config) -> str:
  """Returns lines on the recipe, the baseline and the algorithm, if any."""
  is_open = config.recipe == "auto" and resolver.needs_epoch_size(config)
  lines = [_UNCOUNTED if is_open else recipe.described(config)]
  lines.append(_describe_baseline(config))
  if departure := _comparing.describe_departure(config):
    lines.append(f"This run {departure}.")
  return "\n".join(filter(None, lines))


def _describe_baseline(config: Config) -> str:
  sources = _sources.decode(config.sources)
  has_own_total = sources.get("learners.global_batch") is Source.USER
  if has_own_total or Source.BASELINE not in sources.values():
    return ""
  text = (
    f"This baseline takes {_comparing.count_batch(config):,} samples a step"
  )
  is_own = sources.get("learners.batch_size") is Source.USER
  if config.learners.global_batch or not is_own:
    return f"{text}, as all learners do together."
  return (
    f"{text}, because you set learners.batch_size. If that is the batch of one "
    "learner, also set learners.count, and the baseline takes the batch of all."
  )
