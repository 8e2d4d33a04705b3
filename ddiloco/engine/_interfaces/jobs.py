"""Intercepts the requests of a job. `ports` describes how jobs are driven."""

from collections.abc import Callable
from typing import TypeVar

from ddiloco.engine._overlap import Overlap
from ddiloco.engine.ports import (
  Await,
  Beside,
  Call,
  ExchangeError,
  Job,
  Pause,
  Ready,
  Tell,
  Together,
)

_T = TypeVar("_T")

Request = Call | Together | Ready | Pause | Await | Tell | Beside | Overlap


def intercept(
  job: Job[_T], respond: Callable[[Request], Job[object]], reply: object = None
) -> Job[_T]:
  """Runs a job, and lets `respond` change or reply to each of its requests.

  If the job has begun already, `reply` is the reply to its last request.
  """
  try:
    request = job.send(reply)
    while True:
      try:
        reply = yield from respond(request)
      except ExchangeError as error:
        request = job.throw(error)
      else:
        request = job.send(reply)
  except StopIteration as stop:
    result: _T = stop.value
    return result
