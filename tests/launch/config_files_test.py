"""`--config` takes JSON and YAML, including the config.json of a run."""

import json

import pytest
import yaml
from absl import flags

from ddiloco import configs
from ddiloco.config import ConfigError, from_dict
from ddiloco.config import flags as flags_lib
from ddiloco.live.run import resolving
from tests.launch.spelling_test import config_of

VALUES = {
  "program": "mine:build",
  "stop": {"tokens": 2_000_000},
  "inner": {"learning_rate": 0.001, "weight_decay": 1.0},
  "learners": {"count": 10, "batch_size": [4]},
  "options": {"rate": 0.0001, "day": "2026-01-02", "a.b": [1, 2]},
}
AS_TYPED = """\
# A comment.
program: mine:build
stop:
  tokens: 2e6
inner: {learning_rate: 1e-3, weight_decay: 1}
learners.count: 010
learners.batch_size: 4
options: {rate: 1e-4, day: 2026-01-02, a.b: [1, 2]}
"""
FILES = {
  "a.json": json.dumps(VALUES).encode(),
  "notepad.JSON": json.dumps(VALUES, indent=2).encode("utf-8-sig"),
  "powershell.json": json.dumps(VALUES).encode("utf-16"),
  "a.yaml": yaml.safe_dump(VALUES).encode(),
  "typed.yml": AS_TYPED.encode(),
  "windows.yaml": AS_TYPED.replace("\n", "\r\n").encode("utf-8-sig"),
  "at 10:30.yaml": AS_TYPED.replace("2e6", "2M").encode(),
}


@pytest.mark.parametrize("name", FILES)
def test_json_and_yaml_give_the_config_that_they_spell(tmp_path, name):
  (file := tmp_path / name).write_bytes(FILES[name])
  assert config_of(config=file) == from_dict(VALUES)
  overrides = "inner.weight_decay=0.5", "learners.batch_size=2,4", "seed=3"
  changed = config_of(*overrides, config=file)
  assert changed.inner.weight_decay == 0.5
  assert (changed.learners.batch_size, changed.seed) == ((2, 4), 3)


def test_a_default_that_a_file_repeats_is_not_derived(tmp_path):
  file = tmp_path / "a.yaml"
  file.write_text("stop: {rounds: 480}\ninner: {b1: 0.9}")
  inner = config_of(config=file).inner
  assert (inner.b1, inner.b2) == (0.9, 0.995)


def test_the_key_decides_what_a_word_means(tmp_path, caplog):
  (file := tmp_path / "a.yaml").write_text(
    "program: mine:build\n"
    "syncer: {large: off}\n"
    "sync:\n  # interval_steps: 48\n"
    "stop: {rounds: &n 2, merge_all: off}\n"
    "data: {path: 1.10, fields: [no, *n]}\n"
    "options: {on: 1, yes: 2, 1: no, a: &a {b: 1}, c: {<<: *a, d: 2}}\n"
  )
  config = config_of(config=file)
  assert (config.syncer.large, config.stop.merge_all) == ("off", False)
  assert (config.data.path, config.data.fields) == ("1.10", ("no", "2"))
  assert config.options.items() >= {"on": 1, "yes": 2, "1": False}.items()
  assert config.options["c"] == {"b": 1, "d": 2}
  assert "options.1 = no is read as False" in caplog.text


@pytest.mark.parametrize(
  "name", ["quickstart", "flagship", "byo_jax", "parity"]
)
def test_a_printed_config_is_read_back(tmp_path, name):
  config, file = configs.get(name), tmp_path / "a.yaml"
  expected = from_dict(config.to_dict())
  for text in str(config), yaml.dump(config.to_dict()):
    file.write_text(text)
    assert config_of(config=file) == expected


@pytest.mark.parametrize("form", ["[{}]", "{{<<: [{}]}}"])
def test_aliases_that_expand_without_bound_are_refused(tmp_path, form):
  lines = ["options:", "  a0: &a0 {x: y}"]
  for i in range(1, 9):
    lines.append(f"  a{i}: &a{i} " + form.format(f"*a{i - 1}," * 5))
  (file := tmp_path / "a.yaml").write_text("\n".join(lines))
  with pytest.raises(ConfigError, match="aliases expand to more than"):
    flags_lib.read(str(file))


def store(config, workdir):
  return resolving.settle_config(workdir, config, started=False)


@pytest.mark.parametrize("name", ["quickstart", "quickstart:diloco", "tpu"])
def test_a_runs_own_config_is_read_as_it_is(tmp_path, name):
  stored = store(config_of(config=name), tmp_path)
  assert config_of(config=tmp_path / "config.json").digest == stored.digest


def test_another_preset_replaces_that_of_a_stored_config(tmp_path):
  store(config_of("model.preset=dense_tiny"), tmp_path)
  file, preset = tmp_path / "config.json", "model.preset=dense_small"
  assert config_of(preset, config=file).model == config_of(preset).model


SHAPED = """\
from ddiloco import configs

def get_config():
  config = configs.get("quickstart")
  config.model.update(width=32, layers=2, experts=4, remat=False)
  return config
"""


def test_a_preset_flag_replaces_the_shape_of_a_file(tmp_path):
  (file := tmp_path / "mine.py").write_text(SHAPED)
  flags = "model.layers=12", "model.preset=dense_2b"
  expected = config_of(*flags, "model.remat=False").model
  assert (expected.width, expected.layers, expected.experts) == (2048, 12, 0)
  assert config_of(*flags, config=file).model == expected

  store(config_of(config=file), tmp_path)
  saved = config_of(*flags, config=tmp_path / "config.json")
  assert saved.model == config_of(*flags).model


@pytest.mark.parametrize(
  "name, text, said",
  [
    ("a.json", '{"seed": 1,\n}', "a.json is not valid JSON: .* line [12]"),
    ("a.json", '{"seed": 1, "seed": 2}', "'seed' is given twice"),
    ("a.json", "[1]", "holds no keys"),
    ("a.json", '{"config": {}, "format": 99}', "from a newer release"),
    ("a.yaml", "", "holds no keys"),
    ("a.yaml", "stop:\n\trounds: 1", "not valid YAML: .* line 2 column 1"),
    ("a.yaml", "stop: {rounds: 1}\nstop: {}", "'stop' is given twice"),
    ("a.yaml", "stop: {rounds: 1}\nstop.rounds: 2", "'rounds' is given twice"),
    ("a.yaml", "stop: {rounds: 1:30}", "stop.rounds = '1:30'"),
    ("a.yaml", "stop: {round: 1}", "did you mean stop.rounds"),
    ("a.yaml", "seed: !!python/name:os.getpid", "not valid YAML"),
    ("a.yaml", "options: &a {b: *a}", "an alias of itself"),
    ("a.yaml", "stop: {<<: {rounds: 1, rounds: 2}}", "'rounds' is given twice"),
    ("a.yaml", "config: {}\nseed: 1", "'seed' beside 'config'"),
    ("a.yaml", "model: {widht: }", "did you mean model.width"),
    ("a.toml", "seed = 1", "neither Python .* JSON or YAML"),
  ],
)
def test_a_bad_file_is_refused_with_its_cause(tmp_path, name, text, said):
  (file := tmp_path / name).write_text(text)
  with pytest.raises((ConfigError, flags.Error), match=said):
    config_of(config=file)


def test_only_python_configs_have_variants(tmp_path):
  (file := tmp_path / "a.json").write_text("{}")
  with pytest.raises(ConfigError, match="has no variant 'diloco'"):
    flags_lib.read(f"{file}:diloco")
