"""Whatever release 0.6.0 accepted has its values still; see `record.py`."""

import json

import pytest

from ddiloco._resolver import resolver
from ddiloco.config import Config, check_resumable
from ddiloco.live._loop import place
from tests.resolver import cases
from tests.resolver.spellings import imitate_programs, parse, start  # noqa: F401

KEYS, *LINES = map(json.loads, cases.RECORD.read_text().splitlines())
PARTS = 20


def check_new_run(words, recorded):
  """Only a baseline may differ, and only where its batch was wrong."""
  config = start(words)
  digest, *batch = cases.summarize(config, KEYS)
  assert digest == recorded[0], words
  before = config.with_keys(
    "learners",
    batch_size=tuple(recorded[1]),
    global_batch=recorded[2],
    microbatches=tuple(recorded[3]),
  )
  if batch != recorded[1:]:
    print("corrected:", *words, recorded[1:], batch)
    assert config.algorithm.endswith("data_parallel"), words
  return before


def check_drawn(folder, seed, as_flags, resumed, as_file, joined):
  base, keys, later = cases.draw(seed)
  if as_flags:
    began = check_new_run(cases.list_flags(base, keys), as_flags)
  if resumed:
    words = cases.list_flags(base, keys | later)
    config = parse(words, resolver.StoredRun(began, began, 13))
    check_resumable(began, config)
    assert cases.summarize(config, KEYS) == resumed, words
  if as_file:
    check_new_run([f"--config={cases.write_file(folder, base, keys)}"], as_file)
  if joined:
    config = place.new_config(cases.nest(keys))
    if config.outer.name == "adaptive":  # the default since 0.7.0
      assert not any(x.startswith(("recipe", "outer", "merge")) for x in keys)
      earlier = {name: Config().to_dict()[name] for name in ("outer", "merge")}
      config = place.changed(config, earlier)
    assert cases.summarize(config, KEYS) == joined, keys


@pytest.mark.parametrize("part", range(PARTS))
@pytest.mark.ci_cases("0")
def test_the_recorded_values_stay(tmp_path, part):
  for case, *results in LINES[part::PARTS]:
    if isinstance(case, int):
      check_drawn(tmp_path, case, *results)
    else:
      check_new_run(case, *results)
