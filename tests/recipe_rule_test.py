"""The recipe's rule gives the values that the manual states."""

import pathlib

import pytest

from ddiloco import configs
from ddiloco.config import from_dict
from ddiloco.config._recipe import resolve

SETTINGS = pathlib.Path(__file__).parents[1] / "docs/how-to/settings.md"


def resolved(name, keys=()):
  config = configs.get(name)
  config.update_from_flattened_dict(dict(keys))
  return from_dict(config.to_dict())


def test_the_manual_shows_what_the_quickstart_prints():
  for line in resolve.described(resolved("quickstart")).splitlines():
    assert f"    {line}\n" in SETTINGS.read_text("utf-8")


@pytest.mark.parametrize(
  "merges, momentum, rate, b1",
  [
    (1, 0.0, 1.0, 0.5),
    (16, 0.5, 1.0, 0.541),
    (256, 0.75, 0.625, 0.885),
    (1_000_000, 0.9, 0.25, 0.9),
  ],
)
def test_longer_runs_get_more_momentum(merges, momentum, rate, b1):
  length = {"stop.tokens": 0, "stop.rounds": 24 * merges}
  config = resolved("quickstart", length)
  assert config.outer.spectral
  assert (config.outer.momentum, config.outer.learning_rate) == (momentum, rate)
  assert config.inner.b1 == b1


def test_the_learning_rate_follows_a_momentum_that_is_set():
  config = resolved("quickstart", {"outer.momentum": 0.8})
  assert config.outer.learning_rate == 0.5


def test_the_flagship_has_momentum_and_the_usual_betas():
  config = resolved("flagship")
  assert (config.outer.momentum, config.outer.learning_rate) == (0.791, 0.521)
  assert (config.inner.b1, config.inner.b2) == (0.9, 0.95)


@pytest.mark.parametrize(
  "keys, chosen",
  [
    ({"init.path": "released"}, set()),
    ({"merge.rule": "average"}, {"inner.b1", "inner.b2"}),
  ],
)
def test_what_was_not_measured_keeps_its_defaults(keys, chosen):
  assert resolve.choices(resolved("quickstart", keys)).keys() == chosen
