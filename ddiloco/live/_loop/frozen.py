"""Tells a loop whose frozen weights are not those of its run.

The exchange does not store frozen weights, so it holds their checksums instead.
A difference is a warning and no error, because a loop may train its frozen
leaves locally, and then restarts with other values than it began with.
"""

import pathlib
from collections.abc import Mapping

import numpy as np

from ddiloco.config import ConfigError
from ddiloco.engine._streaming.device_sums import hash_on_host
from ddiloco.engine.ports import Exchange
from ddiloco.live._loop import initial
from ddiloco.live.log import logger
from ddiloco.protocol import keys, wire

Checksums = Mapping[str, int]  # by path
_KIND = "frozen"
_NAMED = 8  # paths that a message names


def read(exchange: Exchange) -> Checksums | None:
  """The run's checksums; None if it has none, and empty if they are damaged."""
  if (item := exchange.get(keys.FROZEN)) is None:
    return None
  try:
    recorded: Checksums = wire.unframe(_KIND, item.value, dict[str, int])
  except ValueError as error:
    logger.warning(
      "frozen parameters are not checked, because %s is damaged: %s. Delete it "
      "from the exchange, and the next loop that joins writes it again.",
      keys.FROZEN,
      error,
    )
    return {}
  return recorded


def check_loop(
  exchange: Exchange, folder: pathlib.Path | None, learner: int, own: Checksums
) -> None:
  """Warns if a loop's checksums differ from the run's, which must exist.

  A run without checksums gets those of the values in the workdir's `folder`.
  They may be older than this loop, and are what `load_params` returns. Without
  a folder, it gets the loop's own.
  """
  if (recorded := read(exchange)) is None:
    try:
      first = initial.read_checksums(folder, list(own)) if folder else dict(own)
    except ConfigError as error:
      logger.warning(
        "this loop's frozen parameters become the run's: %s", error
      )
      first = dict(own)
    exchange.put_if_absent(keys.FROZEN, wire.frame(_KIND, first), durable=True)
    recorded = read(exchange)
  if paths := _name_differences(recorded or {}, own):
    logger.warning(
      "learner %d has other frozen parameters than the run: %s. It keeps its "
      "own, and its updates are merged with those of learners that have the "
      "run's. Unless your loop trains these leaves itself, stop it and load "
      "the weights that the run began with.",
      learner,
      paths,
    )


def check_loaded(
  recorded: Checksums, tensors: Mapping[str, np.ndarray], workdir: object
) -> None:
  """Warns if the frozen tensors from a workdir are not the run's."""
  loaded = {path: hash_on_host(tensor) for path, tensor in tensors.items()}
  if paths := _name_differences(recorded, loaded):
    logger.warning(
      "the workdir %s has other frozen parameters than the run's record: %s. "
      "Pass those that the run was trained with as `like`.",
      workdir,
      paths,
    )


def _name_differences(recorded: Checksums, other: Checksums) -> str:
  """The paths whose checksums differ, for a message; empty if none does."""
  paths = [x for x in sorted(other) if recorded.get(x, other[x]) != other[x]]
  more = f" and {len(paths) - _NAMED} more" if len(paths) > _NAMED else ""
  return ", ".join(map(repr, paths[:_NAMED])) + more
