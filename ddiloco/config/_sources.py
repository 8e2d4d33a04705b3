"""The key `sources`, which records where each value of a config came from.

It reads as in "user: seed stop.rounds; baseline: learners.batch_size".
"""

import enum
from collections.abc import Mapping

from ddiloco.config import keys
from ddiloco.config._recipe import resolve
from ddiloco.config.schema import Config

RECORDS = "recipe_keeps", "recipe_chose", "sources"  # These are no settings.


class Source(enum.Enum):
  """Where a value came from, in the words of the report."""

  CONFIG = "the base config, or its model preset"
  USER = "set by you"
  ALGORITHM = "the algorithm"
  BASELINE = "the learners that this baseline replaces"
  COMMAND = "the command that started the run"
  LENGTH = "the run's length"
  LOOP = "the default of joined loops"
  OUTER_STEP = "outer.name=adaptive"
  RECIPE = "the recipe"
  STORED = "the stored run"


def encode(sources: Mapping[str, Source]) -> str:
  """Returns the text of the key. All options count as the one key `options`."""
  known = {_name_key(key): source for key, source in sources.items()}
  settings = [key for key in keys.KEYS if key in known and key not in RECORDS]
  return "; ".join(
    f"{source.name.lower()}: {' '.join(names)}"
    for source in Source
    if (names := [key for key in settings if known[key] is source])
  )


def decode(text: str) -> dict[str, Source]:
  """Returns the sources by key, and ignores whatever it does not know."""
  sources: dict[str, Source] = {}
  for part in text.split("; "):
    name, _, names = part.partition(": ")
    if source := Source.__members__.get(name.upper()):
      sources |= {key: source for key in names.split() if key in keys.KEYS}
  return sources


def list_changed(config: Config) -> list[str]:
  """Returns the settings that differ from their defaults."""
  return [x for x in keys.differences(Config(), config) if x not in RECORDS]


def describe(config: Config) -> dict[str, str]:
  """Returns the source of each setting that was set, derived or changed."""
  sources = decode(config.sources)
  # A command fills in some keys after the resolver, such as learners.threads.
  other = Source.COMMAND.value if sources else "not recorded"
  sources |= dict.fromkeys(resolve.list_chosen(config), Source.RECIPE)
  texts = {key: source.value for key, source in sources.items()}
  shown = {*sources, *list_changed(config)} - {"options"}
  return {key: texts.get(_name_key(key), other) for key in sorted(shown)}


def _name_key(key: str) -> str:
  return "options" if key.startswith("options.") else key
