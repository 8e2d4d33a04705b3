"""Deletes the arrays that only a run in progress needs.

A running syncer keeps earlier versions, encoded steps and merged updates for
learners that are behind, and for repairs. They can be several times as large as
the last version, whose parameters and outer state are all that an export or a
resume reads. So can its restore points. A replay needs only the event logs.
"""

import contextlib
import pathlib

from ddiloco.engine import startup
from ddiloco.engine.ports import run_calls
from ddiloco.live.run import exchanges, stored_run
from ddiloco.live.run import workdir as workdir_lib
from ddiloco.protocol import keys
from ddiloco.protocol.schedule import make_schedule


def prune(workdir: pathlib.Path) -> None:
  """Keeps only a finished run's last version, if that is stored in full."""
  url = workdir_lib.exchange_url(workdir, "")
  with contextlib.closing(exchanges.open_exchange(url)) as store:
    _, config = stored_run.read_start(store)
    newest = run_calls(startup.find_newest(make_schedule(config.sync)), store)
    needed = {
      name(ref.version, p, ref.epoch)
      for p, ref in enumerate(newest.commit.fragments)
      for name in (keys.params, keys.outer_state)
    }
    stored = store.list(keys.STATES)
    if not needed.issubset(stored):
      return
    for key in (x for x in stored if x not in needed):
      store.delete(key)
    store.delete_prefix(keys.ANSWERS)
    store.delete_prefix(keys.RESTORE_POINTS)
