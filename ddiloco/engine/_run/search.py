"""Runs the search for the newest commit as a job."""

import itertools

from ddiloco.engine._interfaces import store
from ddiloco.engine.ports import Job
from ddiloco.protocol import keys
from ddiloco.protocol._commits import search as search_lib
from ddiloco.protocol.messages import Commit
from ddiloco.protocol.schedule import Schedule


def first_round(first: Commit) -> int:
  """The round from which a run's commit keys have no gaps, by its commit 0."""
  origin = first.genesis.origin if first.genesis else None
  return origin.round if origin else 0


def newest_round(schedule: Schedule, known: int) -> Job[int]:
  """Returns the newest round; `known` is `first_round` or a later one."""
  search = search_lib.newest_round(schedule, known)
  rounds = next(search)
  while True:
    items = yield from store.get_all(map(keys.commit, rounds))
    try:
      rounds = search.send(list(itertools.compress(rounds, items)))
    except StopIteration as stop:
      return stop.value
