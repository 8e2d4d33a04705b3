"""Runs a program's evaluation in parts, between which an island trains."""

import json
from collections.abc import Callable, Generator, Mapping
from typing import Literal, Protocol, SupportsFloat, cast, runtime_checkable

from ddiloco.engine.ports import Params

Action = Literal["begin", "begin final", "continue", "cancel"]
Measured = Mapping[str, SupportsFloat | str]
Parts = Generator[None, None, Measured]


class _Evaluates(Protocol):
  def evaluate(self, params: Params) -> Measured: ...


@runtime_checkable
class _EvaluatesInParts(Protocol):
  def evaluate_in_parts(self, params: Params) -> Parts: ...


def can_evaluate(program: object) -> bool:
  """Whether a program has the optional method `evaluate`."""
  return callable(getattr(program, "evaluate", None))


class Measurement:
  """The evaluation that is in progress in one process of an island."""

  def __init__(self, program: object) -> None:
    self._program = program
    self._parts: Parts | None = None

  def perform(self, action: Action, merged: Callable[[], Params]) -> str | None:
    """Computes one part, and waits for it.

    Returns:
      The measurements as JSON after the last part, and None before.

    Raises:
      ValueError: the program has failed, which must not end the training.
    """
    try:
      if action == "continue":
        return self._continue()
      self._parts = None  # frees its parameters
      if action != "cancel":
        self._parts = self._measure(merged(), whole=action == "begin final")
    except Exception as error:  # A user's program may raise anything.
      self._parts = None
      raise ValueError(f"{type(error).__name__}: {error}") from error
    return None

  def _continue(self) -> str | None:
    assert self._parts is not None
    try:
      next(self._parts)
    except StopIteration as end:
      self._parts = None
      return json.dumps(
        {k: x if isinstance(x, str) else float(x) for k, x in end.value.items()}
      )
    return None

  def _measure(self, params: Params, *, whole: bool) -> Parts:
    # By its class: a wrapper that delegates may have an `evaluate` of its own.
    if whole or not issubclass(type(self._program), _EvaluatesInParts):
      return cast(_Evaluates, self._program).evaluate(params)
    program = cast(_EvaluatesInParts, self._program)
    return (yield from program.evaluate_in_parts(params))
