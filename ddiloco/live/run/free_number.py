"""Finds a number for a learner that was given none.

This comes before JAX: a learner's devices and data depend on its number.

A learner without an ID takes the lowest unused one from `learners.count`
upwards, and a lower one only if none is left.
"""

import math
import os
import socket
import time

from ddiloco import config as config_lib
from ddiloco.config import Config, ConfigError
from ddiloco.engine.actor import _WAITING_FOR_RUN, no_run
from ddiloco.engine.data import claims
from ddiloco.engine.ports import run_calls
from ddiloco.live.log import logger
from ddiloco.live.run import stored_run
from ddiloco.live.run.monitor import Monitor
from ddiloco.protocol import keys, messages
from ddiloco.protocol.messages import Member
from ddiloco.report.peers import make_nonce
from ddiloco.store import errors
from ddiloco.store.sealing import SealedExchange

_LOOK_EVERY_S = 0.1


def _has_run(exchange: SealedExchange, deadline_s: float) -> bool:
  """Whether there is a run; until the deadline, an outage is waited out."""
  while True:
    try:
      return stored_run.has_run(exchange)
    except ConfigError as error:
      if not errors.is_outage(error) or time.monotonic() > deadline_s:
        raise
      logger.warning("the exchange is unreachable: %s", error.__cause__)
      time.sleep(_LOOK_EVERY_S)


def claim(config: Config, exchange: SealedExchange) -> Member:
  """Claims the first life of a number that has had none; waits for the run.

  `ConfigError`: no run, one of another config, or no number is left.
  """
  wait_s = (
    math.inf if config.live._waits_for_run else config.live.start_deadline_s
  )
  deadline_s = time.monotonic() + wait_s
  if not _has_run(exchange, deadline_s):
    logger.info(_WAITING_FOR_RUN, exchange.url)
  while not _has_run(exchange, deadline_s):
    if time.monotonic() > deadline_s:
      raise no_run(config.live, exchange.url)
    time.sleep(_LOOK_EVERY_S)
  first, started_with = stored_run.read_start(exchange)
  config_lib.check_resumable(started_with, config)
  who = make_nonce(), socket.gethostname(), os.getpid()
  count, refusal = config.learners.count, None
  claimed = keys.newest_lives(exchange.list(keys.MEMBERS))
  shared = run_calls(claims.is_shared(config, first.genesis), exchange)
  numbers = config._learner_ids if shared else config.data.shards
  # Planned ones come last: a launcher may be about to start them.
  for learner in (*range(count, numbers), *range(count)):
    if learner in claimed:
      continue
    try:
      config_lib.check_learner(config, learner)
    except ConfigError as error:
      refusal = refusal or error
      continue
    member = Member(first.run_id, learner, 1, *who)
    # Of two who want the same number one is told that it lost.
    data = messages.encode(member)
    if exchange.put_if_absent(keys.member(learner, 1), data):
      logger.info(
        "this is learner %d; to come back as the same one, add --learner=%d",
        learner,
        learner,
      )
      return member
  raise refusal or _none_left(config, exchange)


def _none_left(config: Config, exchange: SealedExchange) -> ConfigError:
  monitor = Monitor(exchange, config)
  monitor.poll()
  members = monitor.view.members.items()
  left = ", ".join(str(learner) for learner, member in members if member.left)
  return ConfigError(
    "no learner ID is free: each of the run's data.shards = "
    f"{config.data.shards} shards has had a learner, and their number cannot "
    "change. Reuse the ID of a learner that is gone, with "
    "--learner=N" + (f"; these have left: {left}." if left else ".")
  )
