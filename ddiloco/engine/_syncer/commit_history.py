"""The newest commits that a syncer knows: its own, and other shards'."""

from ddiloco.config import _steerable
from ddiloco.engine import records
from ddiloco.engine._interfaces import store
from ddiloco.engine._interfaces.jobs import Job
from ddiloco.engine._objects import commit_copies
from ddiloco.protocol import keys
from ddiloco.protocol._steering import course
from ddiloco.protocol.messages import Commit, Genesis, Settings
from ddiloco.protocol.retention import SWEPT
from ddiloco.protocol.rules import Rules, StopRequested
from ddiloco.protocol.syncer import OVERTAKEN
from ddiloco.protocol.syncer_types import Followed


class CommitHistory:
  """Keeps the newest commit, and the previous one for a pending snapshot."""

  def __init__(self, rules: Rules, epoch: int, genesis: Genesis | None) -> None:
    """Takes the run's genesis, unless the run has yet to be created."""
    self._rules, self._epoch = rules, epoch
    self._recent: dict[int, tuple[Commit, str]] = {}
    self.newest: Commit | None = None
    self.set_genesis(genesis)

  def set_genesis(self, genesis: Genesis | None) -> None:
    """Takes the record of the settings that the run began with."""
    self.genesis = genesis
    self._started = _steerable.stored_values(genesis.config) if genesis else {}

  @property
  def round(self) -> int:
    """The newest committed round."""
    return self.newest.round if self.newest else 0

  def add(self, commit: Commit, digest: str) -> None:
    """Takes the next commit."""
    before = self._rules.schedule.previous_round(commit.round)
    kept = {t: entry for t, entry in self._recent.items() if t == before}
    self._recent = kept | {commit.round: (commit, digest)}
    self.newest = commit

  def get(self, t: int) -> tuple[Commit, str]:
    """Returns one of the two newest commits, and its digest."""
    return self._recent[t]

  def get_outer_settings(self, t: int) -> Settings:
    """Returns the outer learning rate and schedule of round t."""
    values = dict(self._started)
    if self.newest is not None:
      values |= course.in_force(course.of(self.newest), t)
    return tuple((x, values[x]) for x in _steerable.OUTER if x in values)

  def poll(self, t: int) -> Job[Followed | StopRequested | None]:
    """Looks for another syncer's commit of round t.

    Another shard's commit is followed. One for this shard stops this syncer,
    because its rival deletes updates that nobody would send again.
    """
    found = yield from store.get(keys.commit(t))
    if found is None:
      return None
    item = yield from commit_copies.replace_damaged(t, found)
    if item.value == SWEPT:  # The run is 2 H rounds ahead, in every shard.
      return StopRequested(OVERTAKEN)
    commit, digest = records.read_commit(item.value, t, self._rules.run_id)
    if commit.epoch == self._epoch:
      return None
    if self._rules.owns(self._epoch, t):
      return StopRequested(OVERTAKEN)
    self.add(commit, digest)
    return Followed(commit, digest)
