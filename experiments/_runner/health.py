"""Measures what the checks of updates have done in a finished run."""

import contextlib
import pathlib

from ddiloco.protocol.guard import conduct, findings
from ddiloco.protocol.schedule import make_schedule


def measure(workdir: pathlib.Path) -> dict[str, float]:
  """Returns the share of outliers, the exclusions, and if anybody is named."""
  # They import JAX, which a study's main process must not.
  from ddiloco.engine import startup
  from ddiloco.engine.ports import run_calls
  from ddiloco.live.run import stored_run
  from ddiloco.store.exchange import TensorStoreExchange
  from ddiloco.store.sealing import SealedExchange

  url = str(workdir / "exchange")
  store = SealedExchange(TensorStoreExchange(url), None, url)
  with contextlib.closing(store):
    _, config = stored_run.read_start(store)
    newest = run_calls(startup.find_newest(make_schedule(config.sync)), store)
  health, t = conduct.read(newest.commit), newest.commit.round
  refused = sum(x.refused for x in health.learners)
  judged = refused + sum(x.merged for x in health.learners)
  return {
    "refused": refused / max(judged, 1),
    "limited": sum(x.limited for x in health.learners) / max(judged, 1),
    "dismissed": sum(bool(x.dismissed_life) for x in health.learners),
    "excluded": sum(bool(x.excluded) for x in health.learners),
    "named": int(bool(findings.find(health, t, config.sync.interval_steps))),
  }
