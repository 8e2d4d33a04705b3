"""A new run from a saved config derives its values as the original did."""

import dataclasses
import json

import pytest
from absl import flags

from ddiloco.config import flags as flags_lib
from ddiloco.config import resolver
from ddiloco.engine.data import epochs
from ddiloco.live.run import resolving
from ddiloco.lm.weights import digests
from tests.launch.spelling_test import config_of
from tests.lm.text import layouts
from tests.lm.text.corpora import jsonl


def save(config, folder):
  file = folder / "config.json"
  file.write_text(json.dumps({"config": config.to_dict()}))
  return file


def parse(file, *overrides):
  words = ["x", f"--config={file}", *(f"--config.{x}" for x in overrides)]
  values = flags.FlagValues()
  flags_lib.define("", values, words)
  values(words)
  return values


@pytest.fixture(name="finetune")
def finetune_fixture(tmp_path):
  """It ends after three epochs, or after 2 M tokens if that is sooner."""
  return f"finetune:{layouts.write_model(tmp_path / 'model', 'qwen')}"


def test_other_data_is_counted_again(tmp_path):
  for name, count in ("large", 400), ("small", 50):
    rows = ({"text": f"note {i} of the set. " * 4} for i in range(count))
    (tmp_path / f"{name}.jsonl").write_text(jsonl(rows))
  large, small = (f"data.path={tmp_path}/{x}.jsonl" for x in ("large", "small"))
  first = config_of("stop.epochs=2", large)
  first = resolving.settle_config(tmp_path, first, started=False)
  second = config_of(small, config=tmp_path / "config.json")
  second = epochs.count(second, tmp_path)
  assert second.stop.tokens < first.stop.tokens / 5
  assert (
    second.stop
    == epochs.count(config_of("stop.epochs=2", small), tmp_path).stop
  )


@pytest.mark.parametrize("old", [1000, 10**7])
@pytest.mark.parametrize("new", [100, 10**5, 10**8])
@pytest.mark.parametrize("flag", ["seed=1", "stop.epochs=5", "inner.warmup=7"])
def test_the_length_and_the_schedule_are_those_of_the_original_config(
  tmp_path, finetune, old, new, flag
):
  first = resolver.with_epoch_size(config_of(config=finetune), old)
  file = save(first, tmp_path)
  expected = resolver.with_epoch_size(config_of(flag, config=finetune), new)
  second = resolver.with_epoch_size(config_of(flag, config=file), new)
  assert second == expected
  # The same command resumes it.
  stored = resolver.StoredRun(second, second)
  assert flags_lib.resolve(parse(file, flag), stored) == second


def test_a_limit_that_was_edited_in_the_file_holds(tmp_path, finetune):
  first = resolver.with_epoch_size(config_of(config=finetune), 1000)
  file = save(first.with_keys("stop", tokens=77), tmp_path)
  assert resolver.with_epoch_size(config_of(config=file), 500).stop.tokens == 77


def test_a_config_of_an_earlier_release_is_counted_again(tmp_path, finetune):
  first = resolver.with_epoch_size(config_of(config=finetune), 1000)
  file = save(dataclasses.replace(first, sources=""), tmp_path)
  second = resolver.with_epoch_size(config_of(config=file), 5000)
  assert second.stop.tokens == second.inner.decay == 15_000


def test_a_runs_own_config_extends_its_schedule(tmp_path, finetune):
  first = resolver.with_epoch_size(config_of(config=finetune), 1000)
  given = parse(save(first, tmp_path), "stop.tokens=9000")
  stored = resolver.StoredRun(first, first)
  assert flags_lib.is_read_from(given, tmp_path / "config.json")
  resumed = flags_lib.resolve(given, stored, is_runs_own=True)
  assert resumed.stop.tokens == 9000
  assert resumed.inner == dataclasses.replace(first.inner, decay=9000)


def test_another_checkpoint_gets_its_own_checksum(tmp_path, finetune):
  first = digests.pinned(config_of(config=finetune))
  file, other = save(first, tmp_path), tmp_path / "other"
  layouts.write_model(other, "gemma3")
  second = digests.pinned(config_of(f"init.path={other}", config=file))
  assert second.init.sha256 == digests.digest(other) != first.init.sha256
  assert config_of("seed=1", config=file).init == first.init


def test_a_run_from_the_others_weights_gets_its_own_schedule(tmp_path):
  first = config_of()
  flags = "init.path=weights", "stop.tokens=100M"
  second = config_of(*flags, config=save(first, tmp_path))
  assert second.outer == first.outer
  assert second.inner == config_of(*flags).inner != first.inner
