"""Estimates the host memory that a joined loop needs, and keeps it low.

The estimates include margins for fragments in progress: 3 bytes a parameter for
the learner, and 5 for the syncer. The syncer's is at least 48 bytes for each
parameter of the largest fragment, such as an embedding. The learner's includes
a copy of its weights, which it keeps while its last steps are merged. In a run
that is under way, a PyTorch learner keeps one more copy until its first step.
"""

import contextlib
import math
import pathlib
import re
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

import numpy as np

from ddiloco.config import Config, codecs
from ddiloco.live import cpu, memory
from ddiloco.live.log import logger
from ddiloco.loop.leaves import Leaves, dtype_of
from ddiloco.loop.observers import LoopStep, Observer
from ddiloco.loop.trees import Tree

_F32_BYTES = 4
# Bytes a parameter, for the fragments that a process is working on.
_LEARNER_MARGIN, _SYNCER_MARGIN = 3, 5
_ROUND_BYTES = 48  # that a syncer needs for each value of the round's fragment
_TRIMMED_FROM_BYTES = 1 << 27  # of a model; else new pages cost too much
_TRIMS_AN_INTERVAL = 8
_RELEASED_FROM_BYTES = 1 << 20
# A cgroup's limit and its anonymous memory, in version 2 and 1.
_CGROUP_FIELDS = ("memory.max", "anon"), ("memory.limit_in_bytes", "total_rss")


class Need(NamedTuple):
  """Bytes of host memory, in addition to what the loop itself uses."""

  learner: int
  syncer: int  # once it is active


class HeapTrimmer(Observer):
  """Returns the memory of replaced versions to the system, in a thread.

  Each thread has its own heap, so their holes add up to several copies of the
  model. `memory.spare` would avoid them, but slow the user's own allocations.
  """

  def __init__(self, model_bytes: int) -> None:
    self._is_needed = model_bytes >= _TRIMMED_FROM_BYTES
    self._round = 0
    # Starting a thread for each trim would wait until that thread runs.
    self._worker = ThreadPoolExecutor(1, "trimmer")
    self._trim: Future[None] | None = None

  def after_step(self, step: LoopStep) -> None:
    """See `Observer`."""
    t, interval = step.round, step.interval
    if not self._is_needed or _TRIMS_AN_INTERVAL * (t - self._round) < interval:
      return
    if self._trim is None or self._trim.done():
      self._round = t
      with contextlib.suppress(RuntimeError):  # Python is shutting down.
        self._trim = self._worker.submit(memory.release)

  def close(self, *, has_failed: bool) -> None:
    """See `Observer`."""
    self._worker.shutdown(wait=False)


def drain(fragments: list[bytes]) -> Iterator[bytes]:
  """Empties a list in order, and returns each item's memory to the system."""
  while fragments:
    is_large = len(fragments[0]) >= _RELEASED_FROM_BYTES
    yield fragments.pop(0)
    if is_large:  # Other threads have allocated it, so it would not be reused.
      memory.release()


def estimate_need(config: Config, tree: Tree, leaves: Leaves) -> Need:
  """Returns the approximate peaks of a learner and of its syncer."""
  homes = tree.homes(leaves)
  learner = size = 0
  for name in tree.merged:
    count = math.prod(tree.shapes[name])
    devices: set[Any] = homes[name].device_set  # JAX ships no type for them.
    is_on_host = all(device.platform == "cpu" for device in devices)
    # Arrays on an accelerator pass through the host when the learner joins.
    copies = 2 if is_on_host else 1
    learner += count * (copies * _F32_BYTES + _LEARNER_MARGIN)
    # The last step's copy of an f32 leaf is its second one, but not otherwise.
    if is_on_host and (dtype := dtype_of(leaves[name])) != np.float32:
      learner += count * dtype.itemsize
    size += count
  outer, codec = config.outer, config.codec
  has_residual = codec.down != codecs.NONE and codec.down_error_feedback
  moments = 2 if outer.name == "adam" else bool(outer.momentum)
  share = size // config.syncer.shards
  largest = size // config.sync.num_fragments
  if config.sync.fragmentation != "balanced_sub_tensor":
    largest = max(largest, *(math.prod(tree.shapes[x]) for x in tree.merged))
  margin = max(share * _SYNCER_MARGIN, largest * _ROUND_BYTES)
  state = share * (1 + has_residual + moments) * _F32_BYTES
  return Need(learner, state + margin)


def measure_available(root: pathlib.Path = pathlib.Path("/")) -> int | None:
  """Returns the bytes that this process can still get; None if unknown."""
  found = []
  with contextlib.suppress(OSError, ValueError):
    found.append(1024 * _read_field(root / "proc/meminfo", "MemAvailable:"))
    found += _measure_groups(root)
  return min(found, default=None)


def _measure_groups(root: pathlib.Path) -> Iterator[int]:
  """Yields what the limits of a cgroup and of its parents leave."""
  for folder in cpu.list_cgroups("memory", root):
    for limit, used in _CGROUP_FIELDS:
      with contextlib.suppress(OSError, ValueError):  # It has no limit.
        most = int((folder / limit).read_text())
        yield max(most - _read_field(folder / "memory.stat", used), 0)


def _read_field(path: pathlib.Path, name: str) -> int:
  match = re.search(rf"^{name}\s+(\d+)", path.read_text(), re.MULTILINE)
  if match is None:
    raise ValueError(f"{path} has no field {name}")
  return int(match[1])


def warn_if_short(
  config: Config, tree: Tree, leaves: Leaves, has_syncer: bool
) -> None:
  """Warns if this host cannot hold the learner and the syncer that it keeps."""
  need, available = estimate_need(config, tree, leaves), measure_available()
  if available is None or need.learner + has_syncer * need.syncer <= available:
    return
  needs = f"{need.learner / 1e9:.1f} GB for the learner"
  if has_syncer:
    needs += f" and {need.syncer / 1e9:.1f} GB for its syncer"
  remedy = "Use a larger host, or train fewer parameters, such as adapters."
  if need.learner <= available:
    remedy = (
      "Pass syncer=False to ddiloco.join here, and let a larger host run the "
      "syncer: another learner's, or one with ddiloco syncer."
    )
  logger.warning(
    "this host may run out of memory: it has %.1f GB available, and ddiloco "
    "needs about %s. %s",
    available / 1e9,
    needs,
    remedy,
  )
