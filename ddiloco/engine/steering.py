"""Requests to change a run's settings: how they are made, read and followed.

Requests are numbered objects that anybody with access to the exchange may have
written. A commit says how many of them are dealt with, so one read finds out
whether there is a new one, however old the run is.

`ddiloco steer`, a resume and a restore all create a request, `steer/<n>`, with
the next free number. The syncer looks for a new one twice a second, unless the
run is idle. It checks the request like a config, and skips one that is invalid,
unauthenticated or from another run.

Every commit carries all changes, at about 150 bytes each. At 256 KiB, further
changes are refused, except for a new budget on resume or restore.
"""

import logging
from collections.abc import Callable, Collection, Sequence
from typing import Literal, NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from ddiloco.config import Config, ConfigError, steerable
from ddiloco.config import values as values_lib
from ddiloco.config.steerable import Value, Values
from ddiloco.engine import jobs
from ddiloco.engine.plugins import importing
from ddiloco.engine.ports import Job
from ddiloco.protocol import course as course_lib
from ddiloco.protocol import keys, messages, numbering, rounds, wire
from ddiloco.protocol import pace as pace_lib
from ddiloco.protocol.learner_types import Bearing
from ddiloco.protocol.messages import Change, ChangeRequest, Commit, Genesis
from ddiloco.protocol.rules import Rules, rules_without_run
from ddiloco.protocol.syncer_types import Requested

Source = Literal["steer", "resume", "restore"]
# Every commit carries all changes. One takes about 150 bytes.
HISTORY_BYTES_MAX = 256 * 1024
_AT_ONCE_MAX = 64  # requests that one commit deals with
_LEARNER_MAX = 999_999  # A member's key has six digits for it.
_logger = logging.getLogger("ddiloco")


class Standing(NamedTuple):
  """A run's settings as of a commit, with the requests that wait."""

  config: Config  # with all changes, also those that wait
  changes: tuple[Change, ...]  # the commit's, and those that wait
  requested: Requested | None  # None: nothing waits
  last: int  # the number of the newest request
  refusals: tuple[str, ...]

  @property
  def waiting(self) -> dict[str, Value]:
    """The values that the valid requests ask for."""
    return course_lib.settings(self.requested.changes if self.requested else ())

  @property
  def values(self) -> dict[str, Value]:
    """The value of every key that can be steered, after all changes."""
    return _list_values(self.config, self.changes)


def _list_values(config: Config, changes: Sequence[Change]) -> dict[str, Value]:
  interval = pace_lib.find_newest_interval(changes, config.sync.interval_steps)
  return steerable.values_of(config) | {steerable.INTERVAL: interval}


def find_changed(standing: Standing, values: Values) -> dict[str, Value]:
  """Those of these values that the run does not have; `ConfigError` if bad."""
  config = steerable.checked(standing.config, values)
  return course_lib.differing(_read_checked(config, values), standing.values)


def _read_checked(config: Config, values: Values) -> dict[str, Value]:
  """The values as their checked config has them; it lacks a new H."""
  typed = steerable.values_of(config)
  return {key: typed.get(key, value) for key, value in values.items()}


def read(config: Config, genesis: Genesis, commit: Commit) -> Job[Standing]:
  """Reads and checks the requests that a commit has not dealt with.

  `config` is any that may continue the run. Returns a `Standing`.
  """
  course, own = course_lib.of(commit), config
  started = steerable.stored_values(genesis.config)
  values = started | course_lib.settings(course.changes)
  config = steerable.with_values(config, values)
  changes, refusals, last = course.changes, [], course.requests
  while last < course.requests + _AT_ONCE_MAX:
    item = yield from jobs.get(keys.change_request(last + 1))
    if item is None:
      break
    last += 1
    try:
      change, changed = _check(item.value, last, commit.run_id, config, changes)
      _require_consent(dict(change.settings), own)
      config, changes = changed, (*changes, change)
    except (ConfigError, wire.WireError) as error:
      refusals.append(f"request {last} is refused: {error!s:.500}")
  requested = None
  if last > course.requests:
    new = changes[len(course.changes) :]
    requested = Requested(course.requests, last, new)
  return Standing(config, changes, requested, last, tuple(refusals))


def _require_consent(values: Values, own: Config) -> None:
  """Refuses a function that the process that reads a request has not named."""
  if refused := importing.not_allowed(values_lib.functions_among(values), own):
    key, name = refused.popitem()
    raise ConfigError(
      f"{key} = {name!r} is not in the run's config, and for safety a steering "
      "request cannot import code. If you trust it, stop the run and resume it "
      f"with that value as --config.{key}."
    )


def _check(
  data: bytes,
  number: int,
  run_id: str,
  config: Config,
  earlier: tuple[Change, ...],
) -> tuple[Change, Config]:
  """The change that a request asks for, and the config after it."""
  request = messages.decode(ChangeRequest, data)
  if request.run_id != run_id:
    raise ConfigError("it belongs to another run.")
  values = dict(request.settings)
  named = (*(request.exclude or ()), *(request.readmit or ()))
  if not (values or named):
    raise ConfigError("it names no key.")
  if len(set(named)) < len(named):
    raise ConfigError("a learner is named twice. Exclude it or readmit it.")
  if not all(0 <= m <= _LEARNER_MAX for m in named):
    raise ConfigError(f"a learner's ID is between 0 and {_LEARNER_MAX:,}.")
  changed = steerable.checked(config, values)
  new, before = _read_checked(changed, values), _list_values(config, earlier)
  old = {key: before[key] for key in new}
  change = Change(
    number,
    request.source,
    tuple(new.items()),
    tuple(old.items()),
    exclude=request.exclude,
    readmit=request.readmit,
  )
  # The budget can always change, or a run could be neither ended nor resumed.
  if not values.keys() <= set(steerable.LIMITS) or request.source == "steer":
    if len(wire.frame("changes", (*earlier, change))) > HISTORY_BYTES_MAX:
      raise ConfigError(
        f"the run's {len(earlier):,} changes fill the {HISTORY_BYTES_MAX:,} "
        "bytes that a commit has for them. Export the model and start a new "
        "run from it (init.path)."
      )
  return change, changed


def post(
  config: Config,
  genesis: Genesis,
  commit: Commit,
  source: Source,
  wanted: Callable[[Standing], Values],
  nonce: str,
  *,
  exclude: tuple[int, ...] = (),
  readmit: tuple[int, ...] = (),
) -> Job[Standing]:
  """Requests the values that are `wanted`, if any; returns the `Standing`.

  They are asked for again if somebody else's request comes first. The request
  may also exclude and readmit learners.

  Raises:
    ConfigError: the run cannot have these values. Nothing is written then.
  """
  while True:
    standing = yield from read(config, genesis, commit)
    values = wanted(standing)
    if not (values or exclude or readmit):
      return standing
    if standing.last >= course_lib.of(commit).requests + _AT_ONCE_MAX:
      raise ConfigError(
        f"{_AT_ONCE_MAX} requests to change settings are waiting. Let the run "
        "make a commit with its present settings first."
      )
    steerable.checked(standing.config, values)  # before it is encoded
    _require_consent(values, config)
    request = ChangeRequest(
      commit.run_id,
      source,
      tuple(values.items()),
      nonce,
      exclude=exclude or UNSET,
      readmit=readmit or UNSET,
    )
    data, number = messages.encode(request), standing.last + 1
    try:
      change, changed = _check(
        data, number, commit.run_id, standing.config, standing.changes
      )
    except wire.WireError as error:
      raise ConfigError(f"these values cannot be requested: {error}") from error
    where = keys.change_request(number), data
    if (yield from jobs.put_if_absent(*where, durable=True)):
      before = standing.requested or Requested(standing.last, number, ())
      requested = Requested(before.after, number, (*before.changes, change))
      changes = (*standing.changes, change)
      return Standing(changed, changes, requested, number, standing.refusals)


# --- Resuming -----------------------------------------------------------------


def _relaunched(
  config: Config, genesis: Genesis, standing: Standing
) -> dict[str, Value]:
  """The values in which a config differs from the run's last launch."""
  launched = course_lib.launched(genesis, standing.changes)
  return course_lib.differing(steerable.values_of(config), launched)


def _is_over(
  config: Config, genesis: Genesis, commit: Commit, standing: Standing
) -> bool:
  rules = rules_without_run(config)
  waiting = standing.waiting | _relaunched(config, genesis, standing)
  return course_lib.ended(rules, commit, waiting)


def is_over(config: Config, genesis: Genesis, commit: Commit) -> Job[bool]:
  """Whether the run is over for a process that starts with this config.

  It is not if that config or a request that waits raises the limit.
  """
  rules = rules_without_run(config)
  if not course_lib.ended(rules, commit):
    return False
  standing = yield from read(config, genesis, commit)
  return _is_over(config, genesis, commit, standing)


def resumed_config(
  config: Config, genesis: Genesis, commit: Commit
) -> Job[Config]:
  """The config that a run would have if it were resumed with this one."""
  standing = yield from read(config, genesis, commit)
  values = steerable.values_of(config, steerable.LIMITS)
  values |= course_lib.settings(standing.changes)
  values |= _relaunched(config, genesis, standing)
  return steerable.with_values(standing.config, values)


def resume(
  config: Config,
  genesis: Genesis,
  commit: Commit,
  nonce: str,
  source: Source = "resume",
  *,
  only: Collection[str] = steerable.KEYS,
) -> Job[Standing]:
  """Requests what a config changes about the run; returns the `Standing`.

  Keys that are not in `only` stay as they are, or as a request will set them.
  """

  def wanted(standing: Standing) -> Values:
    if source == "resume" and _is_over(config, genesis, commit, standing):
      return {}  # a finished run is left as it is
    changed = _relaunched(config, genesis, standing)
    return {key: x for key, x in changed.items() if key in only}

  return (yield from post(config, genesis, commit, source, wanted, nonce))


def inherited(config: Config, genesis: Genesis) -> Config:
  """The config for the genesis of a run that is restored from this genesis's.

  It keeps the settings that the old run began with, because the changes since
  then are carried over. What the config changes is requested by `resume`.
  """
  started = steerable.stored_values(genesis.config)
  return steerable.with_values(config, started)


def overridden(config: Config, standing: Standing) -> list[str]:
  """Sentences about a config's values that earlier steering overrides."""
  own, now = map(steerable.values_of, (config, standing.config))
  return [
    f"{key} stays at {value!r}, to which the run was steered, although the "
    f"config has {own[key]!r}. To go back: ddiloco steer {key}={own[key]}"
    for key, value in course_lib.differing(now, own).items()
  ]


# --- Learners -----------------------------------------------------------------


class SettingsTracker:
  """Tells a learner what commits say about the run's course."""

  def __init__(self, config: Config, genesis: Genesis, rules: Rules) -> None:
    """Takes the config that the incarnation was started with."""
    self._config, self._genesis, self._rules = config, genesis, rules
    names = [key for key in steerable.KEYS if key not in steerable.LIMITS]
    self._own = steerable.values_of(config, names)
    self._started = steerable.stored_values(genesis.config)
    self._early: tuple[Change, ...] = ()
    self._announced: int | None = None  # changes that were logged

  def join(self, commit: Commit) -> Job[Bearing | None]:
    """The bearing of the commit at which the incarnation starts.

    Requests that wait count from the incarnation's first step. Otherwise a
    learning rate at which no update is finite could never be lowered, because
    that takes a commit.
    """
    standing = yield from read(self._config, self._genesis, commit)
    if standing.waiting:
      self._early = standing.changes
    over = _is_over(self._config, self._genesis, commit, standing)
    return self._bearing(commit, over)

  def bearing(self, commit: Commit) -> Bearing | None:
    """The bearing of a later commit."""
    return self._bearing(commit, course_lib.ended(self._rules, commit))

  def _bearing(self, commit: Commit, over: bool) -> Bearing | None:
    course, t = course_lib.of(commit), commit.round
    changes = [change for change in course.changes if change.round <= t]
    if self._announced is not None:
      for change in changes[self._announced :]:
        at = numbering.count_rounds(course.warmup or (), change.round)
        _logger.info("%s", course_lib.sentence(replace(change, round=at)))
    self._announced = len(changes)
    if len(changes) < len(self._early):
      changes = list(self._early)
    changed = course_lib.settings(changes)
    values = self._started | changed
    settings = tuple(
      (key, values[key])
      for key, own in self._own.items()
      # A reader keeps its mixture unless it is told one, even its first one.
      if values[key] != own or (key == steerable.MIXTURE and key in changed)
    )
    plain = over == self._rules.ended(t, commit.tokens)
    pace = pace_lib.read_commit(commit)
    # A limit holds from its announcement on.
    known = changes if len(changes) > len(course.changes) else course.changes
    _, limit = course_lib.read_limits(self._rules, course_lib.settings(known))
    bearing = Bearing(
      over=over,
      closing=course.closing,
      settings=settings,
      pace=pace,
      upcoming=rounds.get_upcoming(commit),
      token_limit=None if limit == self._rules.stop_tokens else limit,
    )
    return None if plain and bearing == Bearing(over) else bearing
