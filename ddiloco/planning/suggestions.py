"""Chooses the settings that suit a planned run's islands and links."""

import dataclasses
import math
from typing import Any

from ddiloco import config as config_lib
from ddiloco.config import ConfigError, derived, learner_value
from ddiloco.config.algorithms import ALGORITHMS
from ddiloco.config.codecs import TWO_BITS
from ddiloco.config.keys import KEYS, evaluate, scope
from ddiloco.config.types import Apply, Wait
from ddiloco.planning import forecast
from ddiloco.planning.cautions import findings
from ddiloco.planning.plan import Exchange, Setting
from ddiloco.protocol import shares
from ddiloco.report.formats import percent

BUSY = 0.5  # of a link, on average, by what is suggested
INTERVAL, _INTERVAL_MAX = 24, 192  # H: the paper's, and the last tried
_SHORT_INTERVALS = 12, 6  # The last leaves room for tau = 2.
_REAL_INTERVAL_MAX = 4800  # the longest real H that is suggested as H
# H / tau, as in the paper. With a longer tau, the pace rule would let commits
# overwrite more than a tenth of the steps.
_INTERVAL_PER_TAU = 12
# The same if steps are kept, so that the pace still follows the interval.
_KEEPING_INTERVAL_PER_TAU = 3
ONE_BIT = "sign1"  # for very slow links
_KEPT_CODECS = "int4", ONE_BIT  # Only a user chooses these.


@dataclasses.dataclass(frozen=True)
class Suggestion:
  """A key of the config, what it is, what it should be, and why."""

  key: str
  now: Any
  value: Any
  why: str

  @property
  def is_change(self) -> bool:
    """Whether the value means something else than the config's."""
    now, value = self.now, self.value
    if isinstance(value, tuple):  # an entry for each learner
      now = tuple(learner_value(now, i) for i in range(len(value)))
    return now != value

  def __str__(self) -> str:
    change = f" (now {self.now})" if self.is_change else ""
    return f"{self.key} = {self.value}{change}: {self.why}"


def draft_advice(asked: Setting) -> tuple[Proposal, Setting | None]:
  """The suggestions, and a setting with a smaller H if there is one."""
  sync, shorter = asked.config.sync, None
  if asked.config.algorithm == "decoupled_diloco" and (
    sync.apply is Apply.WHEN_SEEN and sync.wait is Wait.NEVER
  ):
    draft = _choose_interval(asked)
    if draft.now.config.sync.interval_steps < sync.interval_steps:
      shorter, draft = draft.now, _keep_interval(asked)
    if draft.keeps and draft.is_throttled:
      real = forecast.Run(draft.now).pace.real_interval_steps
      why = f"the run lengthens it to about {real:,.0f} by itself"
      draft.choose(
        "sync.interval_steps", draft.now.config.sync.interval_steps, why
      )
  else:
    draft = Proposal(asked)
    _share_out(draft)
  shares.make_shares(config_lib.from_dict(draft.now.config.to_dict()))
  return draft, shorter


def _keep_interval(asked: Setting) -> Proposal:
  """Chooses the exchange for the config's H, with its fragments if they do."""
  sync = asked.config.sync
  interval = sync.interval_steps
  draft = _choose_exchange(asked, interval, sync.num_fragments)
  if draft.is_throttled or any(findings(draft.now, BUSY)):
    draft = _choose_exchange(asked, interval, min(interval, _INTERVAL_MAX))
  return draft


def _choose_interval(asked: Setting) -> Proposal:
  """Chooses the exchange with the smallest H that it can keep up with."""
  draft = _choose_exchange(asked, _INTERVAL_MAX)
  if not draft.keeps:
    return draft
  configured = asked.config.sync.interval_steps
  interval = draft.now.config.sync.interval_steps
  if draft.is_throttled and interval > configured:
    # The run is throttled anyway, and finds the shortest H by itself.
    return _choose_exchange(asked, configured)
  if draft.is_throttled or interval != INTERVAL or len(asked.islands) == 1:
    return draft
  return _shorten_interval(draft)


def _shorten_interval(draft: Proposal) -> Proposal:
  """Halves H as long as the links and the syncer keep up."""
  for interval in _SHORT_INTERVALS:
    shorter = _choose_exchange(draft.asked, interval)
    if shorter.is_throttled or any(findings(shorter.now, BUSY)):
      break
    draft = shorter
  interval = draft.now.config.sync.interval_steps
  why = "as in the paper; the exchange has too little reserve for a smaller H"
  if interval < INTERVAL:
    why = (
      "a smaller H lowers the loss, and the links and the syncer keep up; the "
      f"traffic is {INTERVAL // interval} times that of H = {INTERVAL}"
    )
  draft.choose("sync.interval_steps", interval, why)
  return draft


def _choose_exchange(
  asked: Setting, interval_max: int, fragments: int = 0
) -> Proposal:
  """With a number of `fragments`, it starts from them and the config's H."""
  draft = Proposal(asked, interval_max)
  _share_out(draft)
  _begin(draft, fragments)
  healed = True
  while healed:  # after each change everything is looked at again
    _cover_round(draft)
    problems = findings(draft.now, BUSY)
    healed = any(_heal(draft, key, what) for key, what, _ in problems)
    if not healed:
      real = forecast.Run(draft.now).pace.real_interval_steps
      healed = _adopt_interval(draft, real, "the syncer lengthens H")
  return draft


class Proposal:
  """A setting whose config is being changed."""

  def __init__(self, asked: Setting, interval_max: int = _INTERVAL_MAX):
    self.asked = self.now = asked
    self.interval_max = interval_max  # for H that frees the links
    self.suggestions: dict[str, Suggestion] = {}

  @property
  def keeps(self) -> bool:
    """Whether learners keep their unmerged steps."""
    return derived.is_kept(self.now.config)

  @property
  def is_throttled(self) -> bool:
    """Whether the run would lengthen H."""
    real = forecast.Run(self.now).pace.real_interval_steps
    return round(real) > self.now.config.sync.interval_steps

  def choose(self, key: str, value: Any, why: str) -> None:
    """Sets a key; the last suggestion for it stands."""
    group, name = key.split(".")
    before = getattr(getattr(self.asked.config, group), name)
    self.suggestions[key] = Suggestion(key, before, value, why)
    config = self.now.config.with_keys(group, **{name: value})
    self.now = dataclasses.replace(self.now, config=config)

  def cut(self, fragments: int) -> Exchange:
    """Chooses this many fragments, or fewer if tensors are too few."""
    why = f"one for each step at H = {fragments}"
    if fragments != self.now.config.sync.interval_steps:
      why = "more would cost more requests"
    while True:
      self.choose("sync.num_fragments", fragments, why)
      try:
        return self.now.exchange
      except ConfigError:
        if fragments < 2:
          raise
        fragments, why = (
          fragments // 2,
          ("the model has too few tensors for more"),
        )


def _share_out(draft: Proposal) -> None:
  """Chooses one learner an island, with a batch that suits its speed."""
  islands, config = draft.asked.islands, draft.asked.config
  count, times = len(islands), [island.step_s for island in islands]
  batches = tuple(island.batch for island in islands)
  why = "there is one island"
  if count > 1:
    left = percent((count - 1) / count)
    why = f"one learner for each island, so {left} keep training if one fails"
  draft.choose("learners.count", count, why)
  if config.learners.global_batch:
    why = "the sum of the islands' batches"
    draft.choose("learners.global_batch", sum(batches), why)
  for key, unit in (("devices", "devices"), ("processes", "hosts")):
    values = tuple(getattr(island.slice, unit) for island in islands)
    draft.choose(f"learners.{key}", values, f"the slices' {unit}")
  draft.choose(
    "learners.batch_size",
    batches,
    f"so that steps end together, after {min(times):.3g} to {max(times):.3g} "
    f"s; {sum(batches)} samples in all",
  )
  if ALGORITHMS[config.algorithm].all_learners:
    why = "the algorithm needs all learners"
    draft.choose("sync.quorum_min", 0, why)


def _begin(draft: Proposal, fragments: int) -> None:
  """Chooses what suits most runs: two bits, the paper's schedule, K = 1."""
  codec, chosen = draft.asked.config.codec, "as the config has it"
  up, why = TWO_BITS, "about two bits for each value, for the loss of int4"
  if codec.warmup_merges:
    why += f"; four in each fragment's first {codec.warmup_merges} merges"
  if codec.up in _KEPT_CODECS:
    up, why = codec.up, chosen
  draft.choose("codec.up", up, why)
  draft.choose("codec.down", "none", "")
  interval = min(INTERVAL, draft.interval_max)
  why = "as in the paper" if interval == INTERVAL else "a larger H is no help"
  if fragments:
    interval, why = draft.interval_max, "a smaller H would cost more traffic"
  fragments = fragments or interval
  draft.choose("sync.interval_steps", interval, why)
  draft.choose("sync.overlap_steps", 2, "as in the paper")
  draft.choose("sync.fragmentation", "balanced_sub_tensor", "")
  cut = draft.cut(fragments)
  busy = cut.mean_gbps / draft.asked.assumed.wan_gbps
  down, why = "none", f"parameters in f32 take {percent(busy)} of a link"
  if busy > BUSY / 2 or cut.fetch_s > cut.send_s + cut.merge_s:
    down, why = TWO_BITS, f"{why}; two-bit outer steps take 7% of that"
    if codec.down in _KEPT_CODECS:
      down, why = codec.down, chosen
  draft.choose("codec.down", down, why)
  cut = draft.now.exchange
  draft.choose(
    "sync.fragmentation",
    "balanced_tensor",
    "cutting tensors would hardly shorten a round",
  )
  whole = draft.cut(fragments)
  is_cut = draft.asked.config.sync.fragmentation == "balanced_sub_tensor"
  if is_cut or whole.round_s > 1.5 * cut.round_s:
    why = (
      f"the longest round takes {cut.round_s:.2g} s, and {whole.round_s:.2g} s "
      "with whole tensors"
    )
    draft.choose("sync.fragmentation", "balanced_sub_tensor", why)
    draft.cut(fragments)
  names = scope(draft.now.config)
  for key in KEYS.values():
    used = not key.when or evaluate(key.when, names)
    if not used and evaluate(key.name, names) != key.default:
      draft.choose(key.name, key.default, "nothing uses it")
  why = (
    "the grace window still collects the other updates, and no failure stops "
    "the run"
  )
  if len(draft.asked.islands) == 1:
    why = "there is one island"
  draft.choose("sync.quorum_min", 1, why)


def _cover_round(draft: Proposal) -> None:
  """Chooses a tau with which the syncer can overlap consecutive rounds."""
  sync = draft.now.config.sync
  steps = draft.now.exchange.round_s / draft.now.step_s
  # Half a step more, for the grace window.
  tau = max(math.ceil(steps + 0.5), INTERVAL // _INTERVAL_PER_TAU)
  why = f"a round takes {steps:,.1f} steps"
  ratio = _KEEPING_INTERVAL_PER_TAU if draft.keeps else _INTERVAL_PER_TAU
  if tau > (most := max(sync.interval_steps // ratio, 1)):
    tau, why = most, f"{why}, but tau should not exceed H / {ratio}"
  draft.choose("sync.overlap_steps", tau, why)


def _adopt_interval(draft: Proposal, real: float, cause: str) -> bool:
  """Raises H to the real H, and returns whether that changed it."""
  if draft.keeps:
    return False  # A low H costs nothing, and helps when the links recover.
  now = draft.now.config.sync.interval_steps
  interval = min(INTERVAL * math.ceil(real / INTERVAL), _REAL_INTERVAL_MAX)
  if min(real, interval) <= now:
    return False
  why = f"at {now}, {cause} to {real:,.0f}; rounds should count real steps"
  draft.choose("sync.interval_steps", interval, why)
  return True


def _heal(draft: Proposal, key: str, what: str) -> bool:
  """Sets the key that heals a finding to its next value, if there is one."""
  sync, exchange = draft.now.config.sync, draft.now.exchange
  shards = draft.now.config.syncer.shards
  now = shards if key == "syncer.shards" else getattr(sync, key.split(".")[1])
  rounds = min(sync.num_fragments, sync.interval_steps)
  is_busy = exchange.mean_gbps > BUSY * draft.now.assumed.wan_gbps
  if key == "sync.interval_steps" and is_busy and 2 * now <= draft.interval_max:
    draft.choose(key, 2 * now, f"at {now}, {what}")
    draft.cut(2 * now)
  elif key == "sync.interval_steps":
    real = forecast.compute_least_interval(draft.now)
    return _adopt_interval(draft, real, "slow rounds lengthen H")
  elif key == "syncer.shards" and now < rounds:
    draft.choose(key, min(2 * now, rounds), f"with {now}, {what}")
  elif key == "sync.num_fragments" and now // 2 >= shards:
    draft.choose(key, now // 2, f"with {now}, {what}")
  else:
    draft.choose(key, now, f"even so {what}")
    return False
  return True
