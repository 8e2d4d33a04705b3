"""Records which keys of a `ConfigDict` are assigned, for the recipe.

Configs begin with every key at its default, so a value alone does not show
whether the user set it: `config.outer.momentum = 0.0` changes nothing. A
tracked config remembers the assignment, and `to_dict` reports it in the key
`recipe_keeps`.
"""

import contextlib
import functools
from collections.abc import Iterator, Mapping
from typing import Any

from ml_collections import ConfigDict, FrozenConfigDict

from ddiloco.config import _recipe, _recipe_rule

# Attributes of a ConfigDict. Its own __setattr__ would make keys of them.
_ASSIGNED, _FALLBACKS = "_ddiloco_assigned", "_ddiloco_fallbacks"
_PLAIN = dict(vars(ConfigDict))


def _assigned(group: ConfigDict) -> frozenset[str]:
  names: frozenset[str] = vars(group).get(_ASSIGNED, frozenset())
  return names


def _copy_records(source: Mapping[str, Any], target: ConfigDict) -> None:
  names = source.keys() & {_ASSIGNED, _FALLBACKS}
  vars(target).update({name: source[name] for name in names})


def _set_item(self: ConfigDict, key: str, value: Any) -> None:
  existed = key in self
  if isinstance(value, ConfigDict) and isinstance(self.get(key), _Tracked):
    # A group can be replaced only by one of its own class.
    value = value if can_track(value) else ConfigDict(value)
    _make_tracked(value)
  _PLAIN["__setitem__"](self, key, value)
  if existed:
    vars(self)[_ASSIGNED] = _assigned(self) | {key}


def _set_state(self: ConfigDict, state: Mapping[str, Any]) -> None:
  _PLAIN["__setstate__"](self, state)
  _copy_records(state, self)


def _resolved_copy(self: ConfigDict, visit_map: Any = None) -> ConfigDict:
  copy = _PLAIN["copy_and_resolve_references"](self, visit_map)
  _copy_records(vars(self), copy)
  return copy


_RECORDING = {
  "__setitem__": _set_item,
  "__setstate__": _set_state,
  "copy_and_resolve_references": _resolved_copy,
}


class _Tracked(ConfigDict):  # type: ignore[misc]
  """A config, or one of its groups, that records assignments."""

  __setitem__ = _set_item
  __setstate__ = _set_state
  copy_and_resolve_references = _resolved_copy

  def __eq__(self, other: object) -> bool:
    """Compares as a plain `ConfigDict` does, also with a plain one."""
    return isinstance(other, ConfigDict) and all(
      getattr(self, name) == getattr(other, name)
      for name in ("_fields", "is_locked", "is_type_safe")
    )

  __hash__ = None  # type: ignore[assignment]

  def to_dict(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
    """The plain values; with the recipe, also which of its keys were set."""
    values: dict[str, Any] = super().to_dict(*args, **kwargs)
    keeps = values.get("recipe_keeps", "")
    if str(values.get("recipe")).lower() != "auto" or type(keeps) is not str:
      return values
    assigned, fallbacks = keeps.split(), []
    for key in _recipe_rule.KEYS:
      group_name, _, name = key.partition(".")
      if not isinstance(group := self.get(group_name), ConfigDict):
        continue
      if name in _assigned(group):
        assigned.append(key)
      elif name in vars(group).get(_FALLBACKS, ()):
        fallbacks.append([key, group[name]])
    values["recipe_keeps"] = " ".join(assigned)
    if fallbacks:
      values[_recipe.FALLBACKS] = fallbacks
    return values


@functools.cache
def _tracked_class(kind: type) -> type:
  if kind is ConfigDict:
    return _Tracked
  return type(kind.__name__, (_Tracked, kind), {})


def can_track(config: object) -> bool:
  """Whether this is a `ConfigDict` that can change."""
  is_frozen = isinstance(config, FrozenConfigDict)
  return isinstance(config, ConfigDict) and not is_frozen


def track(config: ConfigDict) -> None:
  """Makes a config record assignments from now on.

  It changes in place, because a config file may hold references into it.
  """
  names = {key.partition(".")[0] for key in _recipe_rule.KEYS}
  for part in (config, *map(config.get, names)):
    if can_track(part):
      _make_tracked(part)


def _make_tracked(part: ConfigDict) -> None:
  if not isinstance(part, _Tracked):
    kind: type = type(part)
    object.__setattr__(part, "__class__", _tracked_class(kind))


@contextlib.contextmanager
def recording() -> Iterator[None]:
  """Makes every `ConfigDict` record assignments, while a config file runs.

  A file may build its own `ConfigDict`, which cannot be tracked until the file
  has returned it.
  """
  before = {name: vars(ConfigDict)[name] for name in _RECORDING}
  try:
    for name, method in _RECORDING.items():
      setattr(ConfigDict, name, method)
    yield
  finally:
    for name, method in before.items():
      setattr(ConfigDict, name, method)


def set_default_recipe(config: ConfigDict, recipe: str) -> None:
  """Sets `recipe`, unless it has been assigned. This is no assignment."""
  if "recipe" not in _assigned(config):
    with config.unlocked():
      _PLAIN["__setitem__"](config, "recipe", recipe)


def set_fallbacks(config: ConfigDict, values: Mapping[str, Any]) -> None:
  """Sets dotted keys to values that the recipe may replace."""
  for key, value in values.items():
    group_name, _, name = key.partition(".")
    group = config[group_name]
    _PLAIN["__setitem__"](group, name, value)
    vars(group)[_FALLBACKS] = {*vars(group).get(_FALLBACKS, ()), name}
