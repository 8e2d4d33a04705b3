"""Previews what a launch will train, and refuses a wasteful new run."""

import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING

from absl import flags

from ddiloco.config import Config, ConfigError
from ddiloco.live.log import logger
from ddiloco.live.run import stored_run
from ddiloco.planning.chips import Slice
from ddiloco.store.interface import ExchangeError

from . import common

if TYPE_CHECKING:  # It imports JAX.
  from ddiloco.cluster.gcloud.preview import Preview

CHECK_DATA = flags.DEFINE_boolean(
  "check_data",
  True,
  "Count the corpus, and refuse a new run if it cannot be reached from here. "
  "Give --nocheck_data if only the run's machines can read it.",
)

# The seconds that a bucket gets to answer. A dry run needs no cloud account.
_WAIT_S, _DRY_WAIT_S = 60.0, 5.0
_REFUSED = "nothing was created."
_UNREACHABLE = (
  "The corpus cannot be read from here: {}. If only the run's machines can "
  "read it, add --nocheck_data."
)


def make(
  config: Config, islands: Sequence[Slice], *, is_dry: bool
) -> "Preview":
  """The preview of a launch on these islands."""
  from ddiloco.cluster.gcloud import preview  # imports JAX

  wait_s = _DRY_WAIT_S if is_dry else _WAIT_S
  return preview.make_preview(
    config, islands, wait_s, checks_data=CHECK_DATA.value
  )


def refuse_mistakes(preview: "Preview", *, is_dry: bool) -> None:
  """Raises `ConfigError` for a preview's mistakes, unless the run exists.

  A corpus that cannot be reached is one of them. If that may be due to an
  outage or to missing rights, it refuses only the real start of a run that is
  known to be new. It contacts the exchange only if it may refuse.
  """
  mistakes, obstacle = list(preview.mistakes), preview.obstacle
  unreachable = _UNREACHABLE.format(obstacle.reason) if obstacle else ""
  if obstacle and obstacle.is_certain:
    mistakes.append(unreachable)
  elif obstacle:
    if not is_dry and _has_begun(_WAIT_S) is False:
      raise ConfigError(" ".join([_REFUSED, *mistakes, unreachable]))
    logger.warning(
      "%s A real start of a new run is refused for this." if is_dry else "%s",
      unreachable,
    )
  if not mistakes:
    return
  has_begun = _has_begun(_DRY_WAIT_S if is_dry else _WAIT_S)
  if has_begun is None:
    mistakes.append(
      "A run that has begun would not be refused, but --exchange could not be "
      "read."
    )
  if not has_begun:
    raise ConfigError(" ".join([_REFUSED, *mistakes]))


def _has_begun(wait_s: float) -> bool | None:
  """Whether the exchange holds a run; None if it cannot be read."""
  try:
    exchange = common.open_exchange_at(common.EXCHANGE.value, deadline_s=wait_s)
    with contextlib.closing(exchange):
      return stored_run.has_run(exchange)
  except ConfigError, ExchangeError:
    return None
