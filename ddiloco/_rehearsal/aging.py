"""Moves a stopped run to a later round, without training the rounds between.

The newest commit is written again under a later round, with the newest versions
that are stored in full. All earlier rounds get the emptied commit keys that a
long run has. Members, leases, event logs and checkpoints stay as they are.

The syncer and a quorum of islands then start and train for 16 rounds, with the
links' latency but no rate limit. For comparison, the same is done once without
skipping ahead.
"""

import os

from msgspec import UNSET
from msgspec.structs import replace

from ddiloco._rehearsal.bucket import Bucket
from ddiloco.config import Config
from ddiloco.live._store import parts as parts_lib
from ddiloco.protocol import keys, messages, wire
from ddiloco.protocol.messages import Commit, FragmentState
from ddiloco.protocol.schedule import make_schedule

_PARTS = 2  # of a value, so that the next start is quick


def move_run(bucket: Bucket, config: Config, newest: Commit, least: int) -> int:
  """Moves the run to round `least` or a little later; returns that round.

  It is the same place in the schedule, whatever `least` is.
  """
  schedule = make_schedule(config.sync)
  period = schedule.interval * config.codec.down_full_every
  t = (max(least, newest.round) // period + 1) * period
  stored = _newest_stored(bucket)
  for folder in (keys.STATES, keys.ANSWERS):
    for name in [*bucket.names(folder), *bucket.names(parts_lib.ROOT + folder)]:
      bucket.delete(name)
  fragments = []
  for p, ref in enumerate(newest.fragments):
    where = schedule.version_before(p, t + 1), p, ref.epoch
    params, outer = stored[p, "params"], stored[p, "outer"]
    _write(bucket, keys.params(*where), params)
    _write(bucket, keys.outer_state(*where), outer)
    fragments.append(
      FragmentState(
        version=where[0],
        epoch=ref.epoch,
        params_bytes=len(params),
        params_checksum=wire.checksum(params),
        outer_bytes=len(outer),
        outer_checksum=wire.checksum(outer),
      )
    )
  commit = replace(
    newest,
    round=t,
    fragments=tuple(fragments),
    counted=(),
    refused=(),
    upcoming=UNSET,  # Each step of the next interval is a round.
  )
  bucket.put(keys.commit(t), parts_lib.frame(messages.encode(commit)))
  bucket.add_history(schedule, t)
  return t


def _newest_stored(bucket: Bucket) -> dict[tuple[int, str], bytes]:
  """Each fragment's newest parameters and outer state, by (fragment, kind)."""
  newest = {}
  for name in bucket.names(keys.STATES):  # in the order of versions
    if (parts := keys.state_parts(name)) and parts[2] != "step":
      newest[parts[1:]] = name
  return {what: _read(bucket, name) for what, name in newest.items()}


def _data(bucket: Bucket, name: str) -> bytes:
  found = bucket.get(name)
  assert found is not None, f"{name} is missing"
  return found.data


def _read(bucket: Bucket, key: str) -> bytes:
  data = _data(bucket, key)
  if not parts_lib.is_manifest(data):
    return parts_lib.unframe(data)
  manifest = parts_lib.Manifest.decode(data)
  return b"".join(
    manifest.decode_part(i, _data(bucket, manifest.part_name(key, i)))
    for i in range(manifest.split.count)
  )


def _write(bucket: Bucket, key: str, value: bytes) -> None:
  if not value:
    bucket.put(key, parts_lib.frame(value))
    return
  split = parts_lib.Split(len(value), -(-len(value) // _PARTS))
  manifest = parts_lib.Manifest(os.urandom(parts_lib.TOKEN_BYTES), split)
  for i in range(split.count):
    bucket.put(manifest.part_name(key, i), manifest.encode_part(i, value))
  bucket.put(key, manifest.encode())
