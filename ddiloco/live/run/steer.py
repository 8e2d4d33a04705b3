"""Steers a run from outside: checks a change, requests it and follows it.

Each learner uses the new values for every step that it starts after it has seen
the commit at which they take effect. The syncer uses them from that round on. A
new budget counts as soon as it is announced, tau rounds earlier.

After a resume with new values, learners use the new inner rate and mixture from
their first step. A new outer rate starts at the commit that the report names,
tau rounds after the first new one. A restored run inherits the changes that
were made up to its snapshot.

A learner that starts while a change is waiting uses it from its first step, so
you can lower a rate at which no update is finite any more.

To check for a program's method `steer(config)`, the command builds the program
on the CPU. Your own outer optimizer is built again from the changed `outer`
group, and must keep the shapes of its state.

The `inner` keys and `data.mixture` are refused for a program without that
method, and for a joined loop, which has its own optimizer and data.
"""

import pathlib
import re
import time
import uuid
from collections.abc import Sequence

from ddiloco import config as config_lib
from ddiloco.config import Config, ConfigError, recipe, spelling, steerable
from ddiloco.config import values as values_lib
from ddiloco.config.keys import KEYS
from ddiloco.config.steerable import Value, Values
from ddiloco.engine import records, startup, steering
from ddiloco.engine.data import record
from ddiloco.engine.ports import run_calls
from ddiloco.live.run import consent, stored_run
from ddiloco.protocol import course, numbering, timing
from ddiloco.protocol.guard import conduct, findings
from ddiloco.protocol.messages import Change, Health
from ddiloco.protocol.rules import rules_without_run
from ddiloco.protocol.schedule import make_schedule
from ddiloco.report import numbering as numbering_lib
from ddiloco.store.sealing import SealedExchange

_LOOK_S = 0.2


def parse(assignments: Sequence[str]) -> dict[str, Value]:
  """The values of `KEY=VALUE` words; raises `ConfigError`."""
  values: dict[str, Value] = {}
  for word in assignments:
    key, equals, text = word.partition("=")
    if not equals:
      raise ConfigError(
        f"{word[:80]!r} sets nothing. Write KEY=VALUE, as in "
        "inner.learning_rate=1e-3."
      )
    key = key.lstrip("-").removeprefix("config.")
    steerable.check_key(key)
    if key in values:
      raise ConfigError(f"{key} is given twice.")
    kind = type(KEYS[key].default)
    try:
      values[key] = spelling.whole_number(text) if kind is int else kind(text)
    except ValueError as error:
      expected = "a whole number" if kind is int else "a number"
      raise ConfigError(f"{key} = {text[:80]!r} is not {expected}.") from error
  return values


def parse_learners(flag: str, words: Sequence[str]) -> tuple[int, ...]:
  """The IDs that a repeated flag names, as in 1,3; raises `ConfigError`."""
  items = [item.strip() for word in words for item in word.split(",")]
  for item in items:
    if not re.fullmatch("[0-9]{1,6}", item):
      raise ConfigError(
        f"--{flag} takes the IDs of learners, as in --{flag}=1,3, but "
        f"{item[:80]!r} is none. ddiloco status lists them."
      )
  return tuple(sorted(set(map(int, items))))


class Helm:
  """A run, as somebody who steers it sees it."""

  def __init__(self, exchange: SealedExchange, workdir: pathlib.Path) -> None:
    """Finds the run's newest commit; `ConfigError` if there is no run."""
    self._exchange, self._workdir = exchange, workdir
    self._config = stored_run.config_of_run(workdir, exchange)
    self._schedule = make_schedule(self._config.sync)
    self._newest = run_calls(startup.find_newest(self._schedule), exchange)
    if self._newest is None:
      stored_run.read_start(exchange)  # says that there is none

  @property
  def round(self) -> int:
    """The round of the newest commit that was seen."""
    return numbering.get_round(self._newest.commit)

  def _standing(self) -> steering.Standing:
    commit, _, genesis = self._newest
    job = steering.read(self._config, genesis, commit)
    standing: steering.Standing = run_calls(job, self._exchange)
    return standing

  def is_over(self) -> bool:
    """Whether the newest commit that was seen ends the run."""
    rules = rules_without_run(self._config)
    return course.ended(rules, self._newest.commit)

  def overview(self) -> str:
    """The run's settings, and the changes that have led to them."""
    standing, commit = self._standing(), self._newest.commit
    lines = [f"The run is at round {self.round:,}, {commit.tokens:,} tokens."]
    lines += [f"  {key} = {x!r}" for key, x in standing.values.items()]
    lines += (course.sentence(self._convert(x)) for x in standing.changes)
    found = findings.find(self._health(), commit.round, self._schedule.interval)
    excluded = (x.text for x in found if x.kind == "excluded")
    warmup = numbering.get_warmup(commit)
    lines += (timing.convert_rounds(text, warmup) for text in excluded)
    return "\n".join(lines)

  def _convert(self, change: Change) -> Change:
    return numbering_lib.convert_change(course.of(self._newest.commit), change)

  def _health(self) -> Health:
    """The newest commit's health, with the exclusions that wait."""
    health = conduct.read(self._newest.commit)
    return conduct.apply_requests(health, self._standing().changes)

  def _select_learners(
    self, exclude: tuple[int, ...], readmit: tuple[int, ...]
  ) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Those of the learners for which a request would change something."""
    if not (exclude or readmit):
      return (), ()
    if both := set(exclude) & set(readmit):
      raise ConfigError(
        f"learner {min(both)} is named by --exclude and by --readmit. Give "
        "only one of them."
      )
    incarnations = run_calls(records.list_lives(), self._exchange)
    known = {*incarnations, *range(self._config.learners.count)}
    if unknown := {*exclude, *readmit} - known:
      raise ConfigError(
        f"the run has no learner {min(unknown)}. Its learners are "
        f"{', '.join(map(str, sorted(known)))}."
      )
    health = self._health()
    excluded = {x.learner for x in health.learners if x.excluded}
    suspects = {x.learner for x in health.learners if conduct.is_suspect(x)}
    left = known - excluded - set(exclude) | set(readmit)
    if exclude and len(left) < self._config.quorum:
      raise ConfigError(
        f"a round needs the updates of {self._config.quorum} of the run's "
        f"learners (sync.quorum_min), but only {len(left)} would be left. Add "
        "or readmit a learner first, or stop the run."
      )
    return (
      tuple(m for m in exclude if m not in excluded),
      tuple(m for m in readmit if m in excluded | suspects),
    )

  def follow_length(self, values: Values) -> tuple[dict[str, Value], str]:
    """The changes to the schedule that these values imply, and a remark."""
    before = self._standing().config
    limits = {key: values[key] for key in steerable.LIMITS if key in values}
    # The other values may be valid only with the new schedule.
    after = steerable.with_values(steerable.checked(before, limits), values)
    return recipe.follow_length(before, after, KEYS.keys() - values.keys())

  def request(
    self,
    values: Values,
    *,
    exclude: tuple[int, ...] = (),
    readmit: tuple[int, ...] = (),
  ) -> Change | None:
    """Requests these values and exclusions; None if the run has them already.

    Raises:
      ConfigError: the run cannot have them. Nothing is written then.
    """

    def wanted(standing: steering.Standing) -> Values:
      changed = steering.find_changed(standing, values)
      self._check_program(steerable.checked(standing.config, values), changed)
      return changed

    commit, _, genesis = self._newest
    exclude, readmit = self._select_learners(exclude, readmit)
    if not (wanted(self._standing()) or exclude or readmit):
      return None
    run, nonce = (self._config, genesis, commit), uuid.uuid4().hex
    job = steering.post(
      *run, "steer", wanted, nonce, exclude=exclude, readmit=readmit
    )
    change: Change = run_calls(job, self._exchange).changes[-1]
    return change

  def _check_program(self, config: Config, changed: Values) -> None:
    """Raises `ConfigError` if the learners could not follow these values."""
    theirs = [x for x in changed if x in (*steerable.INNER, steerable.MIXTURE)]
    if not theirs:
      return
    if config.program == config_lib.OWN_LOOP:
      raise ConfigError(
        f"{theirs[0]} has no effect on this run: its learners are loops that "
        "call ddiloco.join, and have their own optimizers and data. Change the "
        "script, and restart one learner at a time."
      )
    built_in = config.program == Config().program
    own_schedule = values_lib.is_function(config.inner.schedule)
    if built_in and not own_schedule and steerable.MIXTURE not in changed:
      return
    # The user has typed what has changed.
    keys = [key for key in values_lib.KEYS if key not in changed]
    how = "name the run's --workdir"
    consent.require(config, self._workdir, how=how, keys=keys)
    from ddiloco.engine.data.handover import Handover  # imports JAX

    data = record.RunData(config, self._exchange)
    cache_dir = str(self._workdir / "cache")
    try:
      program = Handover(config, cache_dir, data).load_program(None)
      if steerable.MIXTURE in changed and hasattr(program, "check"):
        program.check()
    except ConfigError as error:
      raise ConfigError(
        f"{error} (A change of {theirs[0]} is checked with the run's program "
        "and data, which this machine must be able to read.)"
      ) from error
    if not hasattr(program, "steer"):
      raise ConfigError(
        f"{theirs[0]} cannot change while this run is on, because its program "
        f"{config.program} has no method steer(config). Stop the run and "
        f"resume it with --config.{theirs[0]}={changed[theirs[0]]}."
      )

  def explain_interval(self, change: Change) -> str:
    """What a change of H means for the settings that count rounds, if any."""
    interval = dict(change.settings).get(steerable.INTERVAL)
    if interval is None:
      return ""
    config = self._standing().config
    counts_rounds = {
      "stop.rounds": config.stop.rounds > 0,
      "inner.clock": config.inner.clock == "round",
      "outer.clock": config.outer.clock == "round",
      "island.round": config.program == config_lib.OWN_LOOP,
    }
    first = config.sync.interval_steps
    text = (
      f"Rounds keep their numbers: {first:,} global steps then last "
      f"{interval:,} inner steps."
    )
    if keys := [key for key, counts in counts_rounds.items() if counts]:
      text += f" These go on counting global steps: {', '.join(keys)}."
    return text

  def follow(self, change: Change, wait_s: float) -> Change:
    """The change once a commit has named its round, or as it was if none did.

    Its `round` is the one that users count.

    Raises:
      ConfigError: the syncer has refused it.
    """
    end_s = time.monotonic() + wait_s
    while course.of(self._newest.commit).requests < change.request:
      if self.is_over() or time.monotonic() >= end_s:
        return change
      time.sleep(_LOOK_S)
      job = startup.find_newer(self._newest, self._schedule)
      self._newest = run_calls(job, self._exchange)
    for named in course.of(self._newest.commit).changes:
      if named.request == change.request:
        return self._convert(named)
    raise ConfigError(
      f"the syncer has refused request {change.request}; its log says why."
    )
