"""Jobs whose result has a type. `ports` describes how jobs are driven."""

from collections.abc import Generator
from typing import Any, TypeVar

from ddiloco.engine.ports import (
  Await,
  Beside,
  Call,
  Pause,
  Ready,
  Tell,
  Together,
)

_T = TypeVar("_T")

Request = Call | Together | Ready | Pause | Await | Tell | Beside
# A generator has one type for all replies, so a bare `yield` is untyped. The
# functions of `store` give each operation's reply its own type.
Job = Generator[Request, Any, _T]
