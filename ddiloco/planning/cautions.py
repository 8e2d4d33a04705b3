"""Finds what would not work in a planned run, and words the warnings.

`findings` looks at an exchange. What it finds of the config as it is are
warnings; the same, of a config that is being put together, tells what to
change next.
"""

import math
from collections.abc import Iterator
from typing import Protocol, runtime_checkable

from ddiloco.config import Config, derived
from ddiloco.config.types import Anchor
from ddiloco.engine import loading
from ddiloco.planning import costs, forecast, plan, speed
from ddiloco.planning import gpus as gpus_lib
from ddiloco.planning import rounds as rounds_lib
from ddiloco.planning.chips import Slice
from ddiloco.planning.memory import find_remedy
from ddiloco.planning.plan import Setting
from ddiloco.protocol import timing
from ddiloco.report.formats import gib, percent

_UNLIKE = 1.15  # step times further apart than this are told
_MERGES_FEW = 50
_WEIGHTS_APART = 10
_MOVE_SYNCER = (
  "Use a faster link or a nearer store, or run the syncer beside it"
)


def findings(
  setting: Setting, busy_max: float = 1.0
) -> Iterator[tuple[str, str, str]]:
  """Links, the syncer and rounds that are too slow, in this order.

  A link is too slow if it is busy for more than `busy_max` of the time. Yields
  the key that heals each, what is wrong, and the remedy.
  """
  sync, exchange, step_s = setting.config.sync, setting.exchange, setting.step_s
  busy = exchange.mean_gbps / setting.assumed.wan_gbps
  if busy > busy_max:
    yield (
      "sync.interval_steps",
      f"the exchange needs {percent(busy)} of each link",
      "Use lighter codecs or faster links",
    )
  is_paced = rounds_lib.is_paced(sync)
  if (
    is_paced and forecast.compute_least_interval(setting) > sync.interval_steps
  ):
    yield (
      "sync.interval_steps",
      f"a round takes {exchange.usual_s / step_s:.3g} steps, which lengthens H",
      "Use a nearer store, lighter codecs or more fragments",
    )
  # Shards on one island would share its link and its cores.
  is_shared = setting.assumed.is_syncer_on_island
  relief = "sync.interval_steps" if is_shared else "syncer.shards"
  if (busy := forecast.Run(setting).syncer_link_busy()) > busy_max:
    yield (
      relief,
      f"the syncer's transfers take {percent(busy)} of its time",
      _MOVE_SYNCER
      if is_shared
      else "Raise syncer.shards, or give the syncer a faster link",
    )
  if exchange.serial_s > exchange.between_s * setting.config.syncer.shards:
    # Fewer fragments save round trips, but neither bytes nor merging.
    by_size = exchange.merge_s + exchange.syncer_s > exchange.serial_s / 2
    yield (
      relief if by_size else "sync.num_fragments",
      f"a syncer takes {exchange.serial_s:.3g} s for a round and one is due "
      f"every {exchange.between_s:.3g} s",
      _MOVE_SYNCER
      if is_shared
      else "Lower sync.num_fragments, or raise syncer.shards",
    )
  if not is_paced and exchange.slack_s < step_s / 2:
    yield (
      "sync.overlap_steps",
      f"a round takes {exchange.round_s / step_s:.3g} steps and "
      f"sync.overlap_steps = {sync.overlap_steps}: all learners wait for it",
      "Raise sync.overlap_steps, or give islands a faster link",
    )


def warnings(setting: Setting, share_up: float) -> list[str]:
  """Warnings about what would not work well with the config as it is."""
  asked = setting.as_configured()
  return [
    *(f"{what}. {remedy}" for _, what, remedy in findings(asked)),
    *_of_learners(setting, share_up),
    *_of_steps(asked),
    *_of_islands(setting),
    *speed.warn_of_slow_steps(setting.config, _list_computing(asked)),
    *gpus_lib.warn_of_experts(
      setting.config, [x.slice for x in setting.islands]
    ),
    *costs.warn_of_evaluation(costs.estimate_evaluation(asked)),
  ]


def _list_computing(setting: Setting) -> dict[int, Slice]:
  """The slices, by learner, whose steps take longer than their launch."""
  return {
    i: island.slice
    for i, island in enumerate(setting.islands)
    if island.step_s > plan.SHORTEST_STEP_S
  }


@runtime_checkable
class _Exports(Protocol):
  def export_refusal(self) -> str: ...


def warn_of_export(config: Config) -> Iterator[str]:
  """Yields a warning if the trained model could not be exported."""
  program = loading.load_program(config, None, "")
  if isinstance(program, _Exports) and (reason := program.export_refusal()):
    yield f"the result cannot be exported to transformers: {reason.rstrip('.')}"


def _of_learners(setting: Setting, share_up: float) -> Iterator[str]:
  config, count = setting.config, len(setting.islands)
  quorum = config.quorum
  share = plan.quorum_up(count, quorum, share_up)
  if config.learners.count != count:
    yield (
      f"learners.count = {config.learners.count}, but there are {count} islands"
    )
  if quorum > count:
    yield f"no round would ever close: the quorum is {quorum} of {count}"
  elif quorum > 1 and share < 0.99:
    yield (
      f"a quorum of {quorum} of {count} islands is available "
      f"{100 * share:.3g}% of the time; no round closes at other times. Lower "
      "sync.quorum_min"
    )
  if count == 1:
    yield "one island gains nothing from decoupled training"


def _of_steps(asked: Setting) -> Iterator[str]:
  config, sync = asked.config, asked.config.sync
  steps_s = [island.step_s for island in asked.islands]
  interval = forecast.Run(asked).pace.real_interval_steps
  ratio = max(steps_s) / min(steps_s)
  if ratio > _UNLIKE:
    what = "the suggested batch sizes make them equal"
    if sync.anchor is not Anchor.ANY and ratio >= interval:
      what = f"the slowest finishes no step within H = {interval:.0f}"
    yield (
      f"with learners.batch_size = {config.learners.batch_size} steps take "
      f"{min(steps_s):.3g} to {max(steps_s):.3g} s; {what}"
    )
  configured = sync.interval_steps
  yield from timing.list_consequences(
    config, round(interval), configured, merges=None
  )
  merges, key = _count_merges(asked)
  if merges < _MERGES_FEW:
    yield (
      f"{key} gives each fragment {merges:.0f} merges; with so few, "
      "quality falls behind data-parallel training (experiments/results)"
    )


def _count_merges(setting: Setting) -> tuple[float, str]:
  """The merges of each fragment in the whole run, and the key that ends it."""
  config, stop = setting.config, setting.config.stop
  samples = sum(island.batch for island in setting.islands)
  steps = stop.tokens / (samples * config.data.sequence_length)
  interval = forecast.Run(setting).pace.real_interval_steps
  return min(
    (steps / interval or math.inf, "stop.tokens"),
    (stop.rounds / config.sync.interval_steps or math.inf, "stop.rounds"),
  )


def warn_of_suggested(asked: Setting, suggested: Setting) -> Iterator[str]:
  """Yields the warnings about the suggested settings."""
  before, after = (_count_merges(x)[0] for x in (asked, suggested))
  if after < _MERGES_FEW <= before:
    yield (
      f"the suggested settings give each fragment only {after:.0f} merges, so "
      "they suit a longer run"
    )


def _of_islands(setting: Setting) -> Iterator[str]:
  batches = [island.batch for island in setting.islands]
  ratio = (max(batches) / min(batches)) ** 2
  if ratio > _WEIGHTS_APART:
    yield (
      f"batches of {min(batches)} and {max(batches)} are weighted 1 to "
      f"{ratio:.3g} in merges, because the weights are tokens^2 / steps, so "
      "the small islands hardly matter. Give them more chips, or leave them out"
    )
  for i in {x.slice: i for i, x in enumerate(setting.islands)}.values():
    each = setting.islands[i]
    usable = each.slice.generation.usable_bytes
    if each.state_bytes > usable:
      # Without the program's shardings, nothing can be counted.
      remedy = "a mesh with more chips on its fsdp axis (learners.mesh)"
      if arrays := setting.residents.get(each.slice):
        own = derived.for_learner(setting.config, i)
        remedy = find_remedy(own, each.slice, arrays)
      yield (
        f"{each.slice}: resident arrays alone take "
        f"{gib(each.state_bytes)} of a chip's {gib(usable)}. Use {remedy}"
      )
