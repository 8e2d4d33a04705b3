"""What `import ddiloco` offers."""

import ast
import json
import os
import pathlib
import subprocess
import sys

import jax
import numpy as np
import pytest

import ddiloco
from ddiloco.algo.fragments import Layout
from ddiloco.api import params as params_lib
from ddiloco.engine.arrays.placing import params_digest
from ddiloco.live.run import exchanges, stored_run
from tests.launch.commands import SMALL, contents, done, flip
from tests.live.processes import ROOT
from tests.sim import program, small

CONFIG = small.make_config(
  sync={"quorum_min": 2},
  stop={"rounds": 12},
  eval={"every_rounds": 6},
  codec={"down": "int8"},
)


def digest(workdir, params, key=None):
  """The digest of parameters, as a run's summary has it."""
  store = exchanges.open_exchange(str(workdir / "exchange"), key)
  genesis = stored_run.read_start(store)[0].genesis
  store.close()
  return params_digest(Layout.from_json(json.loads(genesis.layout)), params)


def initial_params():
  model = program.build(CONFIG, None, cache_dir="")
  return model.params(model.init())


@pytest.fixture(name="result", scope="module")
def result_fixture(tmp_path_factory):
  jax.devices()  # The caller has used JAX.
  return ddiloco.simulate(CONFIG, workdir=tmp_path_factory.mktemp("api") / "a")


def test_editors_see_the_names_that_exist():
  tree = ast.parse(pathlib.Path(ddiloco.__file__).read_text())
  typed = next(node for node in tree.body if isinstance(node, ast.If))
  names = [alias.name for node in typed.body for alias in node.names]
  # `from ddiloco import *` must not need these frameworks.
  assert sorted(names) == sorted([*ddiloco.__all__, "keras", "transformers"])
  assert set(ddiloco.__all__) <= set(dir(ddiloco))
  page = (ROOT / "docs/reference/api.md").read_text()
  page += (ROOT / "docs/reference/signatures.md").read_text()
  for name in ddiloco.__all__:
    assert getattr(ddiloco, name).__doc__ and f"`{name}`" in page, name
  with pytest.raises(AttributeError, match="no attribute 'joim'"):
    _ = ddiloco.joim


def test_the_light_names_do_not_import_jax():
  code = """import ddiloco, sys
dir(ddiloco), ddiloco.Config, ddiloco.ConfigError, ddiloco.Program
ddiloco.configs.get("quickstart")
sys.exit("jax" in sys.modules)"""
  assert subprocess.call([sys.executable, "-c", code], cwd=ROOT) == 0


@pytest.mark.slow
def test_simulate_returns_the_summary_and_the_curves(result):
  summary = result.summary
  assert summary == json.loads((result.workdir / "summary.json").read_text())
  assert summary["rounds"] == 12 and len(result.heldout.loss) == 3
  first, last = summary["eval"]["initial_loss"], summary["eval"]["loss"]
  assert list(result.heldout.loss[[0, -1]]) == [first, last]
  assert result.heldout.tokens[0] == 0
  for learner, curve in result.training.items():
    steps = summary["learners"][str(learner)]["steps"]
    assert len(curve.loss) == len(curve.tokens) == steps > 0
    assert np.all(np.isfinite(curve.loss)) and np.all(np.diff(curve.tokens) > 0)
  ends = [curve.tokens[-1] for curve in result.training.values()]
  assert len(ends) == 2 and max(ends) == summary["tokens_processed"]


def test_simulate_returns_the_tables_of_the_stored_run(result):
  tables, stored = result.tables, ddiloco.load_tables(result.workdir)
  np.testing.assert_equal(vars(tables), vars(stored))
  assert tables.rounds["round"].tolist() == list(range(1, 13))
  assert tables.updates["learner"].tolist() == [0, 1] * 12
  assert np.all(tables.updates["drift"] > 0)
  assert np.array_equal(tables.evaluations["loss"], result.heldout.loss)


@pytest.mark.soak
def test_a_second_simulation_has_the_same_bits(result):
  again = ddiloco.simulate(CONFIG, quiet=True)
  assert again.summary["params_digest"] == result.summary["params_digest"]
  assert again.workdir is None and again.summary["report"] is None
  before = contents(result.workdir)
  with pytest.raises(ddiloco.ConfigError, match="^[^ ]* holds a run already"):
    ddiloco.simulate(small.get_config(), workdir=result.workdir)
  assert contents(result.workdir) == before


@pytest.mark.soak
def test_a_failed_simulation_raises():
  config = small.get_config()
  config.faults = "at round 2 stop syncer"
  with pytest.raises(RuntimeError, match="the syncer was told to leave"):
    ddiloco.simulate(config)


@pytest.mark.parametrize(
  "config, words",
  [
    ("quikstart", "The shipped ones are"),
    ({"seed": 1}, "the config is a dict"),
    (ddiloco.Config(), "stop"),
    (
      ddiloco.config.from_dict(CONFIG.to_dict() | {"program": "__main__:make"}),
      "Move the function to a module",
    ),
  ],
)
def test_simulate_refuses_before_it_starts(tmp_path, config, words):
  with pytest.raises(ddiloco.ConfigError, match=words):
    ddiloco.simulate(config, workdir=tmp_path / "run")
  assert not (tmp_path / "run").exists()


def test_load_params_reads_what_was_evaluated_and_writes_nothing(result):
  workdir, expected = result.workdir, result.summary["params_digest"]
  before, exchange = contents(workdir), workdir / "exchange"
  for run in (workdir, exchange, f"file://{exchange}"):
    params = ddiloco.load_params(run)
    assert digest(workdir, params) == expected
  assert jax.tree.structure(params) == jax.tree.structure(initial_params())
  assert contents(workdir) == before


def test_like_gives_structure_and_placement(result):
  device = jax.devices()[3]
  like = jax.device_put(initial_params(), device)
  params = ddiloco.load_params(result.workdir, like=like)
  assert digest(result.workdir, params) == result.summary["params_digest"]
  assert all(x.devices() == {device} for x in jax.tree.leaves(params))
  with pytest.raises(ddiloco.ConfigError, match="absent in like"):
    ddiloco.load_params(result.workdir, like={"zzz": np.zeros(2)})


@pytest.mark.soak
def test_a_run_with_a_key_and_frozen_parameters(tmp_path):
  key, workdir, store = (
    tmp_path / "key",
    tmp_path / "run",
    tmp_path / "exchange",
  )
  key.write_bytes(os.urandom(32))
  key.chmod(0o600)
  frozen = jax.tree_util.keystr(
    jax.tree.leaves_with_path(initial_params())[0][0],
    simple=True,
    separator="/",
  )
  flags = ["--config.stop.rounds=4", f"--config.sync.frozen=^{frozen}$"]
  flags += [f"--workdir={workdir}", f"--exchange={store}"]
  done("simulate", SMALL, *flags, f"--run_key_file={key}")
  with pytest.raises(ddiloco.ConfigError, match="run_key_file"):
    ddiloco.load_params(store)
  with pytest.raises(ddiloco.ConfigError, match="frozen"):
    ddiloco.load_params(store, run_key_file=key)
  expected = json.loads((workdir / "summary.json").read_text())["params_digest"]
  for params in (
    ddiloco.load_params(workdir, run_key_file=key),  # It knows its exchange.
    ddiloco.load_params(workdir, exchange=str(store), run_key_file=key),
    ddiloco.load_params(store, like=initial_params(), run_key_file=key),
  ):
    assert digest(tmp_path, params, exchanges.read_key(key)) == expected
    first = (jax.tree.leaves(tree)[0] for tree in (params, initial_params()))
    assert np.array_equal(*first)


def test_what_has_no_parameters_is_explained(result, tmp_path):
  with pytest.raises(ddiloco.ConfigError, match="is not a directory"):
    ddiloco.load_params(tmp_path / "none")
  with pytest.raises(ddiloco.ConfigError, match="there is no run"):
    ddiloco.load_params(tmp_path)
  assert not list(tmp_path.iterdir())
  for name, data in contents(result.workdir / "exchange").items():
    (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / name).write_bytes(flip(data) if "params" in str(name) else data)
  with pytest.raises(ddiloco.DamagedCommit, match="round 12"):
    ddiloco.load_params(tmp_path)


@pytest.mark.parametrize(
  "tree",
  [{"a": list(range(12)), "b": {"0": 1, "x": 2}}, [{"w": 1}, 2], {"a": 1}, 7],
)
def test_paths_become_the_tree_again(tree):
  leaves = params_lib.fragments.named_leaves(tree)
  assert (
    params_lib._nested([(path.split("/"), x) for path, x in leaves]) == tree
  )


@pytest.mark.slow
def test_a_loop_and_its_syncer_start_without_orbax():
  code = """import sys, ddiloco, ddiloco.live.roles
ddiloco.join
sys.exit("orbax" in sys.modules)"""
  subprocess.run([sys.executable, "-c", code], check=True)
