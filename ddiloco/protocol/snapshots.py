"""The records of a snapshot: one for each learner, and the manifest.

A commit is the marker (Chandy and Lamport, 1985): global parameters and outer
states as of it; every learner as it was once it had seen that commit and none
after it; and the answers on their way then, which their learners keep until
they are decided. A snapshot is complete once its manifest is there.

A learner passes one marker in each step, so it never catches up if one of its
steps takes `snapshot.every_rounds` rounds or more. Steering H during its
warm-up can move the next snapshot by up to a quarter of an interval.
"""

from collections.abc import Sequence

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from ddiloco.protocol import keys, wire
from ddiloco.protocol.learner_types import LearnerState
from ddiloco.protocol.messages import (
  Commit,
  Contribution,
  FragmentState,
  Member,
  PartRef,
)
from ddiloco.protocol.wire import Frozen


class Attempt(Frozen):
  """An answer that was not decided yet; its bytes are in the parts."""

  round: int
  attempt: int
  contributions: tuple[Contribution, ...]
  # Format 4 stored the payload, norms and residual of one fragment after
  # another. Later formats store all payloads, all norms, then all residuals.
  interleaved: bool = False
  repeats: bool = False  # the attempt before, whose arrays are stored only once
  has_sizes: bool = False  # of gradients, which follow the residuals


class LearnerSnapshot(Frozen):
  """One learner at a step boundary; written after its parts."""

  KIND = "learner-snapshot"
  run_id: str
  round: int  # the marker
  state: LearnerState
  attempts: tuple[Attempt, ...]  # ascending
  shapes: str  # digest of those of its arrays
  parts: tuple[PartRef, ...]


class Manifest(Frozen):
  """The list of a complete snapshot's contents; written last."""

  KIND = "snapshot"
  commit: Commit  # the marker, with the checksums of what is stored
  digest: str  # of its record
  learners: tuple[LearnerSnapshot, ...]
  members: tuple[Member, ...]  # the newest life of everybody, as of later
  # The fragments' true versions, if they are not those that the commit names.
  versions: tuple[int, ...] | UnsetType = UNSET
  trained_ns: int | UnsetType = UNSET  # of a restore point: the run's age
  before_resume: bool | UnsetType = UNSET  # A resume began after this point.
  buffers: PartRef | UnsetType = UNSET  # of a user's loop, if the run has any

  @property
  def buffers_key(self) -> str:
    """The key of those buffers, in the run that has taken it."""
    return f"{self.prefix}buffers"

  @property
  def is_restore_point(self) -> bool:
    """Whether it is kept by its age, and has no learners."""
    return self.trained_ns is not UNSET

  @property
  def prefix(self) -> str:
    """The prefix of its keys, in the run that has taken it."""
    name = keys.restore_point if self.is_restore_point else keys.snapshot
    return name(self.commit.round)

  def version_of(self, p: int) -> int:
    """The round whose merge gave the stored parameters of a fragment."""
    return self.versions[p] if self.versions else self.commit.versions[p][0]

  @property
  def left_out(self) -> tuple[int, ...]:
    """The learners that were at work and did not record themselves."""
    recorded = {item.state.learner for item in self.learners}
    absent = (m for m in self.members if m.learner not in recorded)
    return tuple(m.learner for m in absent if not m.left)


def with_bytes(
  ref: FragmentState, params: bytes, outer: bytes
) -> FragmentState:
  """A version's record, changed to name these bytes where it names others."""
  if not wire.matches(params, ref.params_checksum):
    checksum = wire.checksum(params)
    ref = replace(ref, params_bytes=len(params), params_checksum=checksum)
  if not wire.matches(outer, ref.outer_checksum):
    checksum = wire.checksum(outer)
    ref = replace(ref, outer_bytes=len(outer), outer_checksum=checksum)
  return ref


def with_fragments(
  manifest: Manifest, stored: Sequence[FragmentState]
) -> Manifest:
  """The manifest of a snapshot that holds these fragments.

  The commit keeps its version numbers, because a run's schedule fixes them.
  """
  named = [ref.version for ref in manifest.commit.fragments]
  versions = [ref.version for ref in stored]
  pairs = zip(stored, named, strict=True)
  fragments = tuple(replace(ref, version=version) for ref, version in pairs)
  return replace(
    manifest,
    commit=replace(manifest.commit, fragments=fragments),
    versions=UNSET if versions == named else tuple(versions),
  )


def restored(manifest: Manifest, run_id: str, previous: str) -> Commit:
  """The first commit of a run that goes on from a snapshot.

  The work that its learners have done counts as that of their next lives.
  `previous` is the digest of the new run's commit 0.
  """
  at_work = {item.state.learner for item in manifest.learners}
  commit = manifest.commit
  return replace(
    commit,
    run_id=run_id,
    stored=None,
    epoch=0,
    previous=previous,
    counted=(),
    refused=(),
    # The new run may have shards, or another network.
    upcoming=UNSET if commit.upcoming is UNSET else (),
    fragments=tuple(
      replace(ref, epoch=0, step=None) for ref in commit.fragments
    ),
    progress=tuple(
      replace(item, incarnation=item.incarnation + 1)
      if item.learner in at_work
      else item
      for item in commit.progress
    ),
  )
