"""A user's module that leaves a file behind when it is imported."""

import os
import pathlib

import optax

from experiments.extensions.inverse_sqrt import inverse_sqrt as schedule
from experiments.extensions.median import median as rule
from experiments.extensions.row_codec import RowInt8 as codec  # noqa: N813
from tests.sim.program import build

__all__ = ["build", "codec", "metrics", "outer", "rule", "schedule"]

pathlib.Path(os.environ["WITNESS"]).touch()


def outer(options):
  return optax.sgd(options.learning_rate)


def metrics(name):
  return lambda values, step: None
