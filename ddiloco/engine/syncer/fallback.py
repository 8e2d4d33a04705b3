"""Reads the newest usable version of one fragment of a damaged run.

A version rests on a chain of objects, and the kept commits all share the older
part of that chain. So going back by commits does not get past a lost step. This
goes back for the damaged fragment alone, to the newest version that an intact
record names and whose bytes match that record. Its outer state starts fresh.
"""

import contextlib
from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from ddiloco.engine import jobs, records, snapshots
from ddiloco.engine.interfaces import Downlink, SyncerArrays
from ddiloco.engine.ports import Job
from ddiloco.engine.syncer import storage
from ddiloco.protocol import keys, messages, numbering, rounds, wire
from ddiloco.protocol.messages import Commit, FragmentState, StepLink
from ddiloco.protocol.schedule import Schedule
from ddiloco.protocol.snapshots import Manifest


class ReadFragment(NamedTuple):
  """What could be read of a fragment."""

  version: int  # of the parameters
  params: bytes
  outer: bytes
  loss: str  # sentences on what is not as the commit names it; "": nothing


class _Candidate(NamedTuple):
  ref: FragmentState
  prefix: str  # of the snapshot that holds it; "": it is in `state/`


class FragmentReader:
  """Reads the fragments of one run."""

  def __init__(
    self,
    first: Commit,
    schedule: Schedule,
    scratch: Callable[[], SyncerArrays],
    warmup: numbering.Warmup = (),
  ) -> None:
    """Takes the run's commit 0, and a function that makes empty arrays."""
    self._warmup = warmup
    self._first, self._schedule, self._scratch = first, schedule, scratch

  def read(self, p: int, ref: FragmentState) -> Job[ReadFragment]:
    """Returns this version, or else the best substitute.

    Raises:
      ValueError: no version of the fragment can be read.
    """
    try:
      found = yield from storage.read_fragment(p, ref, self._scratch())
    except ValueError as error:
      cause = str(error)
    else:
      return ReadFragment(ref.version, found.params, found.outer, found.warning)
    for candidate in (yield from self._list_older(p, ref)):
      with contextlib.suppress(ValueError):
        params = yield from self._read_params(p, candidate)
        break
    else:
      raise ValueError(f"{cause}, and no older version can be read")
    version = candidate.ref.version
    loss = self._describe(p, ref.version, version)
    loss = f"{loss} Its outer state starts fresh. The cause: {cause}"
    return ReadFragment(version, params, b"", loss)

  def _describe(self, p: int, wanted: int, version: int) -> str:
    first = self._schedule.version_before(
      p, version + self._schedule.interval + 1
    )
    lost = range(first, wanted + 1, self._schedule.interval)
    if not lost:
      return f"fragment {p} keeps its exact parameters."
    since, until, back_to = (
      numbering.count_rounds(self._warmup, t) for t in (first, wanted, version)
    )
    merges = f"merge of round {until} is"
    if len(lost) > 1:
      merges = f"{len(lost)} merges of rounds {since} to {until} are"
    return f"fragment {p} goes back to round {back_to}: its {merges} lost."

  def _read_params(self, p: int, candidate: _Candidate) -> Job[bytes]:
    ref, prefix = candidate
    if prefix:
      ref = replace(ref, outer_bytes=0)
      return (yield from snapshots.read_fragment(prefix, p, ref))[0]
    return (yield from records.read_params(p, ref, self._scratch().downlink))

  # --- The records of older versions ------------------------------------------

  def _list_older(self, p: int, ref: FragmentState) -> Job[list[_Candidate]]:
    """Returns the other places that hold this version or an older one."""
    refs = yield from self._from_commits(p, ref)
    if downlink := self._scratch().downlink:
      refs += yield from self._from_steps(p, downlink)
    if self._first.genesis and self._first.genesis.origin is None:
      refs.append(self._first.fragments[p])
    found = [_Candidate(x, "") for x in dict.fromkeys(refs) if x != ref]
    found += yield from self._from_snapshots(p)
    older = [x for x in found if x.ref.version <= ref.version]
    return sorted(older, key=lambda x: -x.ref.version)

  def _from_commits(
    self, p: int, ref: FragmentState
  ) -> Job[list[FragmentState]]:
    refs: list[FragmentState] = []
    t = ref.version
    while t := self._schedule.previous_round(t):
      item = yield from jobs.get(keys.commit(t))
      if item is None and t != rounds.find_end(self._schedule, t):
        continue  # This step may belong to a later round.
      commit = records.read_record(Commit, item)
      if not commit or (commit.run_id, commit.round) != (self._first.run_id, t):
        break
      ref = commit.fragments[p]
      refs.append(ref)
      t = ref.version
    return refs

  def _from_steps(self, p: int, downlink: Downlink) -> Job[list[FragmentState]]:
    """Each step ends with a record of the committed version before it."""
    refs: list[FragmentState] = []
    for name in (yield from jobs.list_keys(keys.STATES)):
      parts = keys.state_parts(name)
      if parts is None or parts[1:] != (p, "step"):
        continue
      item = yield from jobs.get(name)
      value = item.value if item else b""
      data = value[downlink.payload_bytes(p, value) :]
      with contextlib.suppress(wire.WireError):
        link = messages.decode(StepLink, data)
        if (link.run_id, link.fragment) == (self._first.run_id, p):
          refs.append(link.previous)
    return refs

  def _from_snapshots(self, p: int) -> Job[list[_Candidate]]:
    manifests: list[Manifest] = yield from snapshots.read_all()
    found = [
      _Candidate(
        replace(x.commit.fragments[p], version=x.version_of(p)), x.prefix
      )
      for x in manifests
      if x.commit.run_id == self._first.run_id
    ]
    with contextlib.suppress(ValueError):
      origin = yield from snapshots.read_manifest(keys.ORIGIN)
      found.append(_Candidate(origin.commit.fragments[p], keys.ORIGIN))
    return found
