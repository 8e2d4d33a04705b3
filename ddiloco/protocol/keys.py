"""Where each object of a run lives in the exchange.

Names are flat: on a file system, deleting a round's answers then leaves no
empty directory behind.

The names below have these placeholders:

- `<t>`, `<n>`: a round and a sequence number, each with nine digits.
- `<p>`, `<m>`, `<i>`: a fragment, a learner ID and an index.
- `<life>`, `<epoch>`: the number of a process's start; for the syncer, it is
  also called the epoch.
- `<attempt>`: the number of an update's transmission, which rises if the
  learner sends it again.
- `<run>`: the run's ID.

These are all keys, each with its writer:

- `commit/<t>` (syncer): The merged and rejected updates, the newest version and
  checksums of every fragment, the previous commit's digest, the tokens
  processed, all changes of settings and the closing rounds. Commit 0 also has
  the config, the assignment of tensors to fragments and the code version.
- `copy/<t>` (syncer): A second copy of commit 0, and of the newest commit of
  each shard. It is written after the commit.
- `state/<t>.<p>.<epoch>.params` (syncer): A full version of a fragment: its
  parameters in f32. One version in `codec.down_full_every` (8) is stored in
  full, or every version with `codec.down=none`. So are a run's last versions,
  and repaired ones.
- `state/<t>.<p>.<epoch>.outer` (syncer): A version's outer state: the outer
  optimizer's state and the error-feedback residual of `codec.down`. The five
  bytes `fresh` say that it starts fresh after this version.
- `state/<t>.<p>.<epoch>.step` (syncer): The encoded outer step to that version,
  followed by a record of the previous version.
- `answer/<t>.<m>.<life>.<attempt>.header` (learner): An update: a record,
  followed by the encoded outer gradients. On a distant store, a segment of the
  learner's event log comes first. Formats 9 and 10 have the bytes beyond 64 MiB
  in keys that end in `.part-1`, `.part-2`, … instead of `.header`.
- `members/<m>.<life>` (learner): The registration of this start of the learner,
  and then its heartbeat.
- `corpus/<run>.<i>` (syncer, or a learner): The fingerprint of the data and the
  chat template. Record 0 is written before commit 0, and one more for each
  accepted change.
- `corpus/<run>.<sha256>` (syncer, or a learner): The `tokenizer.json`, or the
  digests of the data files, that such a record names.
- `data/order` (learners): The ranges of the data order that each learner holds,
  or the sizes of the shards. Each learner adds its copy to a snapshot, as
  `snapshot/<t>.order-<m>.header`.
- `data/order-copy` (syncer): A copy of the data order, made every 30 s and at
  the end of the run.
- `eval/result-<t>`, `eval/claim` (learners): The evaluation of commit t, which
  is kept, and the island that is evaluating now.
- `lease/<shard>` (syncer): The process that is active for this syncer shard.
- `steer/<n>` (`ddiloco steer`, a resume or a restore): A request to change
  settings. It is kept, unless `ddiloco local` made it for a resume that was
  then refused.
- `loop/tied` (a learner of `ddiloco.join`): The paths of tied weights. Readers
  give each group the values of its first path.
- `loop/settings` (`ddiloco.join`): The settings that scripts have passed before
  the run exists. They are ignored once it does.
- `loop/frozen` (the first learner of `ddiloco.join`): A checksum and a sketch
  of each frozen leaf and buffer. It is never replaced.
- `loop/average.<digest>.<m>` (a learner of `ddiloco.join`): The round and the
  f32 values of the learner's last call of `island.average`. `<digest>` is a
  hash of that state's paths and shapes.
- `loop/buffers.<m>.<t>` (a learner of `ddiloco.join`): The buffers and frozen
  leaves that its steps have changed, as of round t. The learner deletes its
  earlier one. A snapshot has the newest ones as `snapshot/<t>.buffers`.
- `loop/tied-copy`, `loop/frozen-copy`, `loop/buffers.<m>.<t>-copy`: Second
  copies, by the same writers.
- `loop/trained.<m>` (a learner of `ddiloco.join`): The paths of the buffers and
  frozen leaves that steps have changed.
- `loop/last/<m>.<life>` (a learner of `ddiloco.join`): Says that this start of
  the learner leaves, and then that it has stored its last weights. Their f32
  fragments are packed in `.<p>`, until their mean or training replaces them.
- `loop/final/<t>.<n>` (a learner of `ddiloco.join`): Whose last weights make up
  the run's model while t is its newest commit. The fragments of their mean are
  in `.<p>`, unless there is only one. `.copy` is a second copy of the record.
- `loop/constraints.<m>`, `loop/constraints.<m>-copy` (a learner of
  `ddiloco.join`): The ranges and masks that its steps keep.
- `loop/syncer.<m>.<life>` (a learner of `ddiloco.join`): An empty object, which
  says that this start of the learner keeps a syncer.
- `loop/losses.<m>` (a learner of `ddiloco.join`): The losses of the first steps
  after its newest start, which show whether learners read the same batches.
- `transfer/<donor>.<recipient>.<nonce>.request` (the learner that starts): A
  request for a peer's state. The peer (the donor) adds `.part-<i>` and then
  `.header`.
- `snapshot/<t>.<p>.params`, `.outer` (syncer): A fragment as of commit t.
- `snapshot/<t>.learner-<m>.<life>.part-<i>`, `.header` (learner): The learner's
  state as of commit t.
- `snapshot/<t>.complete` (syncer): The list of the snapshot's contents, which
  is written last.
- `snapshot/point-<t>.…` (syncer): A restore point. It has the objects of a
  snapshot, without those of learners and without outer states.
- `origin/…` (`ddiloco restore`): The snapshot from which this run was restored.
- `tape/<actor>.<life>/<n>` (each process): A segment of the event log of
  `syncer` or `learner-<m>`. It is written before any commit that depends on it,
  if need be by the syncer, from the update that encloses it.
- `tape/packs/<actor>.<life>/<n>`, `/closed` (each process): Up to 256 segments,
  compressed into one pack. They are then deleted, except for segment 0.
  `closed` says that a later process has finished packing this log.
- `check-<random ID>/…` (syncer, or another process that tests the store):
  Objects that test the requirements. They are deleted at once.
- `~parts/<key>~<token>.<i>` (the writer of `<key>`): The parts of a value above
  16 MiB. `<key>` then holds their manifest.

These objects are overwritten. All others are written once.

- heartbeat: every `live.heartbeat_s` (2 s).
- data order: by compare-and-swap, at each claim; its copy every 30 s.
- `loop/…`: when the tied paths or the constraints change, at each
  `island.average`, and, for the losses, once in each start of a learner.
- lease: every 1.5 s (half of `live.lease_s`); a longer lease is renewed at
  least every 3 s.
- commit: once, when it is 2 H global steps old: the five bytes `swept` replace
  it. Commit 0 is never replaced.
- the copy of commit 0, `corpus/…`, `loop/tied`, `loop/frozen` and the records
  in `origin/`: with the same bytes, so that no age limit deletes them.
- a damaged commit or version: with the bytes that it should have.
"""

import functools
import re
from collections.abc import Iterable
from typing import Any, NamedTuple

COMMITS = "commit/"
COPIES = "copy/"  # of records that a run cannot do without
ANSWERS = "answer/"
STATES = "state/"
MEMBERS = "members/"
LEASES = "lease/"
TAPES = "tape/"
SYNCER_TAPES = f"{TAPES}syncer."  # of all its lives
TRANSFERS = "transfer/"
SNAPSHOTS = "snapshot/"
ORIGIN = "origin/"  # the snapshot that a restored run has started from
DATA_ORDER = "data/order"  # which samples have been dealt to whom
DATA_ORDER_COPY = "data/order-copy"
RESTORE_POINTS = f"{SNAPSHOTS}point-"
TIED = "loop/tied"  # the tied weights of a user's loop
FROZEN = "loop/frozen"  # the checksums of its frozen weights
TIED_COPY, FROZEN_COPY = f"{TIED}-copy", f"{FROZEN}-copy"
BUFFERS = "loop/buffers."  # the other tensors that its steps change
TRAINED = "loop/trained."  # their paths
LAST_WEIGHTS = "loop/last/"  # of the loops that have left
FINALS = "loop/final/"  # the means of those weights
CONSTRAINTS = "loop/constraints."  # the ranges and masks that steps keep
LOOP_SETTINGS = "loop/settings"  # of the scripts that are creating the run
_MANIFEST = "complete"
_COMMIT = re.compile(r"commit/([0-9]{9})")
_ANSWER = re.compile(r"answer/([0-9]{9})\.")
_recent = functools.lru_cache(maxsize=256)  # a round names each key many times


class AnswerId(NamedTuple):
  """What names an answer: one attempt of a learner's life at a round."""

  round: int
  learner: int
  incarnation: int
  attempt: int

  @classmethod
  def of(cls, t: int, item: Any) -> "AnswerId":
    """The answer to round t that a record with its other fields is about."""
    return cls(t, item.learner, item.incarnation, item.attempt)


@_recent
def commit(t: int) -> str:
  """The record that closes round t."""
  return f"{COMMITS}{t:09d}"


def commit_round(key: str) -> int | None:
  """The round of a commit's key; None if it is none."""
  match = key.startswith(COMMITS) and _COMMIT.fullmatch(key)
  return int(match[1]) if match else None


def commit_copy(t: int) -> str:
  """The second copy of round t's commit."""
  return f"{COPIES}{t:09d}"


def commit_copy_round(key: str) -> int | None:
  """The round of the key of a commit's copy; None if it is none."""
  match = re.fullmatch(r"copy/([0-9]{9})", key)
  return int(match[1]) if match else None


def newest_round(names: Iterable[str]) -> int:
  """The highest round that commits' keys name; 0 if they name none."""
  return max(filter(None, map(commit_round, names)), default=0)


@_recent
def answers(t: int) -> str:
  """The prefix of every answer to round t."""
  return f"{ANSWERS}{t:09d}."


def answer_round(key: str) -> int | None:
  """The round of any of an answer's keys; None if it is none."""
  match = _ANSWER.match(key)
  return int(match[1]) if match else None


@_recent
def answer_header(t: int, learner: int, incarnation: int, attempt: int) -> str:
  """The record of an answer, and its first part; written last."""
  return f"{answers(t)}{learner}.{incarnation}.{attempt}.header"


@functools.lru_cache(maxsize=4096)  # each listing has them all again
def answer_of_header(key: str) -> AnswerId | None:
  """The answer whose header has this key; None for any other key."""
  match = re.fullmatch(r"answer/(\d+)\.(\d+)\.(\d+)\.(\d+)\.header", key)
  answer = match and AnswerId(*map(int, match.groups()))
  return answer if answer and answer_header(*answer) == key else None


def answer_part(
  t: int, learner: int, incarnation: int, attempt: int, part: int
) -> str:
  """A further part of an answer that is too large for one object."""
  return f"{answers(t)}{learner}.{incarnation}.{attempt}.part-{part}"


@_recent
def states(version: int, fragment: int) -> str:
  """The prefix of everything stored for one version of a fragment."""
  return f"{STATES}{version:09d}.{fragment}."


def params(version: int, fragment: int, epoch: int) -> str:
  """The f32 parameters of one version, as that syncer wrote them."""
  return f"{states(version, fragment)}{epoch}.params"


@_recent
def outer_state(version: int, fragment: int, epoch: int) -> str:
  """The outer optimizer's state that belongs to one version."""
  return f"{states(version, fragment)}{epoch}.outer"


@_recent
def step(version: int, fragment: int, epoch: int) -> str:
  """The encoded step from the version before to this one."""
  return f"{states(version, fragment)}{epoch}.step"


@functools.lru_cache(maxsize=4096)  # each listing has them all again
def state_parts(key: str) -> tuple[int, int, str] | None:
  """The (version, fragment, kind) of such an object; None if it is none.

  The kind is params, outer or step.
  """
  names = r"state/([0-9]{9})\.([0-9]+)\.[0-9]+\.(params|outer|step)"
  match = re.fullmatch(names, key)
  return (int(match[1]), int(match[2]), match[3]) if match else None


def member(learner: int, incarnation: int) -> str:
  """One life of a learner: claimed by creating it, then its heartbeat."""
  return f"{MEMBERS}{learner}.{incarnation}"


@_recent
def member_life(key: str) -> tuple[int, int] | None:
  """The (learner, incarnation) of a member's key; None if it is none."""
  match = re.fullmatch(r"members/([0-9]{1,6})\.([0-9]{1,9})", key)
  return (int(match[1]), int(match[2])) if match else None


def newest_lives(names: Iterable[str]) -> dict[int, int]:
  """The newest life of every learner that members' keys name, ascending."""
  lives = sorted(life for name in names if (life := member_life(name)))
  return dict(lives)  # of a learner's, the last one stays


def last_weights(learner: int, incarnation: int) -> str:
  """The record of the weights that one start of a loop has left with."""
  return f"{LAST_WEIGHTS}{learner}.{incarnation}"


def last_fragment(learner: int, incarnation: int, p: int) -> str:
  """A fragment of those weights."""
  return f"{last_weights(learner, incarnation)}.{p}"


def finals(t: int) -> str:
  """The prefix of the final models of commit t."""
  return f"{FINALS}{t:09d}."


def final(t: int, number: int) -> str:
  """The record of one of them."""
  return f"{finals(t)}{number:06d}"


def transfers(donor: int) -> str:
  """The prefix of everything that one learner is asked for and gives."""
  return f"{TRANSFERS}{donor}."


def transfer(donor: int, recipient: int, nonce: str) -> str:
  """The prefix of one transfer between learners."""
  return f"{transfers(donor)}{recipient}.{nonce}."


def transfer_request(donor: int, recipient: int, nonce: str) -> str:
  """The record by which a recipient asks for a transfer."""
  return f"{transfer(donor, recipient, nonce)}request"


def transfer_header(donor: int, recipient: int, nonce: str) -> str:
  """The donor's record, written after the parts."""
  return f"{transfer(donor, recipient, nonce)}header"


def transfer_part(donor: int, recipient: int, nonce: str, part: int) -> str:
  """One part of the donor's state."""
  return f"{transfer(donor, recipient, nonce)}part-{part}"


def transfer_ends(key: str) -> tuple[int, int, str] | None:
  """The (donor, recipient, nonce) of a request's key; None if it is none."""
  names = r"transfer/([0-9]{1,6})\.([0-9]{1,6})\.([^.]+)\.request"
  match = re.fullmatch(names, key)
  return (int(match[1]), int(match[2]), match[3]) if match else None


def snapshot(t: int) -> str:
  """The prefix of the snapshot whose marker is the commit of round t."""
  return f"{SNAPSHOTS}{t:09d}."


def snapshot_round(key: str) -> tuple[int, bool] | None:
  """The round of a snapshot's key, and whether it is the manifest's."""
  match = re.fullmatch(r"snapshot/([0-9]{9})\.(.+)", key)
  return (int(match[1]), match[2] == _MANIFEST) if match else None


def restore_point(t: int) -> str:
  """The prefix of the restore point that was begun at commit t."""
  return f"{RESTORE_POINTS}{t:09d}."


def restore_point_round(key: str) -> tuple[int, bool] | None:
  """The round of a restore point's key, and whether it is the manifest's."""
  if not key.startswith(RESTORE_POINTS):
    return None
  return snapshot_round(SNAPSHOTS + key.removeprefix(RESTORE_POINTS))


def list_complete_snapshots(names: Iterable[str]) -> list[tuple[int, str]]:
  """The round and prefix of each snapshot or restore point with a manifest."""
  found = []
  for name in names:
    t, complete = (
      snapshot_round(name) or restore_point_round(name) or (0, False)
    )
    if complete:
      found.append((t, name[: name.rindex(".") + 1]))
  return sorted(found)


def manifest(prefix: str) -> str:
  """The record that makes a snapshot complete; `prefix` may be `ORIGIN`."""
  return f"{prefix}{_MANIFEST}"


def snapshot_params(prefix: str, p: int) -> str:
  """A fragment's f32 parameters as of a snapshot."""
  return f"{prefix}{p}.params"


def snapshot_outer(prefix: str, p: int) -> str:
  """A fragment's outer-optimizer state as of a snapshot."""
  return f"{prefix}{p}.outer"


def snapshot_header(prefix: str, learner: int, incarnation: int) -> str:
  """A learner's record in a snapshot."""
  return f"{prefix}learner-{learner}.{incarnation}.header"


def snapshot_part(
  prefix: str, learner: int, incarnation: int, part: int
) -> str:
  """One part of a learner's arrays in a snapshot."""
  return f"{prefix}learner-{learner}.{incarnation}.part-{part}"


def change_request(number: int) -> str:
  """A request to change settings; they are numbered from 1 without gaps."""
  return f"steer/{number:09d}"


def data_order_copies(prefix: str) -> str:
  """The prefix of the copies of the data order in a snapshot or `ORIGIN`."""
  return f"{prefix}order-"


def data_order_copy(prefix: str, learner: int) -> str:
  """The data order as a learner knew it when it recorded itself."""
  return f"{data_order_copies(prefix)}{learner}.header"


def lease(shard: int) -> str:
  """The record of who is at work for one of the syncer's shards."""
  return f"{LEASES}{shard}"


def tape(actor: str, incarnation: int, segment: int) -> str:
  """One segment of an actor's tape; actors are `syncer`, `learner-<i>`."""
  return f"{TAPES}{actor}.{incarnation}/{segment:09d}"


def epoch(key: str) -> int | None:
  """The life of the syncer that wrote a tape or a version; None: neither."""
  tapes = r"tape/syncer\.([0-9]+)/[0-9]+"
  states_ = r"state/[0-9]{9}\.[0-9]+\.([0-9]+)\.[a-z]+"
  match = re.fullmatch(f"{tapes}|{states_}", key)
  return int(match[1] or match[2]) if match else None
