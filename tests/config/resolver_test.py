"""Keys mean the same however they are given, and baselines are fair."""

import dataclasses
import json
import random

import pytest

from ddiloco import configs
from ddiloco.api import simulation
from ddiloco.config import ConfigError, notices, resolver
from ddiloco.config import sources as sources_lib
from ddiloco.config.sources import Source
from ddiloco.loop import place
from experiments import study
from experiments._runner import differences
from tests.config import cases
from tests.config.spellings import attempt, imitate_programs, parse  # noqa: F401

BASELINE = {"algorithm": "data_parallel"}


def as_flags(base, keys):
  return parse(cases.list_flags(base, keys))


def in_python(base, keys):
  config = configs.get(base)
  config.update_from_flattened_dict(keys)
  return simulation._checked(config)


def plan_study(base, keys, grid):
  of = study.Study("", grid, [], keys=keys, config=base, defaults={})
  runs = study.runs(of, (0,), 1)
  return of, [(x.labels, study.config_of(x.arguments)) for x in runs]


def in_a_study(base, keys):
  _, [(_, config)] = plan_study(base, keys, {})
  return config


def draw(seed):
  """Spells out the two shorthands that only flags or only studies have."""
  base, keys, _ = cases.draw(seed)
  if keys.get("stop.epochs"):
    keys = {"stop.tokens": 0, "stop.rounds": 0, "inner.clock": "tokens"} | keys
  elif base == "gemma":
    keys["stop.epochs"] = 0.0
  if "learners.count" in keys:
    keys = {"learners.batch_size": (64,), "data.shards": 4} | keys
  return base, keys


@pytest.mark.parametrize("first", range(1000, 1200, 10))
@pytest.mark.ci_cases("1000")
def test_every_spelling_gives_the_same_config(tmp_path, first):
  accepted = 0
  for seed in range(first, first + 10):
    base, keys = draw(seed)
    shuffled = dict(random.Random(seed).sample([*keys.items()], len(keys)))
    config = attempt(as_flags, base, keys)
    for spelling in as_flags, in_python, in_a_study:
      assert attempt(spelling, base, shuffled) == config, (seed, spelling)
    file = cases.write_file(tmp_path, base, shuffled)
    assert attempt(as_flags, file, {}) == config, seed
    accepted += config is not None

    # JSON has no base, so it is compared with flags for an almost empty file.
    keys = {k: x for k, x in keys.items() if not k.startswith("options")}
    empty, full = tmp_path / "empty.json", tmp_path / "full.json"
    empty.write_text(json.dumps({"stop.rounds": 99}))
    full.write_text(json.dumps({"stop.rounds": 99} | keys))
    assert attempt(as_flags, full, {}) == attempt(as_flags, empty, keys), seed
  assert accepted >= 4


@pytest.mark.parametrize("first", range(2000, 2200, 10))
@pytest.mark.ci_cases("2000")
def test_a_baseline_has_the_learners_batch_and_tokens(tmp_path, first):
  compared = 0
  for seed in range(first, first + 10):
    base, keys = draw(seed)
    keys.pop("algorithm", None)
    if not (learners := attempt(as_flags, base, keys)):
      continue
    baselines = [as_flags(cases.write_file(tmp_path, base, keys), BASELINE)]
    method = "sync.", "codec.", "merge.", "outer."  # A baseline refuses these.
    keys = {k: x for k, x in keys.items() if not k.startswith(method)}
    if "learners.batch_size" in keys:
      keys["learners.count"] = learners.learners.count
    if keys.get("learners.global_batch") != 0:  # That turns the sharing off.
      baselines += [x(base, keys | BASELINE) for x in (as_flags, in_python)]
    for baseline in baselines:
      assert baseline.learners.count == 1 and baseline.stop == learners.stop
      assert cases.count_samples(baseline) == cases.count_samples(learners), (
        seed
      )
    compared += 1
  assert compared >= 4


@pytest.mark.parametrize("base", ["quickstart", "byo_jax"])
@pytest.mark.parametrize("keys", [{}, {"learners.count": 4}])
def test_a_study_gives_its_baseline_the_shared_batch(base, keys):
  points = {"two": {"learners.count": 2}, "one": keys | BASELINE}
  points["variant"] = {"variant": "data_parallel"}
  _, runs = plan_study(base, {}, {"run": points})
  assert len({cases.count_samples(config) for _, config in runs}) == 1


def test_a_baseline_says_which_batch_it_has():
  keys = BASELINE | {"learners.batch_size": (16,)}
  own = notices.describe(as_flags("quickstart", keys))
  assert "takes 16 samples" in own and "also set learners.count" in own
  joined = as_flags("quickstart", keys | {"learners.count": 4})
  assert "64 samples a step, as all learners" in notices.describe(joined)


def test_islands_and_loops_are_never_joined():
  base = configs.get("quickstart").to_dict()
  one = resolver.resolve(base, BASELINE, from_command={"learners.count": 1})
  assert one.learners.batch_size == (24,)
  with pytest.raises(ConfigError, match="count = 2, but algorithm"):
    resolver.resolve(base, BASELINE, from_command={"learners.count": 2})
  with pytest.raises(ConfigError, match="count = 2, but algorithm"):
    place.new_config(BASELINE | {"learners": {"count": 2}})


def test_a_departure_from_the_algorithm_is_named():
  for name in cases.ALGORITHMS:
    assert "departs" not in notices.describe(as_flags(f"quickstart:{name}", {}))
  of, points = plan_study("quickstart", {}, {"algorithm": ("diloco",)})
  (in_study,) = differences.announce(of, differences.record(of, points))
  for text in in_study, notices.describe(points[0][1]):
    for words in "codec.up=asym2", "outer.name=adaptive", "outer.spectral=True":
      assert f"{words} instead of" in text


def test_each_value_has_its_source():
  keys = BASELINE | {"seed": 0, "stop.epochs": 2.0}
  config = resolver.with_epoch_size(as_flags("quickstart", keys), 1000)
  expected = {
    "seed": Source.USER,
    "eval.prompt": Source.CONFIG,
    "outer.name": Source.ALGORITHM,
    "learners.batch_size": Source.BASELINE,
    "stop.tokens": Source.LENGTH,
    "inner.b1": Source.RECIPE,
  }
  sources = sources_lib.describe(config)
  assert {key: Source(sources[key]) for key in expected} == expected
  assert resolver.resolve(config.to_dict()).to_dict() == config.to_dict()
  joined = sources_lib.describe(place.new_config({"merge": {"rule": "rda"}}))
  assert Source(joined["outer.name"]) is Source.OUTER_STEP

  damaged = dataclasses.replace(config, sources="user: no.key; other: seed;;")
  assert (damaged, damaged.digest) == (config, config.digest)
  assert sources_lib.describe(damaged)["stop.tokens"] == "not recorded"


def test_a_study_sweeps_an_option_of_a_plain_copy():
  grid = {"options.pull": (0, 0.5, "soft")}
  _, runs = plan_study("quickstart", {"--compute": "mine.py"}, grid)
  assert tuple(x.options["pull"] for _, x in runs) == grid["options.pull"]
