"""Records what release 0.6.0 resolves.

Copy this folder into the tests of a checkout of that release, and run there:

  python -m tests.config.record

The first line lists the keys. Each other line has a command's flags and its
result, or a seed and its results as flags, resumed, as a file and in `join`.
"""

import json
import pathlib
import re
import shlex
import tempfile
import types

from absl import flags
from ddiloco._config_flag import program_batch
from ddiloco.engine._data import epochs
from ddiloco.live._loop import place
from ddiloco.live._stored_run import releases

from ddiloco import _config_flag, configs
from ddiloco.config import ConfigError, check_resumable, keys, presets
from experiments.study import config_of
from launch import common
from tests.config import cases

KEYS = sorted(keys.KEYS.keys() - {"recipe_keeps"})
VARIANTS = {
  **dict.fromkeys(
    ("quickstart", "byo_jax", "byo_flax", "vqa"), cases.ALGORITHMS
  ),
  "flagship": ("emulated", "sites"),
  "parity": ("data_parallel", "decoupled", "int4_up", "int4_both"),
  "perf": ("sleeping", "model"),
  "scavenging": ("growing", "fixed"),
  "tpu": ("first_run", *presets.PRESETS),
  "gemma": [name for name in presets.PRESETS if name.startswith("gemma")],
}
FINETUNE = "--config=finetune:tests/lm/released/llama"


def list_shipped():
  yield [FINETUNE]
  for name, variants in VARIANTS.items():
    for base in name, *(f"{name}:{variant}" for variant in variants):
      yield [f"--config={base}", *["--config.init.path=x"] * (name == "gemma")]


def list_documented():
  """Yields each command's config flags, and the same for its baseline."""
  patterns = (
    "README.md",
    "docs/**/*.md",
    "launch/*.py",
    "experiments/*/config.py",
  )
  for path in sorted(x for y in patterns for x in pathlib.Path().glob(y)):
    for line in re.sub(r"\\+\n", " ", path.read_text()).splitlines():
      words = re.findall(
        r"""--config[\w.]*=(?:'[^']*'|"[^"]*"|[^\s`"']+)""", line
      )
      words = shlex.split(" ".join(words))
      if words and not words[0].startswith("--config="):
        words.insert(0, "--config=quickstart")
      if words and re.split("[=:]", words[0])[1] in configs.names():
        words = [FINETUNE if "=finetune" in x else x for x in words]
        yield words
        yield [*words, "--config.algorithm=data_parallel"]


def start(words):
  return epochs.count(config_of(words), pathlib.Path())


def resume(first_words, words):
  stored, values = start(first_words), flags.FlagValues()
  genesis = types.SimpleNamespace(config=json.dumps(stored.to_dict()))
  first = types.SimpleNamespace(genesis=genesis, stored=None)
  common.CONFIG = _config_flag.define("", values, ["command", *words])
  values(["command", *words])
  config = releases.with_earlier_defaults(common._given_config(), first, words)
  config = common.with_recipe_of(stored, config)
  check_resumable(stored, config)
  return config


def attempt(make, *arguments):
  try:
    return cases.summarize(make(*arguments), KEYS)
  except ConfigError, flags.Error, AttributeError, KeyError:
    return None


def list_lines(folder):
  yield KEYS
  for words in dict.fromkeys(map(tuple, [*list_shipped(), *list_documented()])):
    if result := attempt(start, words):
      yield [words, result]
  for seed in range(500):
    base, given, later = cases.draw(seed)
    words = cases.list_flags(base, given)
    yield [
      seed,
      attempt(start, words),
      attempt(resume, words, cases.list_flags(base, given | later)),
      attempt(start, [f"--config={cases.write_file(folder, base, given)}"]),
      attempt(place.new_config, cases.nest(given)),
    ]


if __name__ == "__main__":
  program_batch._ask_programs = lambda x: list(map(cases.count_samples, x))
  epochs._read = lambda *_, quiet: cases.EPOCH_TOKENS
  with tempfile.TemporaryDirectory() as scratch, cases.RECORD.open("w") as file:
    for entry in list_lines(scratch):
      print(json.dumps(entry, separators=(",", ":")), file=file)
