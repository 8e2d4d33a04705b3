"""Release 0.6.0's keys keep their meaning, and its runs keep their values.

See `record.py`. Only a new run gets other derived values than it had then.
"""

import json
import re
from unittest import mock

import pytest

from ddiloco.config import (
  Config,
  check_resumable,
  flags,
  migrate,
  presets,
  resolver,
  sources,
)
from ddiloco.config import derived as derived_lib
from ddiloco.loop import place
from tests.config import cases
from tests.config.spellings import imitate_programs, parse, start  # noqa: F401

KEYS, *LINES = map(json.loads, cases.RECORD.read_text().splitlines())
PARTS = 20
# What the shipped configs set then, and leave to the model's size now.
TPU = {
  "inner.learning_rate": 3e-4,
  "inner.weight_decay": 0.1,
  "eval.where": "islands",
  "eval.every_rounds": 1000,
}
SHIPPED = {
  r"tpu:first_run": {"inner.learning_rate": 2e-3},
  r"tpu(:.*)?|flagship": TPU,
  r"(finetune|gemma)(:.*)?": {"inner.learning_rate": 2e-5},
}
FAST = {"model.compute_dtype": "bfloat16", "model.fused_attention": True}


def summarize(config, recorded):
  """With one learner, the quorums 0 and 1 are the same."""
  summary = cases.summarize(config, KEYS)
  if summary[0] != recorded[0] and config.learners.count == 1:
    return cases.summarize(config.with_keys("sync", quorum_min=0), KEYS)
  return summary


def undo_scaling(base, config):
  """Gives the keys that follow the model's size their values of that time."""
  then = {key: sources.get_value(Config(), key) for key in sources.SCALED}
  then |= next((x for k, x in SHIPPED.items() if re.fullmatch(k, base)), {})
  if presets.PRESETS.get(config.model.preset, {}).get("remat"):
    then |= FAST
  then = {k: x for k, x in then.items() if sources.is_derived(config, k)}
  interval = sources.decode(config.sources).get("sync.interval_steps")
  if interval is sources.Source.MODEL:  # of a large data-parallel run
    then["sync.interval_steps"] = 1
  return resolver.amend(config, then, sources.Source.CONFIG)


def check_new_run(base, words, recorded):
  """Returns 0.6.0's config. Only the batch of a baseline may differ from it."""
  # Until 0.10.0, a file's shape won over the preset of a flag.
  with mock.patch.object(flags, "_unset_shape"):
    config = start(words)
    if any(x.startswith("--config.inner.decay=") for x in words):
      # Until then, this flag also turned a config's epochs off.
      config = parse(words).with_keys("stop", epochs=0.0)
  # The default codec was int4, which today's default is only at first.
  config = derived_lib.widen_codecs(undo_scaling(base, config))
  digest, batch, _ = summarize(config, recorded)
  assert digest == recorded[0], words
  keys = dict(zip(cases.BATCH, recorded[1], strict=True))
  derived = dict(zip(cases.DERIVED, recorded[2], strict=True))
  values = sources.merge(config.to_dict(), {"learners": keys}, derived)
  del values["sources"], values["sync"]["warmup_steps"]
  before = migrate.from_stored(values)
  if batch != recorded[1]:
    assert config.algorithm.endswith("data_parallel"), words
  if cases.count_samples(config) != cases.count_samples(before):
    learners = parse([f"--config={base.partition(':')[0]}"]).learners.count
    alone = config.with_keys("learners", global_batch=0)
    assert cases.count_samples(config) == learners * cases.count_samples(alone)
  return before


def check_drawn(folder, seed, as_flags, resumed, as_file, joined):
  base, keys, later = cases.draw(seed)
  if as_flags:
    began = check_new_run(base, cases.list_flags(base, keys), as_flags)
  if resumed:
    words = cases.list_flags(base, keys | later)
    config = parse(words, resolver.StoredRun(began, began, 13))
    changed = check_resumable(began, config).keys() & set(sources.DERIVED)
    assert summarize(config, resumed)[:2] == resumed[:2], words
    follows = began.stop.epochs and began.stop != config.stop
    assert changed <= {*later, *sources.SCHEDULE * bool(follows)}, words
  if as_file:
    check_new_run(
      base, [f"--config={cases.write_file(folder, base, keys)}"], as_file
    )
  if joined:
    config = derived_lib.widen_codecs(place.new_config(cases.nest(keys)))
    assert cases.summarize(config, KEYS)[:2] == joined[:2], keys


@pytest.mark.parametrize("part", range(PARTS))
@pytest.mark.ci_cases("0")
def test_the_recorded_values_stay(tmp_path, part):
  for case, *results in LINES[part::PARTS]:
    if isinstance(case, int):
      check_drawn(tmp_path, case, *results)
    else:
      check_new_run(case[0].partition("=")[2], case, *results)
