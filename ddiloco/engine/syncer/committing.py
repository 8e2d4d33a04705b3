"""Takes a closed round through its merge, its commit and the clean-up."""

import contextlib
import json
from collections.abc import Callable

from msgspec import UNSET

from ddiloco.config import OWN_LOOP
from ddiloco.engine import jobs, objects
from ddiloco.engine.actor import Lane, TapeWriter, Work
from ddiloco.engine.ports import Job, Ready, side_by_side
from ddiloco.engine.syncer import storage, upkeep
from ddiloco.engine.syncer.history import CommitHistory
from ddiloco.engine.syncer.inbox import UpdateInbox
from ddiloco.engine.syncer.load import LoadMeter
from ddiloco.engine.syncer.model import GlobalModel
from ddiloco.protocol import keys, messages, numbering, wire
from ddiloco.protocol import rounds as rounds_lib
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.messages import Commit, StepLink
from ddiloco.protocol.rules import Rules
from ddiloco.protocol.syncer_types import Committed, Merge, Merged, Sweep
from ddiloco.store.interface import ExchangeError


class CommitWriter:
  """Computes the versions of one shard's rounds, and publishes them."""

  def __init__(
    self,
    rules: Rules,
    epoch: int,
    model: GlobalModel,
    history: CommitHistory,
    inbox: UpdateInbox,
    event_log: TapeWriter,
    say: Callable[[str], None],
  ) -> None:
    self._rules, self._epoch = rules, epoch
    self._model, self._history, self._inbox = model, history, inbox
    self._event_log, self._say = event_log, say
    self._record = b""  # of the last commit that this writer has made
    self._before = 0  # this shard's round before that one
    # A job that must end before a commit is created.
    self.before_commit: Callable[[Commit], Job[None]] | None = None
    self.meter: LoadMeter | None = None  # Only a live syncer has one.

  def warm_up(self) -> None:
    """Compiles the merge with the settings of the next round."""
    t = self._rules.schedule.next_round(self._history.round)
    self._model.arrays.steer(self._history.get_outer_settings(t, t))
    self._model.arrays.warm_up()

  def merge(self, command: Merge) -> Job[Merged | Work]:
    """Computes a round's versions, and hands them to the storage."""
    if self.meter is not None:
      self.meter.begin_round(command.round, self._model.newest)
    due = enumerate(command.counted[0].contributions)
    merges = [self._merge_fragment(command, i, x.fragment) for i, x in due]
    return (yield from self._model.storage.store_round(command.round, merges))

  def _merge_fragment(
    self, command: Merge, index: int, p: int
  ) -> Job[storage.Version]:
    """Computes fragment p, which is the `index`-th one of its round."""
    t, merged = command.round, command.counted
    number = self._rules.schedule.version_before(p, t + 1)
    outer = self._history.get_outer_settings(t, number)
    yield from self._model.wait_for(p)
    self._model.arrays.steer(outer)
    with self._time_merge(p):
      fragment = self._model.arrays.merge(t, p, index, merged)
      yield Ready(fragment)
    parts = tuple(self._inbox.get_parts(AnswerId.of(t, x)) for x in merged)
    link = StepLink(
      run_id=self._rules.run_id,
      fragment=p,
      previous=self._model.refs[p],
      counted=merged,
      parts=parts,
      outer=outer,
      round=UNSET if number == t else t,
    )
    return storage.Version(number, fragment, link)

  def _time_merge(self, p: int) -> contextlib.AbstractContextManager[None]:
    if self.meter is None:
      return contextlib.nullcontext()
    return self.meter.time_merge(self._model.refs[p].params_bytes)

  def commit(self, commit: Commit) -> Job[Committed]:
    """Creates a commit, unless another syncer has committed its round."""
    t, record = commit.round, messages.encode(commit)
    digest = wire.sha256(record)
    if self.before_commit is not None:
      yield from self.before_commit(commit)
    # The commit is created only once its versions and its logs are stored.
    flush = self._event_log.flush(vital=True, is_far=self._inbox.is_far())
    writes = self._model.storage.take_writes(t)
    yield from side_by_side([*writes, flush, *self._inbox.secure_logs(commit)])
    won = yield from jobs.put_if_absent(
      keys.commit(t), record, durable=True, vital=True
    )
    self._model.arrays.close(t, won)
    if won:
      rounds = rounds_lib.read_rounds(self._rules.schedule, self._model.newest)
      self._record = record
      self._before = rounds.find_previous(t, self._rules.shards)
      self._model.advance(commit, digest)
    self._inbox.forget(t)
    return Committed(t, won, digest)

  def clean_up(self, command: Sweep) -> Work:
    """Returns the work of copying the last commit and deleting old objects."""
    deletion = self._model.storage.after_commit(command, self._model.refs)
    t = command.answers[-1]
    job = self._clean_up(t, self._record, self._before, deletion)
    return Work(Lane.PARALLEL, job)

  def _clean_up(
    self, t: int, record: bytes, before: int, deletion: Job[None]
  ) -> Job[None]:
    with contextlib.suppress(ExchangeError):  # `upkeep` makes up for it.
      yield from objects.write_commit_copy(t, record)
      yield from objects.delete_commit_copy([before])
    yield from deletion

  def delete_leftovers(self, commit: Commit) -> Job[None]:
    """Deletes what earlier syncers have left, unless this commit needs it."""
    yield from self._model.storage.delete_leftovers(commit)
    # A syncer leaves at most one interval of expired commits behind.
    schedule = self._rules.schedule
    before, expired = (
      numbering.find_expired(numbering.get_warmup(commit), t, schedule.interval)
      for t in (commit.round - schedule.interval, commit.round)
    )
    rounds = filter(schedule.is_round, range(before + 1, expired + 1))
    yield from storage.empty_commits(rounds)

  def finish(self) -> Work | None:
    """Returns the work of storing a completed run's last versions in full."""
    return Work(Lane.ORDERED, self._finish()) if self._record else None

  def _is_joined(self) -> bool:
    genesis = self._history.genesis
    config = json.loads(genesis.config) if genesis else {}
    return config.get("program") == OWN_LOOP

  def _finish(self) -> Job[None]:
    model, missing = self._model, self._model.list_missing()
    try:
      yield from self._event_log.flush()
      held = model.arrays.capture()
      refs = {p: model.refs[p] for p in held if p not in missing}
      if self._is_joined():  # The loops are about to store their last weights.
        yield from model.storage.drop_outer_states(refs)
      for p, ref in refs.items():
        yield from model.storage.finish(p, ref, held[p])
      yield from model.storage.delete_merged_updates()
      if self._rules.shard_of(self._epoch) == 0:
        yield from jobs.aside(upkeep.copy_data_order(keys.DATA_ORDER_COPY))
        yield from upkeep.Renewer(self._rules).renew()
    except ExchangeError as error:
      self._say(
        "warning: the final parameters are stored as encoded steps, but not "
        f"all of them in full: {error}"
      )
