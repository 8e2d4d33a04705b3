"""Tells launchers whether a finished run still needs an island."""

from ddiloco.config import Config
from ddiloco.engine.ports import Exchange, ExchangeError
from ddiloco.protocol._steering import course
from ddiloco.protocol.messages import Commit
from ddiloco.protocol.rules import rules_without_run
from ddiloco.report._log_files import island_results

# Enough for an island to restart, download the model and evaluate it.
PATIENCE_S = 3600.0
REMEDY = (
  "See the learners' logs. To measure it, start any learner of the run again, "
  "or run ddiloco evaluate --mesh=... on a machine with accelerators"
)


def is_awaited(
  exchange: Exchange, config: Config, newest: Commit | None
) -> bool:
  """Whether the islands are to measure the final loss, and have not yet."""
  if config.eval.where != "islands":
    return False
  if newest is None or not course.ended(rules_without_run(config), newest):
    return True
  try:
    return not island_results.has_result(exchange, newest.run_id, newest.round)
  except ExchangeError:
    return True
