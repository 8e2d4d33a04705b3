"""Shrinks a planned run to one machine, keeping its proportions.

Arrays are `bytes_factor` times smaller, and links are charged for them at their
true size. The clock runs `speed` times as fast. So a copy of the model takes as
many steps on a link as in the plan.

- The model is a stand-in of about 25 MB or less, unless there are more than 384
  fragments. It has one tensor for each fragment, in about the planned
  proportions. Its step waits for the island's planned step time. It counts as
  large if the real model does, and its outer state is stored in the same way.
- The settings for P, H, tau, the quorum, codecs, syncer shards, the outer
  optimizer and snapshots are the config's.
- Fragments share rounds only if they do in the plan. The syncer then chooses
  the groups from the times that it measures on this machine.
- The store is an S3 server on loopback. Each island and each syncer has a port
  with its own latency, total rate and rate per request. The limits allow no
  initial burst. An array takes as long as it would at its true size. Small
  records, such as commits, have their true size already.
- The parts of large values shrink with the model, so a value takes as many
  requests as at true size. If that would exceed 500 requests a second, parts
  are larger, and the report says so.
- Time is sped up or slowed down by one factor, which the report states. The
  factor leaves the machine spare CPU time, unless `--minutes` needs a higher
  one. Leases, heartbeats and deadlines become at most 4 times shorter, and
  polling intervals at most 2 times. A few fixed pauses in the engine, mostly of
  10 to 500 ms, are not scaled.
- Merges take at least as long as the plan estimates for `--syncer_cores` and
  `--syncer_serial_share`.
- Checkpoints are written to a local directory. They take as long as their true
  size needs at `--checkpoint_gbps`, or on the island's link if that is 0. They
  are due after at most 200 steps, or 2 H if that is more.
"""

import collections
import dataclasses
import math
import re
import statistics
from collections.abc import Sequence

from ddiloco.checks.rehearsal import program
from ddiloco.checks.s3_server import ScaledLink
from ddiloco.config import Config, ConfigError, LiveConfig, codecs
from ddiloco.config import keys as config_keys
from ddiloco.engine import model_size
from ddiloco.engine import sizes as sizes_lib
from ddiloco.engine.model_size import is_large
from ddiloco.engine.objects import STATE_PART_BYTES
from ddiloco.engine.sizes import BYTES_PER_GIGABIT, Sizes
from ddiloco.planning import forecast
from ddiloco.planning.forecast import Forecast
from ddiloco.planning.plan import Setting
from ddiloco.protocol import rounds
from ddiloco.protocol.schedule import make_schedule
from ddiloco.report.formats import size
from ddiloco.store import parts

VICTIM = 0  # the island that has two processes, and is killed
_F32_BYTES = 4
_MODEL_VALUES = 96 << 16  # of the stand-in, within these bounds for a fragment
_FRAGMENT_VALUES_MIN, _FRAGMENT_VALUES_MAX = 1 << 14, 1 << 17
_SIZE_CLASS = 1.5  # Fragments within this ratio get one shape, to compile less.
_PART_BYTES_MIN = 256
# What two cores can bear beside each other.
_REQUESTS_PER_S = 500
_ROUND_S_PER_PROCESS = 0.02
_STEP_S_MIN = 0.03
# Time-outs and polls follow a faster clock only so far. Shorter time-outs would
# expire whenever the machine is busy, and faster polls would keep it busy.
_TIMEOUT_SPEED_MAX, _POLL_SPEED_MAX = 4.0, 2.0
_USUAL_MINUTES = 15.0
_UNSCALED_S = 180.0  # for starting processes, and for the aged run
_PLANNED_SHARE = 0.8  # of the remaining time; the rest is for surprises
_CHECKPOINT_STEPS_MAX = 200
_START_DEADLINE_S = 3600.0  # The rehearsal has a deadline of its own.
_TIMEOUTS = {
  "live": (
    "dead_after_s",
    "heartbeat_s",
    "lease_s",
    "large_lease_s",
    "store_deadline_s",
    "tape_flush_s",
  ),
  "recovery": ("donor_timeout_s",),
  "snapshot": ("patience_s",),
}
_COPIED_GROUPS = ("sync", "codec", "merge", "outer", "syncer", *_TIMEOUTS)
# An update or a step, or one of its parts: the round, the fragment, the part.
_URGENT = re.compile(
  r"(?:answer/(\d+)\..*\.header|state/\d+\.(\d+)\.\d+\.step)(?:~\w+\.(\d+))?"
)


@dataclasses.dataclass(frozen=True)
class Scale:
  """A planned run, and how its rehearsal relates to it."""

  setting: Setting
  forecast: Forecast
  sizes: Sizes  # of the stand-in
  rows: tuple[int, ...]  # of the stand-in's tensors
  bytes_factor: float
  speed: float
  part_factor: int  # Parts are so many times larger than in proportion.
  planned_s: float  # that the rehearsal should take on this machine's clock

  @property
  def step_s(self) -> float:
    """A step of the fastest island, on this machine's clock."""
    return self.setting.step_s / self.speed

  @property
  def copy_s(self) -> float:
    """A copy time, on this machine's clock."""
    return self.forecast.copy_s / self.speed

  @property
  def part_bytes(self) -> int:
    """The rehearsal's `live.part_bytes`."""
    true = self.setting.config.live.part_bytes * self.part_factor
    return max(math.ceil(true / self.bytes_factor), _PART_BYTES_MIN)

  @property
  def piece_bytes(self) -> int:
    """The size into which the engine cuts states."""
    return math.ceil(STATE_PART_BYTES / self.bytes_factor)

  @property
  def merge_s(self) -> float:
    """How long the planned syncer takes to merge an average fragment."""
    return self.setting.merging_wall_s / len(self.rows) / self.speed

  @property
  def is_large(self) -> bool:
    """Whether the planned model takes the engine's paths for large ones."""
    return is_large(self.setting.config, self.forecast.model_bytes)

  @property
  def is_grouped(self) -> bool:
    """Whether the planned run puts several global steps into one round."""
    sync = self.setting.config.sync
    due = min(sync.num_fragments, sync.interval_steps)
    return len(self.setting.rounds) < due

  def island_link(self) -> ScaledLink:
    """Each island's link to the exchange."""
    assumed = self.setting.assumed
    return self._link(assumed.latency_s, assumed.wan_gbps)

  def syncer_link(self) -> ScaledLink:
    """Each syncer's link to the exchange."""
    assumed, shards = self.setting.assumed, self.setting.config.syncer.shards
    return self._link(*assumed.describe_syncer_link(shards))

  def checkpoint_link(self) -> ScaledLink | None:
    """Each island's link to its checkpoints; None if they share the other."""
    gbps = self.setting.assumed.checkpoint_gbps
    return (
      ScaledLink(rate=gbps * BYTES_PER_GIGABIT * self.speed) if gbps else None
    )

  def _link(self, latency_s: float, gbps: float) -> ScaledLink:
    # One larger part stands for several requests in parallel.
    request_gbps = self.setting.assumed.request_gbps * self.part_factor
    factor = BYTES_PER_GIGABIT * self.speed
    return ScaledLink(
      latency_s / self.speed, gbps * factor, request_gbps * factor
    )

  def config(self, folder: str) -> Config:
    """The config of the rehearsal's processes, which share that folder."""
    true, islands = self.setting.config, self.setting.islands
    values = _stand_in_config(true).to_dict()
    for group, names in _TIMEOUTS.items():
      for name in names:
        values[group][name] = self._timeout_s(values[group][name])
    live, poll_speed = values["live"], min(self.speed, _POLL_SPEED_MAX)
    live["dead_after_s"] = max(live["dead_after_s"], 2 * live["heartbeat_s"])
    live["poll_min_s"] = max(live["poll_min_s"] / poll_speed, 0.0005)
    live["poll_max_s"] = max(live["poll_max_s"] / poll_speed, 0.0005)
    live["part_bytes"] = self.part_bytes
    live["checkpoint_every_steps"] = _checkpoint_steps(true)
    live["start_deadline_s"] = _START_DEADLINE_S
    values["syncer"]["large"] = self._choose_large()
    peer_bytes = true.recovery.prefer_peer_bytes_max / self.bytes_factor
    values["recovery"]["prefer_peer_bytes_max"] = round(peer_bytes)
    processes = [1 + (i == VICTIM) for i in range(len(islands))]
    values["learners"] |= {
      "count": len(islands),
      "devices": processes,
      "processes": processes,
      "batch_size": [program.Program.samples_per_step],
      "threads": 1,
    }
    values["data"]["shards"] = len(islands)
    values["stop"]["rounds"] = 10**8
    # The stand-in's moments are sent exactly, so they have the size that the
    # true ones have in a transfer. Checkpoints are charged at their true size.
    moment_bytes = self.sizes.transfer
    if true.recovery.params == "peer":
      moment_bytes -= self.sizes.model
    values["options"] = {
      "folder": folder,
      "rows": list(self.rows),
      "moment_rows": _rows(moment_bytes / _F32_BYTES),
      "step_s": [x.step_s / self.speed for x in islands],
      "compile_s": self.forecast.compile_s / self.speed,
      "tokens": [x.batch * true.data.sequence_length for x in islands],
    }
    return config_keys.build(values)  # It derives no other outer step.

  def _choose_large(self) -> str:
    """The `syncer.large` with which the stand-in is stored as planned."""
    if self.is_large:
      return "on"
    true, model_bytes = self.setting.config, self.forecast.model_bytes
    return "auto" if model_size.defers_state(true, model_bytes) else "off"

  def _timeout_s(self, true_s: float) -> float:
    least_s = min(true_s, 0.1)  # the highest of the keys' lower bounds
    return max(true_s / min(self.speed, _TIMEOUT_SPEED_MAX), least_s)

  def notes(self) -> list[str]:
    """Where this rehearsal departs from the plan's proportions."""
    true, notes = self.setting.config, []
    if self.part_factor > 1:
      notes.append(
        f"Parts are {self.part_factor} times larger than in proportion, and "
        "requests are faster by the same factor, so that this machine handles "
        "fewer of them."
      )
    if self.speed > _POLL_SPEED_MAX:
      notes.append(
        f"Polls are only {_POLL_SPEED_MAX:g} times as frequent as planned, and "
        f"time-outs at most {_TIMEOUT_SPEED_MAX:g} times as short."
      )
    if self.is_grouped:
      notes.append(
        "The syncer groups fragments into rounds by this machine's clock and "
        "the stand-in's sizes, so its rounds may differ from the planned ones."
      )
    if (steps := _checkpoint_steps(true)) < true.live.checkpoint_every_steps:
      notes.append(
        f"Checkpoints are due every {steps} steps instead of "
        f"{true.live.checkpoint_every_steps}."
      )
    return notes


class Weigher:
  """Says what a link is charged for the bytes of an object.

  Arrays count at their true size. Records have that size already, also those
  that travel in one object with an update or a step.
  """

  def __init__(self, scale: Scale) -> None:
    self._sizes, self._factor = scale.sizes, scale.bytes_factor
    self._part_bytes = scale.part_bytes
    self._schedule = make_schedule(scale.setting.config.sync)
    self._is_grouped = scale.is_grouped

  def __call__(self, name: str, length: int) -> float:
    """The charge for `length` bytes of the named object."""
    key = name.removeprefix(parts.ROOT)
    is_record = parts.kind_of(key) in (parts.Kind.RECORD, parts.Kind.OTHER)
    is_manifest = length <= parts.MANIFEST_BYTES + parts.TOKEN_BYTES
    if key == name and (is_record or is_manifest):
      return length
    arrays = length
    if match := _URGENT.fullmatch(key):
      t, p, part = match.groups()
      if t is None:
        total = self._sizes.step[int(p)]
      else:
        total = self._count_update(int(t), math.inf if part else length)
      if part is not None:
        total = min(total - int(part) * self._part_bytes, self._part_bytes)
      arrays = min(max(total, 0), length)
    return arrays * self._factor + length - arrays

  def _count_update(self, t: int, length: float) -> int:
    """The array bytes of round t's update, which has at most `length`."""
    schedule, total = self._schedule, 0
    while True:  # A grouped round also has the steps before its own.
      more = sum(self._sizes.answer[p] for p in schedule.fragments(t))
      if total and total + more > length:
        return total
      total, t = total + more, schedule.previous_round(t)
      if not (self._is_grouped and t) or rounds.find_end(schedule, t) == t:
        return total


def make_scale(setting: Setting, minutes: float) -> Scale:
  """Scales a plan so that its rehearsal takes at most so many minutes.

  Raises:
    ConfigError: The run cannot work, or cannot be rehearsed in that time.
  """
  try:
    made = forecast.make_forecast(setting)
  except ConfigError as error:
    raise ConfigError(f"this run cannot work: {error}") from error
  state = forecast.measure_state(setting)
  true = sizes_lib.of_shapes(setting.config, setting.model.params, *state)
  rows = _stand_in_rows(true.params)
  is_large = model_size.is_large(setting.config, true.model)
  if model_size.defers_state(setting.config, true.model) and not is_large:
    rows = _enlarge(rows, model_size.DEFERRED_BYTES)  # No key can force that.
  factor = true.model / (sum(rows) * program.ROW * _F32_BYTES)
  sizes = sizes_lib.of_shapes(
    _stand_in_config(setting.config),
    program.abstract_params(rows),
    round(true.checkpoint / factor),
  )
  # Small tensors have more gradient sizes for each value than the true ones.
  share = min(sum(true.answer) / factor / sum(sizes.answer), 1)
  sizes = dataclasses.replace(
    sizes,
    answer=tuple(round(share * x) for x in sizes.answer),
    transfer=round(true.transfer / factor),
  )
  true_s = _true_duration_s(setting, made)
  requests_per_s = _part_requests(setting, true) / _round_s(setting)
  speed = _speed(setting, made, true_s, requests_per_s, minutes)
  return Scale(
    setting=setting,
    forecast=made,
    sizes=sizes,
    rows=rows,
    bytes_factor=factor,
    speed=speed,
    part_factor=math.ceil(speed * requests_per_s / _REQUESTS_PER_S),
    planned_s=true_s / speed + _UNSCALED_S,
  )


def _stand_in_config(true: Config) -> Config:
  """The planned exchange, without all that names the model or a place."""
  default = Config()
  config = dataclasses.replace(
    default,
    seed=true.seed,
    algorithm=true.algorithm,
    program=program.NAME,
    **{group: getattr(true, group) for group in _COPIED_GROUPS},
  )
  config = config.with_keys(
    "sync",
    fragmentation="balanced_tensor",
    layer_pattern=default.sync.layer_pattern,
    layer_axis=default.sync.layer_axis,
    frozen="",
    warmup_steps=0,  # A rehearsal measures the steady state.
  )
  if codecs.TWO_BITS in (config.codec.up, config.codec.down):
    config = config.with_keys("codec", warmup_merges=0)
  # Restore points would disturb that state.
  config = config.with_keys("snapshot", restore_hours=(0.0,))
  pattern = default.merge.embedding_pattern
  config = config.with_keys("merge", embedding_pattern=pattern)
  return config.with_keys(
    "live", checkpoints="", metrics="", profile=LiveConfig().profile
  )


def _rows(values: float) -> int:
  """Rows for about so many values; two processes get half of them each."""
  return 2 * max(round(values / program.ROW / 2), 1)


def _stand_in_rows(fragment_bytes: Sequence[int]) -> tuple[int, ...]:
  """The rows of one tensor for each fragment, in about their proportions."""
  values = _MODEL_VALUES / len(fragment_bytes)
  values = min(max(values, _FRAGMENT_VALUES_MIN), _FRAGMENT_VALUES_MAX)
  mean = statistics.fmean(fragment_bytes)
  factor = min(values / mean, 1 / _F32_BYTES)
  classes = [round(math.log(x / mean, _SIZE_CLASS)) for x in fragment_bytes]
  members = collections.defaultdict(list)
  for kind, length in zip(classes, fragment_bytes, strict=True):
    members[kind].append(length)
  return tuple(_rows(statistics.fmean(members[x]) * factor) for x in classes)


def _enlarge(rows: Sequence[int], least_bytes: int) -> tuple[int, ...]:
  """Scales rows up until they hold so many bytes, and keeps them even."""
  factor = max(least_bytes / (sum(rows) * program.ROW * _F32_BYTES), 1.0)
  return tuple(2 * math.ceil(x * factor / 2) for x in rows)


def _checkpoint_steps(config: Config) -> int:
  """The island must have a checkpoint before it is killed."""
  most = max(_CHECKPOINT_STEPS_MAX, 2 * config.sync.interval_steps)
  return min(config.live.checkpoint_every_steps, most)


def _round_s(setting: Setting) -> float:
  return forecast.Run(setting).cycle_s() / len(setting.rounds)


def _part_requests(setting: Setting, true: Sizes) -> float:
  """The requests for parts in an average round, at true size."""
  config, learners = setting.config, len(setting.islands)
  # Each part is written and deleted once, and read by the syncer or by all.
  moved = 3 * learners * sum(true.answer) + (2 + learners) * sum(true.step)
  moved += 2 * (true.model + sum(true.outer)) // config.codec.down_full_every
  return moved / config.live.part_bytes / len(setting.rounds)


def _true_duration_s(setting: Setting, made: Forecast) -> float:
  """How long the stages of `script` would take at true size."""
  interval_s, saved = forecast.Run(setting).cycle_s(), made.checkpoints
  before_kill_s = 2 * interval_s + max(interval_s, made.syncer.reload_s)
  if saved and made.optimizer_from == "checkpoint":
    slowest_s = max(island.step_s for island in setting.islands)
    first_s = _checkpoint_steps(setting.config) * slowest_s + saved.write_s
    before_kill_s = max(before_kill_s, first_s)
  # The step is also compiled at the two restarts.
  joins_s = made.start_s + made.rejoin_s + 2 * made.compile_s
  return joins_s + before_kill_s + interval_s


def _speed(
  setting: Setting,
  made: Forecast,
  true_s: float,
  requests_per_s: float,
  minutes: float,
) -> float:
  """A clock that leaves the machine time to spare, if that ends in time."""
  processes = len(setting.islands) + 1 + setting.config.syncer.shards
  fastest = min(
    _round_s(setting) / (_ROUND_S_PER_PROCESS * processes),
    setting.step_s / _STEP_S_MIN,
  )
  available_s = _PLANNED_SHARE * (60 * minutes - _UNSCALED_S)
  if true_s / fastest > available_s:
    least = math.ceil((true_s / fastest / _PLANNED_SHARE + _UNSCALED_S) / 60)
    raise ConfigError(
      f"this run cannot be rehearsed in {minutes:g} minutes: that takes about "
      f"{true_s / setting.step_s:,.0f} steps of {processes} processes, and a "
      f"copy of the model ({size(made.model_bytes)}) takes "
      f"{made.copy_s / setting.step_s:,.0f} steps. Give --minutes={least}, or "
      "use ddiloco simulate, which runs in virtual time."
    )
  easy = min(fastest / 3, _REQUESTS_PER_S / requests_per_s / 2)
  # Whoever gives more time than usual asks for a slower clock.
  return max(true_s / available_s, easy * min(_USUAL_MINUTES / minutes, 1))
