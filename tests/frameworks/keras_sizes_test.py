"""The updates of a Keras model carry the sizes of its optimizer's moments."""

import importlib
import subprocess
import sys

import numpy as np
import pytest

import ddiloco
from ddiloco.algo.fragments import TensorSpec, named_leaves
from ddiloco.engine.learner.squares import Kind, find_squares
from ddiloco.loop import frameworks
from tests.frameworks.common import pause
from tests.frameworks.keras_test import keras_fixture  # noqa: F401
from tests.live import processes
from tests.loop import sent_sizes

pytestmark = [pytest.mark.live, pytest.mark.soak, pytest.mark.long]
pytestmark.append(pytest.mark.filterwarnings("ignore"))


def make_model(keras):
  layers = keras.Input((16,)), keras.layers.Dense(8), keras.layers.Dense(16)
  return keras.Sequential(list(layers))


@pytest.mark.parametrize(
  ("name", "kind"),
  [
    *((x, Kind.SQUARES) for x in "Adam RMSprop Adagrad Adafactor".split()),
    *((x, Kind.MOMENTUM) for x in "Lion Adamax Muon".split()),
    ("SGD", None),
  ],
)
def test_each_optimizer_gives_its_moments(keras, name, kind, caplog):
  variables = frameworks.name_variables(make_model(keras).trainable_variables)
  options = {"momentum": 0.9} if name == "SGD" else {}
  inner = getattr(keras.optimizers, name)(**options)
  optimizer = keras.optimizers.LossScaleOptimizer(inner)
  optimizer.build(list(variables.values()))
  adapter = importlib.import_module("ddiloco.keras")
  state = adapter._read_moments(optimizer, variables)
  adapter._check_moments(optimizer, state)
  assert not caplog.messages
  specs = [TensorSpec(k, x.shape, "float32") for k, x in variables.items()]
  found = find_squares(state, specs)
  assert all(found) if kind else not any(found)
  if kind:
    path, _ = list(named_leaves(state))[found[0].leaves[0]]
    assert found[0].kind is kind and path.endswith(specs[0].path)


def test_an_unknown_optimizer_gets_one_warning(keras, tmp_path, caplog):
  class Signs(keras.optimizers.Optimizer):
    def update_step(self, gradient, variable, learning_rate):
      self.assign_sub(variable, learning_rate * keras.ops.sign(gradient))

  model, x = make_model(keras), np.ones((16, 16), "f4")
  model.compile(Signs(0.01), "mse")
  callback = ddiloco.keras.Callback(tmp_path, **sent_sizes.SETTINGS)
  model.fit(x, x, 4, 1, 0, [callback])
  assert caplog.text.count("the moments of Signs are not known") == 1


def test_fit_sends_its_sizes(keras, tmp_path, monkeypatch):
  updates, history = sent_sizes.Updates(monkeypatch), []
  model = make_model(keras)
  model.compile(keras.optimizers.Adam(beta_2=0.5), "mse")
  paths = frameworks.name_variables(model.trainable_variables)

  class Recorder(keras.callbacks.Callback):
    def on_train_batch_end(self, *_, **__):
      pause()
      own = [x for x in self.model.optimizer.variables if "velocity" in x.name]
      pairs = zip(paths, own, strict=True)
      history.append({path: x.numpy().copy() for path, x in pairs})

  settings = sent_sizes.SETTINGS | {"stop": {"rounds": 32}}
  callbacks = [Recorder(), ddiloco.keras.Callback(tmp_path, **settings)]
  x = np.random.default_rng(0).normal(size=(160, 16)).astype("f4")
  model.fit(x, x, 4, 100, 0, callbacks)
  updates.check(history)


@pytest.mark.torch
def test_fit_on_pytorch_sends_its_sizes():
  pytest.importorskip("torch")
  test = f"{__file__}::{test_fit_sends_its_sizes.__name__}"
  done = subprocess.run(
    [sys.executable, "-m", "pytest", "-q", test],
    cwd=processes.ROOT,
    env=processes.environment(TEST_KERAS_BACKEND="torch"),
    capture_output=True,
    text=True,
    timeout=2 * processes.DEADLINE_S,
  )
  assert done.returncode == 0 and "1 passed" in done.stdout, done.stdout
