"""Undoes what a launcher has written for a resume that is then refused.

The launcher requests a config's changes before it starts any process, so that
learners use them from their first step. Only those processes open the data, and
they may refuse it.
"""

import contextlib
import pathlib

from ddiloco.config import Config
from ddiloco.engine.ports import ExchangeError
from ddiloco.engine.records import read_record
from ddiloco.engine.sealing import SealedExchange
from ddiloco.live import workdir as workdir_lib
from ddiloco.protocol import keys, messages
from ddiloco.report.workdir import RESOLVED

_REQUESTS = keys.change_request(0).rstrip("0")


class BeforeResume:
  """A stopped run, before its launcher has written anything."""

  def __init__(
    self, exchange: SealedExchange, config: Config, workdir: pathlib.Path
  ) -> None:
    """Notes the newest commit, the requests and the workdir's config."""
    self._exchange, self._config = exchange, config
    self._path = workdir / RESOLVED
    self._stored = self._path.read_bytes() if self._path.exists() else None
    self._commit = workdir_lib.read_newest(exchange, config)
    self._requests = set(exchange.list(_REQUESTS))

  def restore(self) -> None:
    """Withdraws the resume's request and config, once its processes have ended.

    Both stay if the run has advanced, a syncer may have read the request, or a
    later request builds on it. The next resume then requests its own values.
    """
    with contextlib.suppress(ExchangeError):
      if self._withdraw() and self._stored is not None:
        temporary = self._path.with_suffix(".restored")
        temporary.write_bytes(self._stored)
        temporary.replace(self._path)

  def _withdraw(self) -> bool:
    exchange = self._exchange
    lease = read_record(messages.Lease, exchange.get(keys.lease(0)))
    newest = workdir_lib.read_newest(exchange, self._config)
    if (lease and lease.pid) or newest != self._commit:
      return False
    added = sorted(set(exchange.list(_REQUESTS)) - self._requests)
    for key in added:
      request = read_record(messages.ChangeRequest, exchange.get(key))
      if request is None or request.source != "resume":
        return False
    for key in reversed(added):
      exchange.delete(key)
    return True
