"""A new run has the default guard, and an earlier one keeps the strict keys."""

import pytest

from ddiloco.config import ConfigError, migrate, resolver
from ddiloco.loop import place
from tests.config.spellings import imitate_programs, parse  # noqa: F401
from tests.configs import STRICT_GUARD


def get_guard(config):
  return {name: getattr(config.sync, name) for name in STRICT_GUARD}


def start(*keys, stored=None):
  words = ["--config=quickstart", *(f"--config.{x}" for x in keys)]
  return parse(words, stored) if stored else parse(words)


def test_a_new_run_is_not_strict():
  for config in start(), place.new_config({}):
    assert get_guard(config) == {"outlier_factor": 1000, "peer_factor": 0}


def test_a_run_of_format_17_stays_strict_unless_the_keys_are_given():
  began = start().with_keys("sync", **STRICT_GUARD)
  stored = resolver.StoredRun(began, began, 17)
  assert get_guard(start(stored=stored)) == STRICT_GUARD
  keys = "sync.outlier_factor=1000", "sync.peer_factor=0"
  assert get_guard(start(*keys, stored=stored)) == get_guard(start())


def test_a_release_without_the_peer_factor_was_strict():
  values = start().to_dict()
  del values["sync"]["peer_factor"]
  assert migrate.from_stored(values).sync.peer_factor == 3


def test_a_factor_below_one_is_refused():
  with pytest.raises(ConfigError, match=r"sync\.peer_factor"):
    start("sync.peer_factor=0.5")
