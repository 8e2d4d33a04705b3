"""Checks a resume on the user's machine, without writing to the run.

The request for the config's changes is left to the syncer, which makes it after
it has accepted the config and the data. The launcher could not withdraw a
request of its own: it may have exited long before a machine refuses the resume.
"""

from ddiloco.config import Config
from ddiloco.engine._run import steering
from ddiloco.engine.ports import Call, drive
from ddiloco.engine.sealing import SealedExchange
from ddiloco.live import workdir as workdir_lib


def check_changes(exchange: SealedExchange, config: Config) -> list[str]:
  """Returns sentences about the config's values that steering overrides.

  Raises `ConfigError` if the syncer could not request the config's changes.
  """
  newest = workdir_lib.read_newest(exchange, config)
  first, _ = workdir_lib.read_start(exchange)
  if newest is None or first.genesis is None:
    return []

  def without_writing(call: Call) -> object:
    return True if call.method == "put_if_absent" else call.on(exchange)

  job = steering.resume(config, first.genesis, newest, nonce="")
  return steering.overridden(config, drive(job, without_writing))
