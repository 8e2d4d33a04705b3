"""Writes the syncer's part of a snapshot, and the snapshot's manifest."""

from collections.abc import Callable

from ddiloco.config import SnapshotConfig
from ddiloco.engine import snapshots
from ddiloco.engine._syncer.commit_history import CommitHistory
from ddiloco.engine._syncer.global_model import GlobalModel
from ddiloco.engine.actor import Lane, Work
from ddiloco.engine.ports import Job
from ddiloco.protocol._interval import numbering
from ddiloco.protocol.syncer_types import Snapshot


class SnapshotWriter:
  """Writes one snapshot at a time, and skips those that are due meanwhile."""

  def __init__(
    self,
    options: SnapshotConfig,
    model: GlobalModel,
    history: CommitHistory,
    say: Callable[[str], None],
  ) -> None:
    self._options, self._say = options, say
    self._model, self._history = model, history
    self._is_writing = False

  def start(self, command: Snapshot) -> Work | None:
    """Holds on to a commit's versions; returns the work of writing them."""
    if self._is_writing:
      warmup = numbering.get_warmup(self._history.newest)
      t = numbering.count_rounds(warmup, command.round)
      self._say(
        f"no snapshot of round {t}: the one before is still being written"
      )
      return None
    self._is_writing = True
    model, missing = self._model, self._model.list_missing()
    held = {p: x for p, x in model.arrays.capture().items() if p not in missing}
    commit, digest = self._history.get(command.round)
    refs = commit.fragments
    # What may be deleted soon comes first: other shards' oldest versions.
    order = sorted(range(len(refs)), key=lambda p: (p in held, refs[p].version))
    reads = {p: model.read_version(p, refs[p], held.get(p)) for p in order}
    write = snapshots.write_rest(
      commit, digest, reads, command.learners, self._options
    )
    return Work(Lane.CHECKPOINT, self._snapshot(write))

  def _snapshot(self, write: Job[str]) -> Job[None]:
    outcome = yield from write
    self._is_writing = False
    self._say(outcome)
