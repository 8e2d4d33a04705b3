"""What studies record and reuse: cache keys, settings, seeds and timed runs."""

import pytest

from ddiloco.config import Config, derived
from experiments import study
from experiments._runner import catalogue, inputs, pages, run_flags


def forget():
  """Makes the next cache key that of a new process."""
  for module in study, inputs, run_flags:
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
    defaults = [1e-6 if x == 1e-8 else x for x in init.__defaults__]
    patch.setattr(init, "__defaults__", tuple(defaults))
    assert Config().inner.eps == 1e-6
    assert key_of(f"--config={config}") != first
  assert key_of(f"--config={config}") == first
  monkeypatch.setattr(inputs, "code_version", lambda: "9.9.9+other")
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


def test_a_study_without_keys_has_the_defaults():
  arms = {"ours": {}, "dp": {"variant": "data_parallel"}}
  of = study.Study("", {"arm": arms}, [])
  configs = [study.config_of(x.arguments) for x in study.runs(of, [10**6], 1)]
  assert configs[0].outer == Config().outer and derived.is_kept(configs[0])
  assert configs[1].algorithm == "data_parallel"
  assert all(x.stop.merge_all and x.data.order == "shared" for x in configs)


@pytest.mark.slow
@pytest.mark.parametrize(
  "name, kept",
  [("paper_joining", 0), ("paper_scale", 0), ("learners", 6)],
)
def test_only_runs_of_the_defaults_keep_their_steps(name, kept):
  of = catalogue.load(name)[0]
  configs = [study.config_of(x.arguments) for x in study.runs(of, of.tokens, 1)]
  assert sum(map(derived.is_kept, configs)) == kept


@pytest.mark.parametrize(
  "name, has_unit", [("precision", True), ("ordinary", False)]
)
def test_only_the_built_in_loss_has_a_unit(name, has_unit):
  page = pages.page(name, catalogue.published(name))
  assert ("in nats per byte" in page) == has_unit
