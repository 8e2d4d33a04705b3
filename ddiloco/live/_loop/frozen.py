"""Tells a loop whose frozen weights are not those of its run.

The exchange does not store frozen weights, so it holds their checksums instead.
A difference is a warning and no error, because a loop may train its frozen
leaves locally, and then restarts with other values than it began with.

Buffers, and Keras' weights that are not trainable, have checksums too. Only
training shows which of them are constant. So a difference is reported after
eight steps, and only if those have not changed the buffer.
"""

import pathlib
import re
from collections.abc import Callable, Mapping, Sequence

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
_BUFFER_STEPS = 8
_STATISTIC = re.compile(r"(running|moving|renorm)_\w+|num_batches_tracked")


def is_statistic(path: str) -> bool:
  """Whether PyTorch or Keras gives this name to a running statistic."""
  return bool(_STATISTIC.fullmatch(path.rpartition("/")[2]))


class BufferCheck:
  """Warns of buffers that differ from the run's, and stay as they are."""

  def __init__(
    self, learner: int, suspects: Checksums, rehash: Callable[[], Checksums]
  ) -> None:
    """Takes the checksums of the buffers that differed at the join."""
    self._learner, self._suspects, self._rehash = learner, suspects, rehash
    self._steps = 0

  def count_step(self) -> None:
    """Decides once there were enough steps."""
    self._steps += 1
    if self._steps == _BUFFER_STEPS and (suspects := self._suspects):
      now = self._rehash()
      _warn(self._learner, [x for x in suspects if now.get(x) == suspects[x]])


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
  exchange: Exchange,
  folder: pathlib.Path | None,
  learner: int,
  own: Checksums,
  hash_buffers: Callable[[], Checksums] = dict,
) -> BufferCheck:
  """Warns if a loop's checksums differ from the run's, which must exist.

  A run without checksums gets those of the values in the workdir's `folder`.
  They may be older than this loop, and are what `load_params` returns. Without
  a folder, it gets the loop's own. The result completes the check of buffers.
  """
  if not (buffers := hash_buffers()) and not own:
    return BufferCheck(learner, {}, hash_buffers)
  if (recorded := read(exchange)) is None:
    first = {**buffers, **own}
    try:
      if folder and own:
        first |= initial.read_checksums(folder, list(own))
    except ConfigError as error:
      logger.warning(
        "this loop's frozen parameters become the run's: %s", error
      )
    exchange.put_if_absent(keys.FROZEN, wire.frame(_KIND, first), durable=True)
    recorded = read(exchange)
  _warn(learner, _list_differences(recorded or {}, own))
  suspects = {x: buffers[x] for x in _list_differences(recorded or {}, buffers)}
  return BufferCheck(learner, suspects, hash_buffers)


def _warn(learner: int, paths: Sequence[str]) -> None:
  if paths:
    logger.warning(
      "learner %d has other frozen parameters than the run: %s. It keeps its "
      "own, and its updates are merged with those of learners that have the "
      "run's. Unless your loop trains these leaves itself, stop it and load "
      "the weights that the run began with.",
      learner,
      format_paths(paths),
    )


def check_loaded(
  recorded: Checksums, tensors: Mapping[str, np.ndarray], workdir: object
) -> None:
  """Warns if the frozen tensors from a workdir are not the run's."""
  loaded = {path: hash_on_host(tensor) for path, tensor in tensors.items()}
  if paths := _list_differences(recorded, loaded):
    logger.warning(
      "the workdir %s has other frozen parameters than the run's record: %s. "
      "Pass those that the run was trained with as `like`.",
      workdir,
      format_paths(paths),
    )


def _list_differences(recorded: Checksums, other: Checksums) -> list[str]:
  return [x for x in sorted(other) if recorded.get(x, other[x]) != other[x]]


def format_paths(paths: Sequence[str]) -> str:
  """Returns the first few paths, for a message."""
  more = f" and {len(paths) - _NAMED} more" if len(paths) > _NAMED else ""
  return ", ".join(map(repr, paths[:_NAMED])) + more
