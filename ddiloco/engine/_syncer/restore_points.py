"""Takes restore points: snapshots without learners, spaced by age.

Writing a 12 B model takes minutes, and holding one commit's fragments for that
long could double the syncer's memory. So each fragment is copied as it is when
its turn comes, in the order of the coming rounds. A writer that keeps up with
the rounds gets exactly the first commit's versions. A slower one gets some
later versions, and the manifest names them.

The first shard writes the point, and reads the fragments of other shards as in
a take-over. `ddiloco restore` lists the last round whose merge a point
includes. Fragments are always of different rounds, so training continues from
such a point as from any commit.

The syncer writes a point every hour, reads it back, and only then deletes an
older one. Learners take no part, and nothing crosses their links.
"""

import logging
from collections.abc import Mapping, Sequence
from typing import Protocol

from ddiloco.engine import records, snapshots
from ddiloco.engine._interfaces import store
from ddiloco.engine._syncer import repair
from ddiloco.engine.ports import ExchangeError, Job, Pause
from ddiloco.protocol import keys, messages
from ddiloco.protocol._interval import numbering
from ddiloco.protocol._restore_points import ages as ages_lib
from ddiloco.protocol.messages import Commit, FragmentState
from ddiloco.protocol.schedule import Schedule
from ddiloco.protocol.snapshots import Manifest, with_fragments
from ddiloco.types import SECOND_NS

_LOOKS_A_PERIOD = 60
_ATTEMPTS_A_PERIOD = 6
_READS_MAX = 5  # of a fragment whose version is replaced while it is read


class Syncer(Protocol):
  """What a syncer has in memory. Its other threads go on committing."""

  @property
  def newest(self) -> Commit:
    """The newest commit that it knows."""

  def is_loading(self) -> bool:
    """Whether it has yet to read some of its fragments."""

  def read_fragment(
    self, p: int, ref: FragmentState
  ) -> Job[tuple[bytes, bytes]]:
    """Returns the parameters and outer state of any shard's fragment."""


class PointWriter:
  """Takes a run's restore points, during one incarnation of the first shard."""

  def __init__(
    self,
    syncer: Syncer,
    schedule: Schedule,
    ages: Sequence[int],
    first_round: int,
    log: logging.Logger,
  ) -> None:
    """Takes the ages in ns, and the round at which the run began."""
    self._syncer, self._schedule, self._ages = syncer, schedule, ages
    self._first_round, self._log = first_round, log
    self._points: dict[int, int] | None = None  # training times, by round
    self._last_look: dict[int, int] = {}  # likewise; empty before the first

  def keep_points(self) -> Job[None]:
    """Takes a point whenever one is due, for as long as the syncer runs."""
    begun = self._syncer.newest.round
    while True:
      yield Pause(self._ages[0] // _LOOKS_A_PERIOD)
      if self._syncer.newest.round == begun or self._syncer.is_loading():
        continue
      try:
        yield from self._take_if_due()
      except (ExchangeError, ValueError) as error:
        self._points = None
        self._log.warning(
          "a restore point failed, and will be tried again; the earlier ones "
          "are kept: %s",
          error,
        )
        yield Pause(self._ages[0] // _ATTEMPTS_A_PERIOD)

  def _take_if_due(self) -> Job[None]:
    if self._points is None:
      self._points = yield from store.aside(_read_points())
    commit = self._syncer.newest
    now_ns = self._advance_clock(self._points, commit)
    if not ages_lib.is_due(self._points, now_ns, self._ages):
      return
    # A syncer that keeps dying must not fill the exchange with unfinished ones.
    yield from _delete_others(commit.round, (yield from _read_points()))
    yield from self._write(commit, now_ns)
    points = yield from _read_points()
    if commit.round not in points:
      raise ValueError("its manifest cannot be read back")
    kept = ages_lib.choose_kept(points, self._ages) | {commit.round}
    self._points = {t: points[t] for t in sorted(kept)}
    yield from _delete_others(commit.round, self._points)
    warmup = numbering.get_warmup(commit)
    self._log.info(
      "restore point of round %d, after %.1f h of training; kept: rounds %s",
      numbering.get_round(commit),
      now_ns / SECOND_NS / 3600,
      ", ".join(str(numbering.count_rounds(warmup, t)) for t in self._points),
    )

  def _advance_clock(self, points: Mapping[int, int], commit: Commit) -> int:
    """Returns the training time, which is summed up from look to look.

    A momentary pace must not age the points, or they would be deleted early.
    """
    known = self._last_look or points
    now_ns = ages_lib.compute_trained_ns(known, self._first_round, commit)
    if (
      not self._last_look
    ):  # The incarnation before took a point in every period.
      now_ns = min(now_ns, max(points.values(), default=0) + self._ages[0])
    self._last_look = {commit.round: now_ns}
    return now_ns

  def _write(self, commit: Commit, trained_ns: int) -> Job[None]:
    prefix, stored = keys.restore_point(commit.round), {}
    for t in self._schedule.ahead(commit.round):
      for p in self._schedule.fragments(t):
        stored[p] = yield from self._write_fragment(prefix, p)
    refs = [stored[p] for p in range(len(stored))]
    yield from repair.copy_data_order(keys.data_order_copy(prefix, 0))
    members = yield from records.read_members(commit.run_id)
    for p, ref in enumerate(refs):
      yield Pause(0)  # An incarnation that has ended stops here.
      yield from snapshots.read_fragment(prefix, p, ref)
    manifest = Manifest(
      commit, commit.digest, (), members, trained_ns=trained_ns
    )
    data = messages.encode(with_fragments(manifest, refs))
    yield from store.put(keys.manifest(prefix), data, durable=True)

  def _write_fragment(self, prefix: str, p: int) -> Job[FragmentState]:
    for reads in range(1, _READS_MAX + 1):
      yield Pause(0)
      ref = self._syncer.newest.fragments[p]
      try:
        read = self._syncer.read_fragment(p, ref)
        return (yield from snapshots.write_fragment(prefix, p, ref, read))
      except ValueError:
        if reads == _READS_MAX:
          raise
        yield Pause(SECOND_NS // 10)
    raise AssertionError("the last attempt returns or raises")


def _read_points() -> Job[dict[int, int]]:
  """Returns the training time of each complete point, by its round."""
  manifests = yield from snapshots.read_restore_points()
  return {x.commit.round: x.trained_ns or 0 for x in manifests}


def _delete_others(before: int, kept: Mapping[int, int]) -> Job[None]:
  """Deletes the points before a round, complete or not, that are not kept."""
  names = yield from store.list_keys(keys.RESTORE_POINTS)
  rounds = {x[0] for x in map(keys.restore_point_round, names) if x}
  for t in sorted(rounds - kept.keys()):
    if t < before:
      # What is no longer whole must not look so.
      yield from store.delete(keys.manifest(keys.restore_point(t)))
      yield from store.delete_prefix(keys.restore_point(t))
