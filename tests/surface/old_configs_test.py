"""A user's copies of the configs and models of release 0.1.0 still work.

The Python files in release_0_1_0/ are verbatim copies. That release also wrote
resolved.json (each variant's keys that are not defaults) and vqa_workdir/.
"""

import dataclasses
import importlib
import json
import pathlib

import numpy as np
import pytest

from ddiloco import config as config_lib
from ddiloco.config import keys, schema
from ddiloco.report.workdir import read_config
from experiments import study
from tests.experiments.vqa_test import SIZE, write_vqa
from tests.launch.commands import done

OLD = pathlib.Path(__file__).with_name("release_0_1_0")
RESOLVED = json.loads((OLD / "resolved.json").read_text())
VQA = "experiments.vqa.data:open_data"


def old_flag(name):
  base, colon, variant = name.partition(":")
  return f"--config={OLD}/{base}_config.py{colon}{variant}"


@pytest.mark.parametrize("name", RESOLVED)
def test_a_copy_sets_the_keys_that_it_did(name):
  expected = dict(RESOLVED[name])
  if name.startswith("vqa:"):
    expected["data.source"] = VQA
  if name.startswith("perf:"):  # it inherits from the quickstart's config
    del expected["faults"]
  if name.startswith("byo_jax:") and name.endswith("data_parallel"):
    expected["learners.batch_size"] = [3 * 256]  # that of its three programs
  values = schema.flatten(study.config_of([old_flag(name)]).to_dict())
  assert {key: values[key] for key in expected} == expected


def test_the_old_quickstart_takes_and_checks_keys_of_the_model():
  flags = [old_flag("quickstart"), "--config.model.preset=dense_small"]
  model = study.config_of([*flags, "--config.model.activation=silu"]).model
  assert (model.width, model.activation) == (128, "silu")
  with pytest.raises(config_lib.ConfigError, match="the choices are float32"):
    study.config_of([*flags, "--config.model.compute_dtype=int8"])


@pytest.mark.parametrize("source", ["easy_vqa", VQA])
def test_a_stored_vqa_config_resumes_with_either_spelling(source):
  assert '"easy_vqa"' in (OLD / "vqa_workdir/config.json").read_text()
  stored = read_config(OLD / "vqa_workdir")
  flags = [f"--config.data.source={source}", "--config.codec.down=none"]
  changes = config_lib.check_resumable(
    stored, study.config_of([old_flag("vqa"), *flags])
  )
  assert stored.data.source == VQA and "data.source" not in changes


def test_the_names_that_the_config_package_exported():
  for group in ("elastic", "recovery", "sim"):
    kind = getattr(config_lib, f"{group.title()}Config")
    assert kind() == getattr(config_lib.Config(), group)
  assert {"stop", "init.path", "sync.grace"} <= set(config_lib.RESUMABLE)
  for name, key in keys.KEYS.items():
    listed = {name, name.partition(".")[0]} & set(config_lib.RESUMABLE)
    assert bool(listed) == key.resumable, name


@pytest.mark.parametrize("name", ["byo_jax", "byo_flax"])
def test_a_copy_of_an_example_model_gets_the_same_batches(name, tmp_path):
  (tmp_path / "text").mkdir()
  for i in range(3):
    (tmp_path / "text" / f"{i}.txt").write_text(f"document {i} " * 100)
  config = dataclasses.replace(
    study.config_of([old_flag(name)]),
    data=config_lib.DataConfig(
      source="text", path=str(tmp_path / "text"), heldout_documents=1
    ),
  )
  old, new = (
    importlib.import_module(module).build(config, 1).batch(8, 4)
    for module in (
      f"tests.surface.release_0_1_0.{name}_model",
      f"experiments.{name}.model",
    )
  )
  assert len(np.unique(old)) > 5
  np.testing.assert_array_equal(old, new)


@pytest.mark.soak
@pytest.mark.parametrize(
  "name", ["quickstart", "scavenging", "vqa", "perf:sleeping"]
)
def test_a_copy_trains(name, tmp_path):
  flags = ["--config.stop.rounds=4", "--config.eval.sequences=8"]
  # Every release refuses faults that would come after the run's last round.
  flags.append("--config.faults=")
  if name == "vqa":
    flags += [
      f"--config.data.path={write_vqa(tmp_path / 'data')}",
      f"--config.model.image_size={SIZE}",
      f"--config.model.patch_size={SIZE // 2}",
    ]
  done("simulate", old_flag(name), f"--workdir={tmp_path / 'run'}", *flags)
  summary = json.loads((tmp_path / "run/summary.json").read_text())
  assert summary["status"] == "completed" and summary["tokens_merged"] > 0
