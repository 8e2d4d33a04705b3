"""Imports the functions that a config names, and decides who may name them.

Importing a module runs it, and anybody with access to an exchange may have
written the config in it. So whoever takes a name from an exchange calls
`require_consent` before that name is imported or written to a workdir.

Without the run's workdir or config, these commands must be allowed to import:

- `ddiloco learner`, `export`, `restore` and `ddiloco.join`: all functions,
  because their names are written to your workdir.
- `ddiloco replay`: all functions but `live.metrics`; with `--decisions_only`,
  only `codec.up`.
- `ddiloco steer`: all functions, if it must build the program to check the
  change.
- `ddiloco.load_params`: `codec.down`.
- `ddiloco status`, `report`, `doctor`: nothing, because they import nothing.

The other commands never take their config from an exchange. A syncer refuses a
steering request for a function that it may not import, and a learner stops if a
commit announces one.
"""

import annotationlib
import contextlib
import inspect
import os
import shlex
import traceback
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from ddiloco import _shipped
from ddiloco.config import OWN_LOOP, Config, ConfigError, values

ALLOW_VARIABLE = "DDILOCO_ALLOW_IMPORT"
_CONFINED_VARIABLE = "DDILOCO_CONFINED"
# The functions that come with ddiloco, for the keys that they are meant for. A
# prefix would also admit functions that were never meant to be named.
_SHIPPED: Mapping[str, tuple[str, ...]] = {
  "program": (
    Config().program,
    OWN_LOOP,
    "ddiloco._rehearsal.program:build",
    "experiments.byo_flax.model:build",
    "experiments.byo_jax.model:build",
    "experiments.perf.sleeping:build",
  ),
  "data.source": (
    "experiments.finetune.data:replies",
    "experiments.perf.corpus:documents",
    "experiments.vqa.data:open_data",
  ),
  "outer.name": ("experiments.heloco:make",),
}
_SHOWN_MAX = 200  # characters of a name from an exchange


def not_allowed(found: Mapping[str, str], *own: Config) -> dict[str, str]:
  """Those of these functions that the user has not allowed, by their keys."""
  allowed = {
    *_listed(),
    *(x for c in own for x in values.named_functions(c).values()),
  }
  return {
    key: name[:_SHOWN_MAX]
    for key, name in found.items()
    if name not in allowed and name not in _SHIPPED.get(key, ())
  }


def _listed() -> list[str]:
  return os.environ.get(ALLOW_VARIABLE, "").replace(",", " ").split()


def require_consent(found: Mapping[str, str], *own: Config, how: str) -> None:
  """Raises `ConfigError` unless the user allows these functions' import.

  Args:
    found: the functions that were read from an exchange, by their keys.
    *own: the user's configs. Whatever they name is allowed.
    how: how to give this command a config that names them, as an imperative.
  """
  if not (refused := not_allowed(found, *own)):
    return
  entries = " and ".join(f"{key} = {name!r}" for key, name in refused.items())
  names = dict.fromkeys(
    [*_listed(), *(repr(x)[1:-1] for x in refused.values())]
  )
  raise ConfigError(
    f"the exchange names {entries}. For safety, code that only the exchange "
    f"names is not imported. If you trust it, {how}, or set the environment "
    f"variable {ALLOW_VARIABLE}={shlex.quote(','.join(names))}"
  )


def confine_to(config: Config) -> dict[str, str]:
  """The variables for a child process that must not trust its workdir.

  Others may write to the folder that a script has joined, and the script's
  syncer reads its config there at every start. With these variables, it imports
  only what this config names, and loads no compiled program from there.
  """
  names = [*_listed(), *values.named_functions(config).values()]
  return {ALLOW_VARIABLE: ",".join(names), _CONFINED_VARIABLE: "1"}


def is_confined() -> bool:
  """Whether this process has the variables of `confine_to`."""
  return _CONFINED_VARIABLE in os.environ


def read_signature(
  function: Callable[..., object], *, follow_wrapped: bool = True
) -> inspect.Signature:
  """A function's signature, even if its annotations have undefined names."""
  return inspect.signature(
    function,
    follow_wrapped=follow_wrapped,
    annotation_format=annotationlib.Format.FORWARDREF,
  )


def load_function(key: str, value: str) -> Callable[..., Any]:
  """The function that a config's key names; raises `ConfigError`."""
  if is_confined():
    require_consent({key: value}, how="pass the same to ddiloco.join")
  module, _, name = value.partition(":")
  try:
    function: Callable[..., Any] = getattr(_shipped.import_module(module), name)
  except (ImportError, AttributeError, ValueError) as error:
    raise ConfigError(
      f"{key} = {value!r} cannot be loaded ({error}). Write it as "
      "'module:function', and run the command in the module's directory or "
      "install the module."
    ) from error
  return function


@contextlib.contextmanager
def blamed(
  key: str, value: str, contract: str, when: str = ""
) -> Iterator[None]:
  """Turns whatever a user's function raises into a `ConfigError`.

  Args:
    key: the key that names the function.
    value: its `module:function`.
    contract: what the function must be, as a sentence.
    when: what it was given, as in "on a tensor of shape (3,)".
  """
  try:
    yield
  except ConfigError:
    raise
  except Exception as error:
    cause = str(error).strip().partition("\n")[0].rstrip(".")
    if not isinstance(error, Misfit):
      cause = f"{type(error).__name__}: {cause}{_line_in(value, error)}"
    raise ConfigError(
      f"{key} = {value!r} fails{' ' if when else ''}{when}: {cause}. {contract}"
    ) from error


class Misfit(Exception):
  """A user's function returns something else than its interface says."""


def _line_in(value: str, error: Exception) -> str:
  """The place in the function's module at which an error was raised, if any."""
  module, place = value.partition(":")[0].rpartition(".")[2], ""
  for frame, line in traceback.walk_tb(error.__traceback__):
    if str(frame.f_globals.get("__name__")).rpartition(".")[2] == module:
      place = f" ({os.path.basename(frame.f_code.co_filename)}, line {line})"
  return place
