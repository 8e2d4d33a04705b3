"""What studies record and reuse: cache keys, settings, seeds and timed runs."""

import hashlib
import json

import pytest

from ddiloco.config import Config, _progress
from ddiloco.config.schema import flatten
from experiments import _inputs, _run_flags, pages, study


def forget():
  """Makes the next cache key that of a new process."""
  for module in study, _inputs, _run_flags:
    for value in vars(module).values():
      getattr(value, "cache_clear", lambda: None)()


def key_of(*arguments):
  forget()
  return study.Run({}, 0, arguments).told


@pytest.fixture(autouse=True)
def fresh_keys():
  yield
  forget()


def test_the_cache_key_covers_defaults_and_the_code_version(
  tmp_path, monkeypatch
):
  config = tmp_path / "config.py"
  config.write_text(
    "import ml_collections\n"
    "get_config = lambda: ml_collections.ConfigDict({'stop': {'rounds': 5}})\n"
  )
  first = key_of(f"--config={config}")
  assert key_of(f"--config={config}", "--config.stop.rounds=5") == first
  with monkeypatch.context() as patch:
    init = type(Config().inner).__init__
    defaults = [0.5 if x == 0.9 else x for x in init.__defaults__]
    patch.setattr(init, "__defaults__", tuple(defaults))
    assert Config().inner.b1 == 0.5
    assert key_of(f"--config={config}") != first
  assert key_of(f"--config={config}") == first
  monkeypatch.setattr(_inputs, "code_version", lambda: "9.9.9+other")
  assert key_of(f"--config={config}") != first


@pytest.mark.parametrize(
  "edited, matters",
  [
    ("keyed_idea/__init__.py", True),
    ("keyed_idea/outer.py", True),
    ("keyed_idea/near.py", True),
    ("keyed_helper.py", True),
    ("text/a.txt", True),
    ("keyed_idea/unused.py", False),
  ],
)
def test_the_cache_key_covers_a_users_modules_and_corpus(
  tmp_path, monkeypatch, edited, matters
):
  files = {
    "keyed_idea/__init__.py": "# 1",
    "keyed_idea/outer.py": "from .near import x  # 1",
    "keyed_idea/near.py": "import keyed_helper, keyed_idea.outer  # 1",
    "keyed_idea/unused.py": "# 1",
    "keyed_helper.py": "raise SystemExit  # 1",
    "text/a.txt": "Document 1",
  }
  for name, text in files.items():
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).write_text(text)
  monkeypatch.syspath_prepend(tmp_path)
  arguments = (
    "--config=quickstart",
    "--config.outer.name=keyed_idea.outer:make",
    f"--config.data.path={tmp_path / 'text'}",
  )
  first = key_of(*arguments)
  (tmp_path / edited).write_text(files[edited].replace("1", "2"))
  assert (key_of(*arguments) != first) == matters


def test_a_sweep_and_its_winners_follow_the_first_seed():
  axis = "outer.learning_rate"
  keys = {"faults": lambda seed: f"at {seed}s kill learner 1"}
  of = study.Study("", {axis: (1, 2, 3, 4)}, [], keys=keys, first_seed=3)
  runs, losses = study.runs(of, [100_000], 2), {}
  assert "--config.faults=at 4s kill learner 1" in runs[-1].arguments
  while needed := study.sweep(runs, axis, losses):
    losses |= {run.told: 9 - int(run.labels[axis]) for run in needed}
  kept = [run.name for run in study.best(runs, axis, losses)]
  assert kept == ["2.3", "3.3", "4.3", "4.4"]


def test_a_grid_mixes_arms_with_and_without_the_recipe():
  arms = {
    "on": {},
    "off": {"recipe": "none"},
    "dp": {"variant": "data_parallel"},
  }
  of = study.Study("", {"arm": arms}, [], defaults=study.WITH_RECIPE)
  configs = [study.config_of(x.arguments) for x in study.runs(of, [10**6], 1)]
  assert [x.recipe for x in configs] == ["auto", "none", "auto"]
  assert configs[2].algorithm == "data_parallel"
  assert all(x.stop.merge_all and x.data.order == "shared" for x in configs)


def earlier_key(run):
  """The hash that runs of version 0.1.0 have, of what is not at its default."""
  defaults, changes = flatten(Config().to_dict()) | dict(study.AS_PUBLISHED), []
  for arguments in filter(None, (run.arguments, run.then)):
    keys = flatten(study._resolved(arguments).to_dict())
    del keys["sources"]  # It is no setting.
    # One study sets this key for some runs, which the hash then covers.
    is_kept = "--config.sync.keep_progress=True" in arguments
    published = {**study.AS_PUBLISHED, "sync.keep_progress": is_kept}
    assert published.items() <= keys.items()
    if len(keys["data.fields"]) > 1:  # That version did not pack examples.
      assert not keys.pop("data.pack_examples")
    changes += sorted(x for x in keys.items() if x[1] != defaults.get(x[0]))
    changes += [x for x in arguments if not x.startswith("--config")]
  return hashlib.sha256(json.dumps(changes).encode()).hexdigest()[:12]


def is_earlier(name):
  of, results = pages.load(name)[0], pages.published(name)
  runnable = results and not (of.commit or of.live)
  return runnable and "tokens" not in results["runs"][0]


@pytest.mark.slow
@pytest.mark.parametrize("name", [*filter(is_earlier, pages.names())])
def test_earlier_studies_keep_the_settings_that_they_were_run_with(name):
  of, results = pages.load(name)[0], pages.published(name)
  tokens = results["command"].partition("--tokens=")[2].partition(" ")[0]
  budgets = [int(x) for x in tokens.split(",")] if tokens else of.tokens
  runs = study.runs(of, budgets, 1)
  recorded = results["settings"]
  for point in recorded["points"]:
    (run,) = (x for x in runs if x.labels == point["labels"])
    told = {x["told"] for x in results["runs"] if x["labels"] == run.labels}
    assert told == {earlier_key(run)}, run.name
  assert "did not use the recipe" in pages.page(name, results)


@pytest.mark.slow
@pytest.mark.parametrize(
  "name, kept",
  [
    ("table_2", 0),
    ("paper_joining", 0),
    ("heterogeneity", 0),
    ("paper_compression", 4),  # The defaults have one rule for every codec.
    ("headline", 2),
    ("headline_gap", 2),
  ],
)
def test_only_runs_of_the_defaults_keep_their_steps(name, kept):
  of = pages.load(name)[0]
  configs = [study.config_of(x.arguments) for x in study.runs(of, of.tokens, 1)]
  assert sum(map(_progress.is_kept, configs)) == kept


@pytest.mark.parametrize(
  "name, has_unit", [("headline", True), ("health", False)]
)
def test_only_the_built_in_loss_has_a_unit(name, has_unit):
  page = pages.page(name, pages.published(name))
  assert ("in nats per byte" in page) == has_unit
