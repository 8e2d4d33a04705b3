"""Binds the plain file to the engine, round by round, on a run with a kill.

Training amplifies rounding. So each update and each version is compared with
the engine's, and then replaced by it.

The engine estimates the persistence from a sketch, whose error of about 0.05
can change a step by several percent. So most runs here have a sketch that loses
nothing, and must agree up to rounding. One test measures the real sketch.
"""

import ast
import contextlib
import functools
import json
import pathlib
import runpy
import subprocess
import sys

import numpy as np
import pytest

from ddiloco import configs
from ddiloco.algo import persistence
from ddiloco.checks.replay import history as history_lib
from ddiloco.checks.replay import plain
from ddiloco.config import Config, ConfigError, faults, from_dict
from ddiloco.engine import loading
from ddiloco.engine.syncer.arrays import SyncerArrays
from ddiloco.engine.syncer.merging import FragmentRound
from ddiloco.live.run import exchanges
from ddiloco.protocol import numbering
from ddiloco.protocol.keys import AnswerId
from ddiloco.sim import train
from experiments import plain_diloco
from tests.launch.commands import (
  SMALL,
  assert_user_error,
  done,
  launch,
  list_rounds,
)
from tests.launch.spelling_test import config_of
from tests.live import processes

FILE = pathlib.Path(plain_diloco.__file__)
KILL = "at round 50 kill learner 1 for 2s"
RDA = {"outer.name": "sgd", "merge.rule": "rda", "outer.momentum": 0.7}
TENSOR_VALUES_MAX = 9216  # in the model of `make_config`


def make_config(**keys):
  """The quickstart with its defaults, but smaller and of unequal speeds."""
  config = configs.get("quickstart")
  config.update_from_flattened_dict(
    {
      "model.layers": 2,
      "model.width": 32,
      "model.hidden": 96,
      "data.path": processes.text(),
      "data.sequence_length": 16,
      "codec.warmup_merges": 3,
      "learners.slowdown": (1.0, 1.3, 2.1),
      "learners.batch_size": (2, 4, 2),
      "stop.tokens": 12_000,
      "inner.decay": 12_000,
      "inner.warmup": 500,
      "eval.sequences": 8,
      "eval.prompt": "",
    }
    | keys
  )
  return from_dict(config.to_dict())


def make_sketch_lossless(patch):
  """Gives each value of each of the three learners a place of its own."""
  places = np.arange(3 * TENSOR_VALUES_MAX)
  patch.setattr(persistence, "_SKETCH_VALUES", places.size)
  patch.setattr(
    persistence,
    "_draw_mixing",
    lambda learner: (np.roll(places, learner * TENSOR_VALUES_MAX), 1),
  )
  # The process's cache has the shapes of the state, and other runs share it.
  patch.setattr(
    "ddiloco.engine.syncer.arrays.fragment_round",
    functools.cache(FragmentRound),
  )


class Engine:
  """A simulated run, with every merged update and every version."""

  def __init__(self, folder, lossless=True, **keys):
    self.config, self.updates, self.versions = make_config(**keys), {}, {}
    self.outer_states = {}
    self.cache, merge = str(folder / "cache"), SyncerArrays.merge

    def record(arrays, t, p, index, counted):
      for x in counted:
        payload = arrays._answers[AnswerId.of(t, x)][p].payload
        tensors = arrays._codec.decode(payload, arrays._shapes[p])
        key = t, p, x.learner, x.incarnation, x.attempt
        self.updates[key] = list(map(np.array, tensors)), x.contributions[index]
      fragment = merge(arrays, t, p, index, counted)
      self.versions[t, p] = list(map(np.array, fragment.params))
      self.outer_states[t, p] = fragment.outer
      return fragment

    store = exchanges.open_exchange(str(folder / "exchange"))
    with pytest.MonkeyPatch.context() as patch, contextlib.closing(store):
      patch.setattr(SyncerArrays, "merge", record)
      if lossless:
        make_sketch_lossless(patch)
      where = {"workdir": folder, "store": store, "faults": faults.parse(KILL)}
      assert train.simulate(self.config, seed=1, **where) == 0
      self.history = history_lib.load(store)


@pytest.fixture(name="engine", scope="module")
def engine_fixture(tmp_path_factory):
  return Engine(tmp_path_factory.mktemp("engine"))


def measure_error(ours, theirs, origin=None):
  """The error that 90% of the values stay within, over the typical change."""

  def flatten(tensors):
    return np.concatenate([np.ravel(x) for x in tensors], dtype=float)

  change = flatten(theirs) - (0 if origin is None else flatten(origin))
  errors = np.abs(flatten(ours) - flatten(theirs))
  return np.quantile(errors, 0.9) / np.sqrt(np.mean(change**2))


class Bound(plain.Training):
  def __init__(self, file, engine):
    super().__init__(runpy.run_path(str(file)), engine.config, engine.cache)
    self.engine, self.errors = engine, {"update": [], "version": []}
    self.cosines = {}  # the engine's persistence of each tensor
    if engine.config.outer.name == "adaptive":
      follow, self.errors["persistence"] = self.syncer.follow, []
      self.syncer.follow = lambda k, *x: self.compare(k, follow(k, *x))

  def compare(self, k, rho):
    # The sketch is stored as float16, which rounds a cosine by up to 5e-4.
    error = abs(rho - self.cosines[k])
    assert error < 1e-3, f"persistence of {k}"
    self.errors["persistence"].append(error)
    return rho

  def send(self, learner, key):
    update = super().send(learner, key)
    if key not in self.engine.updates:  # It was not merged.
      return update
    theirs, offer = self.engine.updates[key]
    error = measure_error(update.gradient.values(), theirs)
    # A block's bfloat16 scale may be rounded the other way, which changes all
    # values of a small fragment. Their codes must then all be equal.
    pairs = zip(update.gradient.values(), theirs, strict=True)
    has_same_codes = all(np.allclose(*x, rtol=2**-7, atol=0) for x in pairs)
    assert error < 0.01 or has_same_codes, f"update {key}"
    assert (update.steps, update.tokens) == (offer.steps, offer.tokens), (
      "update"
    )
    self.errors["update"].append(error)
    return update._replace(
      gradient=dict(zip(update.gradient, theirs, strict=True))
    )

  def merge(self, t, p, updates):
    syncer, theirs = self.syncer, self.engine.versions[t, p]
    before = [syncer.params[k] for k in self.fragments[p]]
    if "persistence" in self.errors:
      state = self.engine.outer_states[t, p][0].adaptation.deviations
      self.cosines |= zip(self.fragments[p], state.cosines, strict=True)
    ours = super().merge(t, p, updates)
    # A value at the border of two codes may be rounded the other way.
    error = measure_error(ours.values(), theirs, before)
    assert error < 0.03, f"version {t} of fragment {p}"
    self.errors["version"].append(error)
    for k, x in zip(ours, theirs, strict=True):
      syncer.residual[k] += ours[k] - x
      syncer.params[k] = x
    return dict(zip(ours, theirs, strict=True))


@pytest.mark.slow
def test_every_round_agrees_with_the_engine(engine):
  config, logs = engine.config, engine.history.lives
  assert config.outer.name == "adaptive"
  assert config.outer.spectral and config.outer.momentum > 0
  assert config.codec.up == config.codec.down == "asym2"
  assert not loading.is_in_codec_warmup(config, len(engine.versions) * 3 // 4)
  assert [x.header.donor is not None for x in logs if x.learner == 1] == [0, 1]
  bound = Bound(FILE, engine)
  *_, last = bound.follow(engine.history)
  assert last["round"] == numbering.get_round(engine.history.newest) > 100
  assert last["global_step"] == engine.history.newest.round
  assert len(bound.errors["version"]) == len(engine.versions)
  assert len(bound.errors["update"]) > 1.5 * len(engine.versions)
  assert all(np.median(x) < 1e-4 for x in bound.errors.values())


class EstimateBound(Bound):
  """Follows a run with the real sketch, so it takes the engine's estimate."""

  def compare(self, k, rho):
    self.errors["persistence"].append(abs(rho - self.cosines[k]))
    return self.cosines[k]


@pytest.mark.slow
@pytest.mark.parametrize(
  "optimizer", ["adamw", pytest.param("muon", marks=pytest.mark.soak)]
)
def test_the_adaptive_step_agrees_with_the_engine(tmp_path, optimizer):
  engine = Engine(tmp_path, lossless=False, **{"inner.name": optimizer})
  bound = EstimateBound(FILE, engine)
  list(bound.follow(engine.history))
  assert np.mean(bound.errors["persistence"]) < 0.03
  assert len(bound.errors["version"]) == len(engine.versions) > 100
  assert np.median(bound.errors["version"]) < 1e-4
  assert max(bound.syncer.past[k][2] for k in bound.syncer.params) == 1


@pytest.mark.slow
def test_grouped_rounds_of_rda_agree_with_the_engine(tmp_path):
  keys = {"sync.warmup_steps": 560, "sim.delay_s": 0.03, "stop.tokens": 4000}
  engine = Engine(tmp_path, **RDA, **keys)
  assert len(list_rounds(tmp_path)) < len(engine.versions) / 2
  bound = Bound(FILE, engine)
  list(bound.follow(engine.history))
  assert len(bound.errors["version"]) == len(engine.versions)
  assert all(np.median(x) < 1e-4 for x in bound.errors.values())


@pytest.mark.soak
def test_the_papers_settings_agree_with_the_engine(tmp_path):
  paper = {
    "outer.spectral": False,
    "codec.up": "bf16",
    "codec.down": "none",
    "codec.error_feedback": False,
    "codec.warmup_merges": Config().codec.warmup_merges,
    "sync.keep_progress": False,
  }
  engine = Engine(tmp_path, **RDA, **paper)
  plain.check(engine.config, ())
  bound = Bound(FILE, engine)
  list(bound.follow(engine.history))
  # Without the rounding, an update's error would be above 1e-3.
  assert all(np.median(x) < 1e-4 for x in bound.errors.values())


@pytest.mark.slow
@pytest.mark.parametrize(
  "old, new, where",
  [
    (
      "c_steps).\n    weights = [x.tokens * x.tokens / x.steps",
      "c_steps).\n    weights = [x.tokens",
      "version",
    ),
    ("work = work + merged.gradient[k]", "pass", "update"),  # counted twice
    ("self.steps[p] -= merged.steps", "pass", "update"),
    ("return gradient + mu * self", "return self", "version"),
    ("exact = step + self.residual[k]", "exact = step", "version"),
    ("[-5, -2, 0, 3]", "[-5, -2, 0, 2]", "update"),
    ("weight**0.5 * (x.gradient", "weight * (x.gradient", "persistence"),
    ("/ 2, new\n", "/ 2, old | new\n", "persistence"),  # of absent learners
  ],
)
@pytest.mark.ci_cases("work = work + merged.gradient[k]-pass-update")
def test_a_mistake_in_the_file_is_noticed(engine, tmp_path, old, new, where):
  assert FILE.read_text().count(old) == 1
  (tmp_path / "wrong.py").write_text(FILE.read_text().replace(old, new))
  with pytest.raises(AssertionError, match=f"^{where}"):
    list(Bound(tmp_path / "wrong.py", engine).follow(engine.history))


def test_the_file_is_short_and_imports_nothing_of_the_project():
  tree = ast.parse(text := FILE.read_text())
  nodes = [
    x for x in ast.walk(tree) if isinstance(x, ast.Import | ast.ImportFrom)
  ]
  assert not [
    x for x in map(ast.unparse, nodes) if "ddiloco" in x or "from ." in x
  ]
  assert text.count("\n") < 320


@pytest.mark.slow
def test_the_file_runs_alone(tmp_path):
  (tmp_path / "mine.py").write_text(FILE.read_text())
  output = subprocess.check_output(
    [sys.executable, "mine.py"],
    cwd=tmp_path,
    env=processes.environment(),
    text=True,
  )
  first, *_, last = (float(x.split()[-1]) for x in output.splitlines())
  assert last < first / 10


@pytest.mark.slow
@pytest.mark.parametrize(
  "flags",
  [
    ["--faults=at round 20 kill learner 1 for 1s; at round 40 kill syncer"],
    pytest.param(
      [
        "--faults=at round 20 outage exchange for 3s",
        "--config.sim.delay_s=0.15",
      ],
      marks=pytest.mark.soak,
    ),
    pytest.param(
      ["--config.sync.keep_progress=False", "--config.learners.slowdown=(1,3)"],
      marks=pytest.mark.soak,
    ),
  ],
)
def test_simulate_trains_a_copy_to_the_engines_loss(tmp_path, flags):
  losses = []
  for name, compute in ("engine", "jax"), ("copy", FILE):
    codec = "--config.codec.up=f32", "--config.codec.down=none"
    where = f"--workdir={tmp_path / name}", f"--compute={compute}"
    done("simulate", SMALL, *where, *codec, *flags)
    summary = json.loads((tmp_path / name / "summary.json").read_text())
    losses.append(summary["eval"]["loss"])
  assert losses[1] == pytest.approx(losses[0], rel=1e-3)
  page = (tmp_path / "copy/report.html").read_text()
  assert "Loss against tokens" in page and "nothing was trained" not in page


@pytest.mark.parametrize(
  "keys, script, words",
  [
    ({"codec.up": "int8"}, "", "codec.up = 'int8'"),
    ({"outer.name": "adam"}, "", "outer.name = 'adam'"),
    ({"sync.keep_progress": False}, "", "codec.error_feedback = True"),
    ({"sync.fragmentation": "balanced_sub_tensor"}, "", "cuts tensors"),
    ({}, "at round 5 nan learner 0", "the fault nan"),
  ],
)
def test_what_a_copy_cannot_follow_is_named(tmp_path, keys, script, words):
  with pytest.raises(ConfigError, match=f"cannot follow .*{words}"):
    config = make_config(**keys)
    plain.prepare(str(FILE), config, faults.parse(script), tmp_path)


def test_a_file_that_is_no_copy_is_refused(tmp_path):
  (tmp_path / "empty.py").write_text("Settings = dict")
  for name, words in (
    ("empty.py", "lacks Learner, AdaptiveSyncer"),
    ("no.py", "be run"),
  ):
    flags = f"--workdir={tmp_path}/run", f"--compute={tmp_path / name}"
    assert_user_error(launch("simulate", SMALL, *flags), words)


def write_copy(folder, *edits):
  text = FILE.read_text()
  for old, new in edits:
    assert text.count(old) == 1
    text = text.replace(old, new)
  (folder / "mine.py").write_text(text)
  return str(folder / "mine.py")


def test_an_edit_takes_effect_or_is_reported(tmp_path, caplog):
  def load(file, *flags):
    names, config = runpy.run_path(str(file)), config_of(*flags)
    plain.configure(names, config)
    return plain.choose_edits(names["Settings"], config)

  assert load(FILE, "sync.interval_steps=6") == {} and not caplog.text
  rate = "outer_rate: float = 1.0", "outer_rate: float = 0.01"
  file = write_copy(tmp_path, rate, ("interval = 24", "interval = 5"))
  assert load(file) == {"outer_rate": 0.01}
  assert "Learner.interval has no effect" in caplog.text
  assert load(file, "outer.learning_rate=0.5") == {}
  assert "Settings.outer_rate has no effect" in caplog.text
  with pytest.raises(ConfigError, match="Learner has no bf16"):  # as in 0.6.0
    load(write_copy(tmp_path, ("bf16 = False", "")), "codec.up=bf16")
  two_bits = "bfloat16.\n  two_bits = False", "bfloat16."
  with pytest.raises(ConfigError, match="Learner has no two_bits"):  # 0.10.0
    load(write_copy(tmp_path, two_bits))
  assert load(tmp_path / "mine.py", "codec.up=int4", "codec.down=int4") == {}


@pytest.mark.slow
def test_a_copy_gets_its_edits_the_options_and_the_interval(tmp_path):
  send, step = "    return Update(", "    # Quantity times"
  file = write_copy(
    tmp_path,
    ("outer_rate: float = 1.0", "outer_rate: float = 0.01"),
    (send, f'    print("got", OPTIONS["pull"] * self.interval)\n{send}'),
    (step, f'    print("rate", self.settings.outer_rate)\n{step}'),
  )
  keys = "options.pull=0.5 sync.interval_steps=5 stop.rounds=6"
  flags = [f"--config.{key}" for key in keys.split()]
  where = f"--workdir={tmp_path}/run", f"--compute={file}"
  result = done("simulate", SMALL, *flags, *where)
  assert "got 2.5\n" in result.out and "rate 0.01\n" in result.out


def test_an_option_that_the_copy_does_not_read_is_named(caplog):
  config = Config(options={"pull": 1, "pul": 2})
  plain.warn_of_unread_options("x *= OPTIONS['pull']", config)
  assert caplog.messages == ['The copy does not read OPTIONS["pul"].']
