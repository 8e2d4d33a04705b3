"""Jobs whose result has a type. `ports` describes how jobs are driven."""

from collections.abc import Callable, Generator
from typing import Any, TypeVar

from ddiloco.engine.ports import (
  Await,
  Beside,
  Call,
  ExchangeError,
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


def intercept(
  job: Job[_T], answer: Callable[[Request], Job[object]], reply: object = None
) -> Job[_T]:
  """Runs a job, and lets `answer` change or answer each of its requests.

  If the job has begun already, `reply` is the answer to its last request.
  """
  try:
    request = job.send(reply)
    while True:
      try:
        reply = yield from answer(request)
      except ExchangeError as error:
        request = job.throw(error)
      else:
        request = job.send(reply)
  except StopIteration as stop:
    result: _T = stop.value
    return result
