"""Resolves keys as the commands do, without programs, data or a store."""

import pytest
from absl import flags

from ddiloco import _config_flag
from ddiloco._resolver import batch, resolver
from ddiloco.config import ConfigError
from tests.resolver import cases


@pytest.fixture(autouse=True)
def imitate_programs(monkeypatch):
  """`program_batch_test.py` builds real ones."""
  monkeypatch.setattr(batch, "_asked", {})
  monkeypatch.setattr(
    batch, "_ask_programs", lambda x: list(map(cases.count_samples, x))
  )


def parse(words, stored=None):
  argv, values = ["command", *words], flags.FlagValues()
  _config_flag.define("", values, argv)
  values(argv, known_only=True)
  return _config_flag.resolve(values, stored)


def start(words):
  config = parse(words)
  if resolver.needs_epoch_size(config):
    return resolver.with_epoch_size(config, cases.EPOCH_TOKENS)
  return config


def attempt(make, *arguments):
  """Returns None for keys that are refused."""
  try:
    return make(*arguments)
  except ConfigError:
    return None
