"""Starts a run from where another one was, in an exchange of its own.

Everything is copied and verified on the way; commit 0, which makes it a run,
comes last. Cut short, it leaves nothing that anybody would take for a run,
and a second try writes the same objects again.
"""

import contextlib
import dataclasses
import functools
import json
import os
import pathlib
import re
import shlex
import uuid
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from ddiloco import config as config_lib
from ddiloco.config import (
  Config,
  ConfigError,
  migrate,
  resolver,
  steerable,
)
from ddiloco.config.types import SECOND_NS
from ddiloco.engine import objects, restoring, snapshots
from ddiloco.engine.ports import Job, run_calls
from ddiloco.engine.records import read_commit, read_members
from ddiloco.engine.restoring import Cut
from ddiloco.engine.syncer import fallback
from ddiloco.live.log import logger
from ddiloco.live.run import consent
from ddiloco.live.run.stored_run import config_of_run, read_newest, read_start
from ddiloco.live.run.workdir import exchange_url
from ddiloco.protocol import course, keys, messages
from ddiloco.protocol import numbering as numbering_lib
from ddiloco.protocol.messages import Commit, Course, FragmentState
from ddiloco.protocol.retention import SWEPT
from ddiloco.protocol.schedule import make_schedule
from ddiloco.protocol.snapshots import Manifest, with_bytes, with_fragments
from ddiloco.report import numbering
from ddiloco.store import sealing
from ddiloco.store.interface import DamagedCommit, DamagedRun, Exchange
from ddiloco.store.sealing import SealedExchange

_TAKEN = (
  "a run takes them with --config.snapshot.every_rounds=100, and by default "
  "its first restore point once every fragment has been merged"
)
_VERIFIED_BYTES_MAX = 1 << 30  # of a snapshot that is read just to list it
_OWN_FOLDER = re.compile(r"/restored-[0-9a-f]{8}/*$")


def listing(exchange: SealedExchange) -> list[Manifest]:
  """A run's complete snapshots and restore points, ascending."""
  manifests = []
  for t, prefix in keys.list_complete_snapshots(exchange.list(keys.SNAPSHOTS)):
    try:
      manifests.append(run_calls(snapshots.read_manifest(prefix), exchange))
    except ValueError as error:
      t = numbering.count_rounds(_read_course(exchange), t)
      logger.warning("the snapshot of round %d cannot be used: %s", t, error)
  return manifests


def _read_course(exchange: SealedExchange) -> Course:
  """The newest course that can be read, which numbers the snapshots' rounds.

  It is empty for a run without a warm-up.
  """
  try:
    config = read_start(exchange)[1]
  except ConfigError:
    return Course()
  if not config.sync.warmup_steps:
    return Course()
  commits = [read_newest(exchange, config)]
  for _, prefix in keys.list_complete_snapshots(exchange.list(keys.SNAPSHOTS)):
    with contextlib.suppress(ValueError):
      commits.append(
        run_calls(snapshots.read_manifest(prefix), exchange).commit
      )
  known = max(filter(None, commits), key=lambda x: x.round, default=None)
  return course.of(known) if known else Course()


def _find_step(exchange: SealedExchange, round_: int) -> int:
  """The global step of the snapshot of a round, whether or not there is one."""
  steps = numbering.find_steps(_read_course(exchange), round_, round_)
  if len(steps) > 1:
    for t, _ in keys.list_complete_snapshots(exchange.list(keys.SNAPSHOTS)):
      if t in steps:
        return t
  return steps.start


def _manifest(exchange: Exchange, t: int) -> Manifest:
  """The snapshot of global step t, or else its restore point."""
  prefix, point = keys.snapshot(t), keys.restore_point(t)
  if not exchange.get(keys.manifest(prefix)):
    prefix = point
  return run_calls(snapshots.read_manifest(prefix), exchange)


def _size(manifest: Manifest) -> int:
  fragments, learners = manifest.commit.fragments, manifest.learners
  size = sum(ref.params_bytes + ref.outer_bytes for ref in fragments)
  return size + sum(part.bytes for each in learners for part in each.parts)


def _usable(
  exchange: SealedExchange, *, verify: bool = False, but: int | None = None
) -> tuple[list[Manifest], list[str]]:
  """The snapshots not found damaged, and sentences on what was found.

  Large ones are read only with `verify`: at 12 B parameters, one has 1 TB.
  """
  usable, notes, unread = [], [], []
  for manifest in listing(exchange):
    t = numbering_lib.get_round(manifest.commit)
    if t == but:
      continue
    if verify or _size(manifest) <= _VERIFIED_BYTES_MAX:
      read = functools.partial(snapshots.read_fragment, manifest.prefix)
      try:
        for _ in restoring.read_objects(exchange, manifest, read):
          pass
        restoring.read_buffers(exchange, manifest)
      except ValueError as error:
        notes.append(f"The snapshot of round {t} is damaged: {error}.")
        continue
    else:
      unread.append(str(t))
    usable.append(manifest)
  if unread:
    notes.append(
      f"Not checked for damage, because of their size: {', '.join(unread)}. "
      "--verify reads them."
    )
  return usable, notes


def table(exchange: SealedExchange, *, verify: bool = False) -> str:
  """A table of the complete snapshots; `ConfigError` if there is none.

  Small snapshots are checked for damage, and with `verify` all are.
  """
  manifests, notes = _usable(exchange, verify=verify)
  if not manifests:
    why = f". {' '.join(notes)}" if notes else f": {_TAKEN}."
    raise ConfigError(
      f"there is no complete snapshot in {exchange.url}{why} --newest "
      "continues without one."
    )
  lines = [f"{'round':>8} {'tokens':>14} {'MB':>9}  learners"]
  for item in manifests:
    commit, size, t = (
      item.commit,
      _size(item),
      numbering_lib.get_round(item.commit),
    )
    learners = ", ".join(str(each.state.learner) for each in item.learners)
    without = ", ".join(map(str, item.left_out))
    remark = f" (without {without})" if without else ""
    if item.is_restore_point:
      remark = f" ({_describe_point(item)})"
    lines.append(
      f"{t:>8} {commit.tokens:>14,} {size / 1e6:>9.1f}  "
      + (learners or "none")
      + remark
    )
  return "\n".join([*lines, *notes])


def _describe_point(manifest: Manifest) -> str:
  hours = manifest.trained_ns / SECOND_NS / 3600
  last = _count_rounds(manifest, max(manifest.versions or (0,)))
  later = f", with merges up to round {last}" if manifest.versions else ""
  resume = ", before a resume" if manifest.before_resume else ""
  return f"restore point after {hours:.1f} h of training{resume}{later}"


def _count_rounds(manifest: Manifest, t: int) -> int:
  return numbering_lib.count_rounds(
    numbering_lib.get_warmup(manifest.commit), t
  )


def format_options(flags: Mapping[str, Any]) -> str:
  """Returns the flags that restore the run of a command that has failed."""
  workdir = flags["workdir"]
  local = flags["exchange"] == exchange_url(pathlib.Path(workdir), "")
  names = ("workdir", *(() if local else ("exchange",)), "run_key_file")
  options = [f"--{name}={flags[name]}" for name in names if flags[name]]
  return shlex.join([*options, f"--into={os.path.abspath(workdir)}-whole"])


def config_of(
  exchange: SealedExchange, workdir: pathlib.Path, learners: int | None
) -> Config:
  """The config that a run has now, for so many learners."""
  config = config_of_run(workdir, exchange)
  consent.require(config, workdir, how="give the run's --config")
  values = config.to_dict()
  if learners is not None:
    values["learners"]["count"] = learners
  return config_lib.from_dict(values)


def _with_settings_of(cut: Cut, config: Config, given: Config | None) -> Config:
  """The config without the changes that resumes have made after a cut.

  If the user has `given` a config, that holds only for the values that it
  leaves to the resolver.
  """
  then = course.launched(cut.first.genesis, _changes(cut))
  at_cut = steerable.with_values(config, then)
  if given is None:
    return at_cut
  began = migrate.parse_stored(cut.first.genesis.config)
  stored = resolver.StoredRun(began, steerable.with_values(began, then))
  kept = resolver.resolve(given.to_dict(), stored=stored)
  return steerable.with_values(config, steerable.values_of(kept))


def _changes(cut: Cut) -> tuple[messages.Change, ...]:
  return course.of(cut.manifest.commit).changes


def _remarks(cut: Cut, latest: Config, config: Config) -> list[str]:
  """Sentences on a restored run; `latest` is the original run's config now."""
  manifest, remarks = cut.manifest, []
  t = numbering_lib.get_round(manifest.commit)
  if manifest.is_restore_point:
    remarks.append(
      f"That is a {_describe_point(manifest)}. The learners' optimizers start "
      "fresh."
    )
    if not any(ref.outer_bytes for ref in manifest.commit.fragments):
      remarks[-1] += " So does the outer optimizer."
  elif manifest.versions:
    back = [
      f"fragment {p} to round {_count_rounds(manifest, manifest.versions[p])}"
      for p, ref in enumerate(manifest.commit.fragments)
      if manifest.versions[p] != ref.version
    ]
    remarks.append(f"Because of damage, it takes back {', '.join(back)}.")
  then = course.launched(cut.first.genesis, _changes(cut))
  own = steerable.values_of(config)
  for key, value in course.differing(own, then).items():
    remarks.append(
      f"Its config sets {key} = {value!r}; at round {t} the run had "
      f"{(then | course.settings(_changes(cut)))[key]!r}."
    )
  for key, value in course.differing(steerable.values_of(latest), own).items():
    if own[key] == then[key]:
      remarks.append(
        f"The later change to {key} = {value!r} is undone. To keep it, steer "
        "the new run."
      )
  return remarks


def _with_own_checkpoints(
  config: Config, source: SealedExchange, workdir: pathlib.Path
) -> Config:
  """The new run's config, with its checkpoints apart from the old run's.

  If both name the same location, the new run gets a folder inside it.
  """

  def base(location: str) -> str:
    location = _OWN_FOLDER.sub("", location).rstrip("/")
    return location if "://" in location else os.path.abspath(location)

  old = config_of_run(workdir, source), read_start(source)[1]
  taken = {base(x.live.checkpoints or f"{workdir}/checkpoints") for x in old}
  wanted = config.live.checkpoints
  if not wanted or base(wanted) not in taken:
    return config
  own = f"{base(wanted)}/restored-{uuid.uuid4().hex[:8]}"
  return config.with_keys("live", checkpoints=own)


def _read_start(
  source: SealedExchange, config: Config
) -> tuple[Commit, Config]:
  """A run's commit 0 and first config, if `config` may continue that run.

  Raises `ConfigError`: there is none, or it is of another model or codec.
  """
  first, old = read_start(source)
  # No life of the syncer has an epoch yet: its shards may be others.
  old = dataclasses.replace(old, syncer=config.syncer)
  config_lib.check_resumable(old, config)
  return first, old


def find(source: SealedExchange, t: int, config: Config) -> Cut:
  """The snapshot of round t, for a run with this config to go on from."""
  first, _ = _read_start(source, config)
  try:
    manifest = _manifest(source, _find_step(source, t))
    whose = manifest.commit.run_id, numbering_lib.get_round(manifest.commit)
    if whose != (first.run_id, t):
      raise ValueError(
        f"it belongs to round {whose[1]} of run {whose[0]}, not to this run"
      )
  except ValueError as error:
    raise _unusable(source, t, error) from error
  if not manifest.buffers and source.list(keys.BUFFERS):
    logger.warning(
      "the snapshot of round %d has no buffers, such as batch statistics, so "
      "the restored run gets the newest ones. Train it before you use it.",
      t,
    )
  read = functools.partial(snapshots.read_fragment, manifest.prefix)
  return Cut(first, manifest, read)


def newest(source: SealedExchange, config: Config) -> Cut:
  """The newest intact commit, with the best version of each fragment.

  Where a commit or its arrays are damaged no life can go on, and nobody may
  take the commit away: others have seen it, and a round has one, for ever.
  A damaged fragment goes back alone, and a warning says what it loses.

  Raises `ConfigError`: there is none, or it is of another model or codec.
  """
  from ddiloco.algo.fragments import Layout  # imports JAX
  from ddiloco.engine.loading import make_codec
  from ddiloco.engine.syncer.arrays import SyncerArrays

  first, old = _read_start(source, config)
  layout = Layout.from_json(json.loads(first.genesis.layout))
  scratch = functools.partial(SyncerArrays, old, layout, make_codec(old))
  commit, digest = _newest_commit(source, first, old)
  reader = fallback.FragmentReader(
    first, make_schedule(old.sync), scratch, numbering_lib.get_warmup(commit)
  )
  stored = []
  for p, ref in enumerate(commit.fragments):
    try:
      found = run_calls(reader.read(p, ref), source)
    except ValueError as error:
      raise ConfigError(
        f"fragment {p} cannot be restored from {source.url}: {error}. Bring "
        "its objects back from a copy of the exchange, or start a new run."
      ) from error
    if found.loss:
      logger.warning("%s", found.loss)
    ref = with_bytes(ref, found.params, found.outer)
    stored.append(replace(ref, version=found.version))

  def read(p: int, ref: FragmentState) -> Job:
    found = yield from reader.read(p, commit.fragments[p])
    if with_bytes(ref, found.params, found.outer) != ref:
      raise ValueError(f"fragment {p} has changed; stop the run first")
    return found.params, found.outer

  members = run_calls(read_members(first.run_id), source)
  manifest = Manifest(commit, digest, (), members)
  return Cut(first, with_fragments(manifest, stored), read)


def _newest_commit(
  source: SealedExchange, first: Commit, config: Config
) -> tuple[Commit, str]:
  """The newest commit that is intact or has a copy, and its digest."""
  for t in _kept_rounds(source, first, config):
    item = source.get(keys.commit(t))
    if not sealing.is_intact(item):
      item = run_calls(objects.read_commit_copy(t), source) or item
    if item is None or item.value == SWEPT:
      continue
    try:
      return read_commit(item.value, t, first.run_id)
    except DamagedRun as error:
      round_ = numbering.count_rounds(_read_course(source), t)
      problem = error.problem if isinstance(error, DamagedCommit) else error
      logger.warning("round %d is skipped: %s", round_, problem)
  raise ConfigError(
    f"no commit after the first is intact in {source.url}. Restore a "
    "snapshot, if there is one (ddiloco restore without --newest lists them), "
    "or start a new run."
  )


def _kept_rounds(source: Exchange, first: Commit, config: Config) -> list[int]:
  """The rounds whose commits retention may have left, newest first."""
  schedule, known = make_schedule(config.sync), objects.first_round(first)
  known = max([known, *run_calls(objects.list_rounds(), source)])
  t = run_calls(objects.newest_round(schedule, known), source)
  oldest = max(t - 3 * schedule.interval, 0)
  return [u for u in range(t, oldest, -1) if schedule.is_round(u)]


def restore(
  source: SealedExchange, cut: Cut, target: SealedExchange, config: Config
) -> None:
  """Starts a run with this config in `target`; nobody works on it yet.

  Raises `ConfigError`: the snapshot is damaged, or the target holds a run.
  """
  if target.get(keys.commit(0)) is not None:
    raise ConfigError(
      f"{target.url} holds a run already. Choose another --into (or another "
      "--into_exchange), or resume that run with ddiloco local."
    )
  try:
    has_order = restoring.start(source, cut, target, config, uuid.uuid4().hex)
  except restoring.DamagedCut as error:
    t = numbering_lib.get_round(cut.manifest.commit)
    raise _unusable(source, t, error) from error
  if not has_order:
    logger.warning(
      "the run's record of its data order is missing or damaged, so the "
      "restored run reads the data from the beginning"
    )


def _unusable(source: SealedExchange, t: int, why: ValueError) -> ConfigError:
  usable, _ = _usable(source, but=t)
  rounds = ", ".join(
    str(numbering_lib.get_round(item.commit)) for item in usable
  )
  others = f"There are complete ones of rounds {rounds}."
  if not rounds and listing(source):
    others = "There is no other intact one; --newest continues without one."
  elif not rounds:
    others = f"There is none: {_TAKEN}."
  return ConfigError(
    f"the snapshot of round {t} cannot be used: {why}. {others}"
  )
