"""The whitened merge evens out what the updates have in common."""

import types

import numpy as np

from experiments.extensions.whitened import Whitened
from experiments.plain_diloco import merge_by_rda

WEIGHTS = np.float32([0.5, 0.3, 0.2])


def merge(updates):
  rule = Whitened({})
  state = rule.init(types.SimpleNamespace(shape=updates.shape[1:]))
  return np.asarray(rule.update(updates, WEIGHTS, state, None)[0])


def test_a_vector_gets_rda():
  updates = np.random.default_rng(0).standard_normal((3, 16), "f")
  expected = merge_by_rda(updates, WEIGHTS)
  np.testing.assert_allclose(merge(updates), expected, rtol=1e-4)


def test_a_matrix_keeps_the_norm_of_rda_and_loses_its_dominant_row():
  updates = np.random.default_rng(0).standard_normal((3, 8, 16), "f")
  updates[:, 0] *= 5
  ours, rda = merge(updates), merge_by_rda(updates, WEIGHTS)
  np.testing.assert_allclose(*map(np.linalg.norm, (ours, rda)), rtol=1e-4)
  assert np.linalg.norm(ours[0]) < np.linalg.norm(rda[0]) / 2


def test_updates_of_zero_stay_zero():
  np.testing.assert_allclose(merge(np.zeros((3, 4, 4), "f")), 0, atol=1e-12)
