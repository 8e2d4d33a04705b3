"""Loads the outer optimizer, and reads the figures that it reports."""

import functools
from collections.abc import Iterator

import jax
import numpy as np
import optax

from ddiloco.algo import outer
from ddiloco.config import Config, ConfigError, OuterConfig, _functions
from ddiloco.engine._user_code import adapting
from ddiloco.engine._user_code.importing import load_function

# The paths of a dict of figures in a state that is a NamedTuple or a dict.
_FIGURES = jax.tree_util.GetAttrKey("figures"), jax.tree_util.DictKey("figures")


def load(config: Config) -> optax.GradientTransformationExtraArgs:
  """Returns a config's outer optimizer; raises `ConfigError`."""
  return make(config.outer, dump_options(config))


def dump_options(config: Config) -> str:
  """Returns the optimizer's options. Built-in ones have none to differ by."""
  is_own = _functions.is_function(config.outer.name)
  return adapting.dump_options(config) if is_own else adapting.NO_OPTIONS


@functools.cache  # One object for all, as for codecs.
def make(
  group: OuterConfig, options: str, /
) -> optax.GradientTransformationExtraArgs:
  """Returns the optimizer that `outer.name` names; raises `ConfigError`."""
  if not _functions.is_function(group.name):
    return outer.make_outer(group)
  factory = load_function("outer.name", group.name)
  try:
    transformation = adapting.call_with_options(factory, options, group)
    if not isinstance(transformation, optax.GradientTransformation):
      raise TypeError(f"it returns {type(transformation).__name__}")
  except Exception as error:  # a user's function may raise anything
    raise ConfigError(
      f"outer.name = {group.name!r}: {type(error).__name__}: {error}. It "
      "takes the outer group of the config, and config.options if it requires "
      "a second argument, and returns an optax.GradientTransformation."
    ) from error
  return outer.make_outer(group, transformation)


def read_figures(state: optax.OptState) -> Iterator[tuple[str, float]]:
  """Yields the name and the mean of each entry in a state's `figures`."""
  for path, leaf in jax.tree.leaves_with_path(state):
    is_entry = len(path) > 1 and isinstance(path[-1], jax.tree_util.DictKey)
    if is_entry and path[-2] in _FIGURES and np.size(leaf):
      with np.errstate(all="ignore"):
        mean = np.asarray(leaf).real.astype(np.float64).mean()
      yield str(path[-1].key), float(mean)
