"""A function that only an exchange names is not imported without consent."""

import dataclasses
import shlex
import shutil
import sys

import numpy as np
import pytest

import ddiloco
from ddiloco import configs
from ddiloco.checks.replay import consent, history
from ddiloco.config import Config, ConfigError, from_dict
from ddiloco.config import values as values_lib
from ddiloco.config.keys import KEYS
from ddiloco.engine import loading
from ddiloco.engine.learner.arrays import LearnerArrays
from ddiloco.engine.plugins import importing
from ddiloco.live import log
from ddiloco.live.run import consent as consent_lib
from ddiloco.live.run import resolving
from ddiloco.loop import place as place_lib
from ddiloco.protocol import keys, messages
from ddiloco.report import workdir as workdir_lib
from ddiloco.store.exchange import TensorStoreExchange
from tests.engine.steering import worlds
from tests.engine.steering.changes_test import built_in
from tests.launch.commands import SMALL, assert_user_error, done, launch
from tests.sim.small import make_config

MODULE = "tests.extensions.witness"
NAMED = {
  "program": f"{MODULE}:build",
  "merge.rule": f"{MODULE}:rule",
  "codec.up": f"{MODULE}:codec",
  "codec.down": f"{MODULE}:codec",
  "outer.name": f"{MODULE}:outer",
  "live.metrics": f"{MODULE}:metrics",
}
SCHEDULE = f"{MODULE}:schedule"
ALLOW = importing.ALLOW_VARIABLE


@pytest.fixture(scope="module")
def run(tmp_path_factory):
  """The workdir of a finished run whose config names the witness."""
  folder = tmp_path_factory.mktemp("consent")
  flags = [f"--config.{key}={name}" for key, name in NAMED.items()]
  flags += ["--config.stop.rounds=9", f"--workdir={folder / 'run'}"]
  with pytest.MonkeyPatch.context() as patch:
    patch.setenv("WITNESS", str(folder / "imported"))
    done("simulate", SMALL, *flags)
  assert (folder / "imported").exists()
  return folder / "run"


@pytest.fixture
def imported(tmp_path, monkeypatch):
  """Says whether this process or a command has imported the witness."""
  monkeypatch.setenv("WITNESS", str(tmp_path / "imported"))
  monkeypatch.delenv(ALLOW, raising=False)
  monkeypatch.delitem(sys.modules, MODULE, raising=False)
  return (tmp_path / "imported").exists


def elsewhere(run, tmp_path):
  """The flags of somebody who has the run's exchange, but not its workdir."""
  return f"--exchange={run / 'exchange'}", f"--workdir={tmp_path}"


def advised(error):
  """The value of the variable that an error message recommends."""
  return shlex.split(str(error).rpartition(f"{ALLOW}=")[2])[0]


# --- The rule -----------------------------------------------------------------


def test_every_key_that_takes_a_function_is_on_the_list():
  described = {x.name for x in KEYS.values() if "module:function" in x.about}
  assert described == set(values_lib.KEYS)


@pytest.mark.parametrize("key", values_lib.KEYS)
def test_every_key_needs_consent(key, monkeypatch):
  found = values_lib.functions_among({key: "mine:f"})
  with pytest.raises(ConfigError, match=f"{key} = 'mine:f'") as refusal:
    importing.require_consent(found, Config(), how="say so")
  monkeypatch.setenv(ALLOW, advised(refusal.value))
  importing.require_consent(found, how="say so")


@pytest.mark.parametrize(
  "key, name",
  [
    ("program", "mine"),  # Its module would be imported all the same.
    ("live.metrics", "mine"),
    ("program", "ddiloco.__main__:main"),
    ("outer.name", Config().program),
    ("program", "mine:f\x1b[2J; $(x)"),
  ],
)
def test_a_name_that_only_looks_harmless_is_refused(key, name):
  with pytest.raises(ConfigError, match="the exchange names") as refusal:
    importing.require_consent(
      values_lib.functions_among({key: name}), how="say so"
    )
  assert advised(refusal.value) == repr(name)[1:-1]


@pytest.mark.parametrize(
  "name", [x for x in configs.names() if x != "finetune"]
)
def test_the_shipped_configs_need_no_consent(name):
  values = configs.get(name).to_dict()
  found = {
    "program": values["program"],
    "data.source": values["data"]["source"],
  }
  assert not importing.not_allowed(values_lib.functions_among(found))


# --- Commands -----------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
  "command",
  [
    "replay",
    "replay --decisions_only",
    "restore --newest --nostart --into={new}",
    "steer inner.learning_rate=1",
  ],
)
def test_a_command_that_needs_the_code_asks(run, tmp_path, imported, command):
  words = command.format(new=tmp_path / "new").split()
  result = launch(*words, *elsewhere(run, tmp_path))
  assert_user_error(result, f"codec.up = '{MODULE}:codec'", ALLOW)
  assert not imported() and not (tmp_path / "new").exists()


@pytest.mark.soak
def test_consent_is_a_workdir_a_config_or_the_variable(
  run, tmp_path, imported, monkeypatch
):
  flags = elsewhere(run, tmp_path)
  done("replay", f"--workdir={run}", "--decisions_only")
  given = [f"--config.{key}={name}" for key, name in NAMED.items()]
  done("replay", *flags, SMALL, *given, "--decisions_only")
  monkeypatch.setenv(ALLOW, advised(launch("replay", *flags).err))
  assert '"matched": 9' in done("replay", *flags).out
  assert imported()


@pytest.mark.soak
@pytest.mark.parametrize(
  "command, code",
  [
    ("status", 0),
    ("report", 0),
    ("steer", 0),
    ("export --output={new}", 2),
    ("plan --islands=v5e:2x2", 2),
    (f"evaluate {SMALL}", 2),
    (f"syncer {SMALL}", 2),
    (f"learner --learner=0 {SMALL}", 2),
  ],
)
def test_other_commands_never_import_it(run, tmp_path, imported, command, code):
  words = command.format(new=tmp_path / "new").split()
  result = launch(*words, *elsewhere(run, tmp_path))
  assert result.code == code and not imported(), result
  assert not code or "holds no run" in result.err or MODULE in result.err


@pytest.mark.slow
def test_a_tape_cannot_add_a_function_to_a_replay(run, imported):
  recorded = history.load(TensorStoreExchange(str(run / "exchange")))
  own, life = recorded.config, recorded.lives[0]

  def edited(group, **values):
    config = life.config.with_keys(group, **values)
    lives = (dataclasses.replace(life, config=config),)
    return consent.allowed(dataclasses.replace(recorded, lives=lives), own)

  assert not edited("live", metrics="other:f").lives[0].config.live.metrics
  with pytest.raises(ConfigError, match="inner.schedule = 'other:f'"):
    edited("inner", schedule="other:f")
  assert not imported()


# --- The Python API -----------------------------------------------------------


@pytest.mark.slow
def test_load_params_needs_consent_only_for_the_codec_of_steps(
  run, imported, monkeypatch
):
  with pytest.raises(ConfigError, match="names codec.down") as refusal:
    ddiloco.load_params(run / "exchange")
  assert not imported() and advised(refusal.value) == NAMED["codec.down"]
  expected = ddiloco.load_params(run)
  assert imported()
  monkeypatch.setenv(ALLOW, NAMED["codec.down"])
  np.testing.assert_equal(ddiloco.load_params(run / "exchange"), expected)


@pytest.mark.slow
def test_a_loop_does_not_take_names_into_its_workdir(run, tmp_path, imported):
  url, workdir = f"file://{run}/exchange", tmp_path / "mine"
  with pytest.raises(ConfigError, match="pass the same to ddiloco.join"):
    ddiloco.join(url, {"w": np.ones(4, np.float32)}, workdir=workdir)
  assert not imported() and not (workdir / "config.json").exists()
  settings = {
    "program": NAMED["program"],
    "merge": {"rule": NAMED["merge.rule"]},
    "codec": {"up": NAMED["codec.up"], "down": NAMED["codec.down"]},
    "outer": {"name": NAMED["outer.name"]},
    "live": {"metrics": ""},
    "stop": {"rounds": 9},
  }
  place, exchange = place_lib.find(url, workdir, None, settings)
  exchange.close()
  assert place.config.merge.rule == NAMED["merge.rule"]


@pytest.mark.slow
def test_the_config_in_a_joined_folder_is_no_consent(run, tmp_path, imported):
  shared = shutil.copytree(run, tmp_path / "shared")
  with pytest.raises(ConfigError, match="pass the same to ddiloco.join"):
    ddiloco.join(shared, {"w": np.ones(4, np.float32)})
  assert not imported()
  place, exchange = place_lib.find(str(shared), shared, None, {})
  exchange.close()
  assert place.config.merge.rule == NAMED["merge.rule"]


@pytest.mark.slow
def test_a_loops_syncer_refuses_what_was_added_to_the_folder(
  tmp_path, imported
):
  shared = tmp_path / "shared"
  island = ddiloco.join(shared, {"w": np.ones(4, np.float32)})
  config = workdir_lib.read_config(shared)
  config = config.with_keys("live", metrics=NAMED["live.metrics"])
  resolving.settle_config(shared, config, started=False)
  with pytest.raises(Exception, match="is not imported"), island:
    pass
  assert not imported()


def test_the_paths_of_a_fetched_config_are_shown(monkeypatch):
  paths = {x for x in KEYS if x.endswith(("path", "checkpoints", "_dir"))}
  assert paths == set(consent_lib.PATH_KEYS)
  lines = []
  monkeypatch.setattr(log.logger, "warning", lambda *x: lines.append(x[1]))
  stored = Config().with_keys("data", path="/private\x1b[2J")
  consent_lib.require(stored, None, stored, how="say so")
  consent_lib.require(Config(), None, how="say so")
  assert not lines
  consent_lib.require(stored, None, how="say so")
  assert lines == [r"data.path = '/private\x1b[2J'"]


@pytest.mark.parametrize("recipe", ["auto", "none"])
def test_an_absurd_interval_is_refused_before_it_is_scheduled(recipe):
  values = {"recipe": recipe, "stop": {"rounds": 9}}
  with pytest.raises(ConfigError, match="the limit is 1,000,000"):
    from_dict(values | {"sync": {"interval_steps": 10**9}})


# --- Steering -----------------------------------------------------------------


def test_the_syncer_refuses_a_request_for_a_new_function(imported):
  world = worlds.begin(built_in())
  worlds.run_to(world, 5)
  settings = (("inner.schedule", SCHEDULE),)
  request = messages.ChangeRequest(world.rules.run_id, "resume", settings, "")
  world.exchange.put(keys.change_request(1), messages.encode(request))
  worlds.steer(world, 5, "inner.schedule=constant")
  worlds.run_to(world, 15)
  assert [change.request for change in worlds.changes(world)] == [2]
  assert not imported()


def test_a_learner_refuses_a_commit_with_a_new_function(imported):
  config = make_config()
  model = loading.load_model(config, 0, "")
  steered = []
  model.program.steer = steered.append
  settings = (("inner.schedule", SCHEDULE),)
  with pytest.raises(ConfigError, match="restart this learner"):
    LearnerArrays(config, model, model.state)._steer(settings)
  assert not steered and not imported()
  values = config.to_dict()
  values["inner"]["schedule"] = SCHEDULE
  LearnerArrays(from_dict(values), model, model.state)._steer(settings)
  assert steered[0].inner.schedule == SCHEDULE
