"""Weights that a Keras callback loads after the join cost no run."""

import importlib

import jax
import numpy as np
import pytest

import ddiloco
from tests.frameworks.common import SETTINGS, pause
from tests.frameworks.keras_test import flatten, make_model
from tests.frameworks.loops import draw

pytestmark = [pytest.mark.live, pytest.mark.soak, pytest.mark.long]


@pytest.mark.filterwarnings("ignore")
@jax.numpy_rank_promotion("allow")
def test_a_model_keeps_what_it_loads_unless_the_run_is_under_way(tmp_path):
  keras = importlib.import_module("keras")

  def fit(callbacks, seed, rate=0.01):
    model, rng = make_model(keras, rate=rate), np.random.default_rng(seed)
    weights = [rng.normal(size=x.shape) for x in model.weights]

    class Loader(keras.callbacks.Callback):
      def on_train_batch_begin(self, batch, logs=None):
        pause()
        if not batch:
          self.model.set_weights(weights)

    callbacks = [*callbacks, Loader()]
    model.fit(*draw(0, 320), 16, 1, 0, callbacks, shuffle=False)
    return flatten(model.get_weights())

  def join():
    return ddiloco.keras.Callback(tmp_path, learner=0, **SETTINGS)

  alone = fit([], 1)
  np.testing.assert_allclose(fit([join()], 1), alone, atol=1e-4)
  np.testing.assert_allclose(fit([join()], 2, rate=0.0), alone, atol=1e-4)
