"""Where a starting learner gets the state that the newest commit lacks.

Its own checkpoint if that is fresh enough; else the state of a healthy peer,
which it asks for through the exchange; else nothing (`RecoveryConfig`). One
life of a restored run goes on where its learner's snapshot was taken.
"""

import contextlib
import functools
from typing import Any, NamedTuple

from ddiloco.config import ConfigError, seconds_to_ns
from ddiloco.engine import records, snapshots, startup
from ddiloco.engine.actor import Place
from ddiloco.engine.ports import Call, ExchangeError, Job, Pause
from ddiloco.engine.startup import Newest
from ddiloco.protocol import keys, messages, wire
from ddiloco.protocol.learner_options import Resumed
from ddiloco.protocol.messages import Commit, Member
from ddiloco.protocol.schedule import make_schedule
from ddiloco.types import SECOND_NS

_LOOK_EVERY_NS = SECOND_NS // 20
_SILENT_BEATS = 3  # without a sign of life, and the next peer is asked


class Source(NamedTuple):
  """The commit and the state that a life goes on from."""

  newest: Newest  # the commit it joins at
  state: Any  # the program's
  came_from: dict[str, Any]  # where that was found; see `tape.Header`
  borrowed: bool = False  # parameters are a peer's too, as of that commit


def find_source(
  place: Place, learner: int, newest: Newest, restored: Any
) -> Job:
  """Chooses the `Source` of a life, asking peers if need be.

  `restored` is the learner's own newest checkpoint; None: it has none.
  """
  options, schedule = place.config.recovery, make_schedule(place.config.sync)
  t, position = newest.commit.round, restored.position if restored else {}
  run_id, seen = newest.commit.run_id, position.get("seen")
  if (theirs := position.get("run_id", run_id)) != run_id:
    raise ConfigError(
      f"the checkpoints of learner {learner} are those of run {theirs[:8]}, "
      f"not of run {run_id[:8]}. Name another folder in live.checkpoints, or "
      "another --workdir."
    )
  if seen is not None and t - seen < options.checkpoint_rounds_max:
    place.log.info("goes on from its checkpoint at %s", position)
    life = position["incarnation"], position["step"]
    return Source(newest, restored.state, {"restored": life})
  gift = None
  if t >= schedule.interval and options.donors_max:
    for name in (yield Call("list", (keys.TRANSFERS,))):
      ends = keys.transfer_ends(name)
      if ends is not None and ends[1] == learner:  # an earlier life's
        yield Call("delete_prefix", (keys.transfer(*ends),))
    gift = yield from _ask_peers(place, learner, newest.commit)
    if gift is not None and options.params == "peer":
      donor, at_round, state = gift
      at = yield from startup.commit_at(at_round, newest)
      if at is not None:
        return Source(at, state, {"donor": donor}, borrowed=True)
      _refused(place, donor[0], "the commit it had seen is gone")
      gift = None
    # Asking takes a while, and versions do not wait.
    newer = yield from startup.find_newest(schedule)
    if newer is not None and newer.commit.round >= t:
      newest = newer  # else the read lags behind what is known already
  if gift is None:
    place.log.info("starts with a fresh inner optimizer")
    return Source(newest, place.compute.fresh(learner), {})
  donor, _, state = gift
  return Source(newest, state, {"donor": donor})


def _refused(place: Place, peer: int, why: object) -> None:
  place.log.warning("no state from learner %d: %s", peer, why)


def in_turn(peers: list[Member], learner: int, interval: int) -> list[Member]:
  """Peers in the order that a learner asks them: those that lag come last.

  Learners that join together begin with different ones, for a peer gives to one
  after the other.
  """
  peers = sorted(peers, key=lambda member: (-member.seen, member.learner))
  count = sum(peers[0].seen - member.seen <= interval for member in peers)
  ahead = sorted(peers[:count], key=lambda member: member.learner)
  first = learner % max(count, 1)
  return ahead[first:] + ahead[:first] + peers[count:]


def _ask_peers(place: Place, learner: int, commit: Commit) -> Job:
  """Asks one peer after the other.

  Returns ((learner, life, step) of who gave its state, the commit that it had
  seen, the state); None if nobody did.
  """
  peers = [
    member
    for member in (yield from records.read_members(commit.run_id))
    if member.learner != learner and member.steps and not member.left
  ]
  peers = in_turn(peers, learner, place.config.sync.interval_steps)
  for member in peers[: place.config.recovery.donors_max]:
    ends, gift = (member.learner, learner, place.nonce), None
    try:
      header, data = yield from _ask(place, member, ends, commit)
      donor = header.learner, header.incarnation, header.step
      gift = donor, header.seen, place.compute.donated(learner, data)
      place.log.info(
        "has the state of learner %d, life %d, step %d: %d bytes",
        *donor,
        len(data),
      )
    except (ExchangeError, ValueError) as error:
      _refused(place, member.learner, error)
    with contextlib.suppress(ExchangeError):  # the next life looks for it
      yield Call("delete_prefix", (keys.transfer(*ends),))
    if gift is not None:
      return gift
  return None


def _ask(
  place: Place, donor: Member, ends: tuple[int, int, str], commit: Commit
) -> Job:
  """Asks a peer for its state: (record, bytes); `ValueError` says why not."""
  request = messages.TransferRequest(commit.run_id, commit.round)
  yield Call("put", (keys.transfer_request(*ends), messages.encode(request)))
  begun_ns = beat_ns = looked_ns = yield Pause(0)
  timeout_s = place.config.recovery.donor_timeout_s
  while True:
    item = yield Call("get", (keys.transfer_header(*ends),))
    if item is not None:
      return (yield from _take(place, ends, commit, item.value))
    now_ns = yield Pause(_LOOK_EVERY_NS)
    if now_ns - begun_ns > seconds_to_ns(timeout_s):
      raise ValueError(f"it gave nothing in {timeout_s} s")
    if now_ns - looked_ns >= place.ns("heartbeat_s"):
      looked_ns = now_ns
      name = keys.member(donor.learner, donor.incarnation)
      newer = records.read_record(Member, (yield Call("get", (name,))))
      if newer is not None and newer.left:
        raise ValueError("it left meanwhile")
      if newer is not None and newer.beat != donor.beat:
        donor, beat_ns = newer, now_ns
      elif now_ns - beat_ns > _SILENT_BEATS * place.ns("heartbeat_s"):
        raise ValueError("it shows no sign of life")


def _take(
  place: Place, ends: tuple[int, int, str], commit: Commit, data: bytes
) -> Job:
  """Checks a transfer's record and reads its parts; returns as `_ask` does."""
  try:
    header = messages.decode(messages.TransferHeader, data)
  except wire.WireError as error:
    raise ValueError(f"its record cannot be read: {error}") from error
  donor, learner, _ = ends
  travel = place.compute.travel(learner)
  if (header.run_id, header.learner) != (commit.run_id, donor):
    raise ValueError("its record is another's")
  if header.seen < commit.round:
    raise ValueError(f"it had seen round {header.seen}, not {commit.round}")
  if header.state != travel.digest:
    raise ValueError("its state has other shapes than this program's")
  records.check_sizes(header.parts, travel.num_bytes)
  name = functools.partial(keys.transfer_part, *ends)
  return header, (yield from records.read_parts(name, header.parts))


# --- Restored runs ----------------------------------------------------------


def resume(place: Place, learner: int, newest: Newest) -> Job:
  """Resumes a learner where its snapshot was taken; None if it cannot.

  Only the life right after the recorded one can: the restored run's first
  commit counts the work up to there as that life's.

  Returns (the arrays, the commit of the snapshot, the life claimed, its first
  event, {}).
  """
  origin = newest.genesis.origin
  if origin is None:
    return None
  why = ""
  lives = yield from records.list_lives()
  try:
    manifest = yield from snapshots.read_manifest(keys.ORIGIN)
    recorded = {
      (x.state.learner, x.state.incarnation): x for x in manifest.learners
    }
    header = recorded.get((learner, lives.get(learner, 0)))
    if header is None:
      return None
    snapshots.check_learner(header, place.compute.bytes(learner))
    data = yield from snapshots.read_learner(keys.ORIGIN, header)
    at = yield from startup.commit_at(origin.round, newest)
    if at is None:
      raise ValueError(f"the run is beyond round {origin.round} already")
    arrays = place.compute.resumed_arrays(learner, header, data)
  except ValueError as error:
    why = f"its snapshot cannot be used: {error}"
  who = learner, place.nonce, place.host, place.pid
  member = yield from startup.claim_member(newest.commit.run_id, *who)
  if not why and member.incarnation != header.state.incarnation + 1:
    why = "another process has gone on with its snapshot"
  if why:  # nobody goes on with the life just claimed
    place.log.warning("learner %d starts anew: %s", learner, why)
    return None
  place.log.info(
    "goes on where the snapshot of round %d was taken, at step %d",
    header.round,
    header.state.step,
  )
  event = Resumed(
    incarnation=member.incarnation,
    run_tokens=at.commit.tokens,
    versions=at.commit.versions,
    state=header.state,
  )
  return arrays, at, member, event, {}
