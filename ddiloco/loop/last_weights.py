"""Lets the loops that leave agree on the final model.

A loop that leaves writes an `Offer`, and renews it until its steps are merged
and its weights are stored. It then waits for the other offers that are still
being renewed, unless none of their fragments arrives for an hour. The first to
create the `Final` record decides for all; see `ddiloco.protocol.final`.

The newest commit is a complete model without any of this. So a loop may be
killed at any point here.
"""

import contextlib
import itertools
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from ddiloco.config import Config
from ddiloco.live.run import final_model
from ddiloco.live.run.final_model import LEAVING_INTERVALS
from ddiloco.live.run.monitor import Monitor, View
from ddiloco.live.setup import Setup
from ddiloco.loop import ending
from ddiloco.loop.background import run_beside
from ddiloco.loop.observers import LoopStep, Observer
from ddiloco.protocol import final as final_lib
from ddiloco.protocol import keys, messages
from ddiloco.protocol.final import Final, Offer, Start
from ddiloco.protocol.learner_types import LearnerState
from ddiloco.protocol.messages import Commit
from ddiloco.store.interface import Exchange, ExchangeError

_LOOK_S = 0.1
_STUCK_S = 3600.0  # for which no awaited peer stores a fragment
_STALE_INTERVALS = 2  # as for the steps of a learner that has missed versions


@contextlib.contextmanager
def announce(
  exchange: Exchange, config: Config, offer: Offer | None
) -> Iterator[None]:
  """Lets the peers wait for an offer, if any, while the block lasts."""

  def renew(done: threading.Event) -> None:
    beats = itertools.count()
    while offer is not None:
      with contextlib.suppress(ExchangeError):  # They then wait less long.
        final_model.write_offer(exchange, replace(offer, beat=next(beats)))
      if done.wait(config.live.heartbeat_s):
        return

  with run_beside(renew):
    yield


# --- Deciding -----------------------------------------------------------------


class _Patience:
  """Tells when to stop waiting for offers, by this process's clock."""

  def __init__(self, dead_after_s: float) -> None:
    self._dead_after_s = dead_after_s
    self._seen: dict[Start, tuple[Offer | None, float]] = {}  # and since when
    self._names: set[str] = set()
    self._stored_s = time.monotonic()

  def is_over(
    self, awaited: Mapping[Start, Offer | None], names: Sequence[str]
  ) -> bool:
    """Whether the offers' learners are all dead, or store no more objects."""
    now_s = time.monotonic()
    for start, offer in awaited.items():
      if start not in self._seen or self._seen[start][0] != offer:
        self._seen[start] = offer, now_s
    if not self._names.issuperset(names):
      self._names, self._stored_s = set(names), now_s
    silences = (now_s - self._seen[start][1] for start in awaited)
    are_dead = all(x > self._dead_after_s for x in silences)
    return are_dead or now_s - self._stored_s > _STUCK_S


class Outcome(NamedTuple):
  """How the run stands when a loop has left."""

  commit: Commit  # the newest one
  final: Final | None  # None: the commit itself is the run's model
  has_peers: bool  # whether other learners seem to train on


def conclude(
  exchange: Exchange, config: Config, own: Start, check: Callable[[], None]
) -> Outcome:
  """Waits for the peers that are leaving too, and decides on the final model.

  `check` raises if waiting for the other offers has become pointless.
  """
  monitor = Monitor(exchange, config)
  patience = _Patience(config.live.dead_after_s)
  while True:
    names = exchange.list(keys.LAST_WEIGHTS)
    offers = {x.start: x for x in final_model.read_offers(exchange, names)}
    monitor.poll()
    if monitor.view.away or (commit := monitor.view.commit) is None:
      raise ExchangeError("the run's newest commit cannot be read")
    has_ended = ending.has_ended(config, monitor.view)
    final = final_model.find(exchange, commit, repairs=True)
    if final and (has_ended or own in final.considered or own not in offers):
      return Outcome(commit, final, final.has_peers)
    oldest = commit.round - LEAVING_INTERVALS * config.sync.interval_steps
    awaited = {
      k for k, x in offers.items() if x.end is None and x.base >= oldest
    }
    if has_ended and own in offers:  # They are about to write their offers.
      counted = {(x.learner, x.incarnation) for x in commit.counted}
      awaited |= counted - offers.keys()
    if patience.is_over({x: offers.get(x) for x in awaited}, names):
      break
    check()
    time.sleep(_LOOK_S)
  stored = [x for x in offers.values() if x.end is not None]
  has_peers = not has_ended and _has_peers(monitor.view, {own, *offers})
  number = final.number + 1 if final else 0
  if new := final_lib.propose(stored, commit, number, has_peers=has_peers):
    exchange.put_if_absent(new.key, messages.encode(new), durable=True)
  final = final_model.find(exchange, commit, repairs=True)
  return Outcome(commit, final, final.has_peers if final else has_peers)


def _has_peers(view: View, leaving: set[Start]) -> bool:
  live = (x for m, x in view.members.items() if view.is_live(m))
  return any((x.learner, x.incarnation) not in leaving for x in live)


# --- Later starts, and cleaning up --------------------------------------------


def read_for_start(
  setup: Setup, state: LearnerState
) -> tuple[Commit, list[bytes]] | None:
  """Returns the final model, if it differs from a starting learner's anchors.

  The learner's first updates then carry that difference.
  """
  exchange, monitor = setup.exchange, Monitor(setup.exchange, setup.config)
  monitor.poll()
  commit, anchors = monitor.view.commit, [x.anchor for x in state.fragments]
  if commit is None or [x.version for x in commit.fragments] != anchors:
    return None
  if (final := final_model.find(exchange, commit, repairs=True)) is None:
    # Otherwise the first step enforces the constraints.
    is_over = ending.has_ended(setup.config, monitor.view)
    return read_newest(setup) if is_over else None
  if final.has_peers:
    return None
  try:
    return commit, final_model.read(exchange, commit, final, state.learner, {})
  except final_model.Replaced:
    return None


def read_newest(setup: Setup) -> tuple[Commit, list[bytes]]:
  """Returns the run's model, as `load_params` has it."""
  fragments: dict[int, bytes] = {}
  commit = setup.read_model(fragments)
  return commit, [fragments.pop(p) for p in range(len(fragments))]


class Sweeper(Observer):
  """Deletes the last weights and final models that training has left behind.

  It looks every few intervals, in a thread, so that no step waits.
  """

  def __init__(self, exchange: Exchange, config: Config, seen: int) -> None:
    """Takes the newest commit that the learner has seen."""
    self._exchange, self._swept = exchange, seen
    self._interval = config.sync.interval_steps
    self._thread: threading.Thread | None = None

  def after_step(self, step: LoopStep) -> None:
    """Sweeps if that is due, and the last sweep has ended."""
    assert step.progress is not None
    seen = step.progress.state.seen
    is_due = seen - self._swept > LEAVING_INTERVALS * self._interval
    if is_due and not (self._thread and self._thread.is_alive()):
      self._swept, oldest = seen, seen - _STALE_INTERVALS * self._interval
      self._thread = threading.Thread(
        target=self._sweep, args=[oldest], daemon=True
      )
      self._thread.start()

  def close(self, *, has_failed: bool) -> None:
    """Waits for the last sweep, unless the store may be what has failed."""
    if self._thread is not None and not has_failed:
      self._thread.join()

  def _sweep(self, oldest: int) -> None:
    with contextlib.suppress(ExchangeError):  # The next sweep tries again.
      final_model.delete_older(self._exchange, oldest)
