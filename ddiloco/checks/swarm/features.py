"""Draws what a seed does besides its fault script and its weather.

Each feature has its own random stream, so a new one changes no other. Those
that make a run much longer are drawn in few seeds.

Half of the seeds are in large mode. These shares of the seeds draw more:

- 20%: learners that end as a user's loop does, a few steps apart.
- 20%: steering, with rates up and down thirtyfold, budgets, the data mixture,
  exclusion and readmission.
- 20%: the shared data order.
- 20%: a store for which rounds hold two or three global steps.
- 20%: a warm-up of H, which lasts from 2 to 20 intervals.
- 15%: `sync.keep_progress` set against its default.
- 15%: an island whose updates are 5 to 1,000 times too large, through its
  hardware or its optimizer state. With the default guard, which 30% of the
  guarded seeds have, they are up to 100,000 times too large.
- 12%: a small model whose outer state is stored in the background.
- 10% each: standby syncers; up to five learners and longer faults.
- 8% each: a thirtyfold rate after the faults; a lost or corrupt version; a
  restore from a snapshot; `sync.quorum_min=-1`; one fragment whose updates are
  not finite or are rejected, for a while or until a restart.
- 6% each: an outage of 8 to 30 intervals; changes of H; an erratic rule for
  closing rounds.
- 5% each: a process that hangs for good; a link that the outer steps fill by up
  to 74%.
- 4%: the default H and tau, with store requests of one or two steps.
"""

import dataclasses
import random
from typing import Any

from ddiloco.checks.swarm import steering
from ddiloco.checks.swarm.defects import Defect, get_garbage_factor
from ddiloco.checks.swarm.stand_ins import METRICS
from ddiloco.checks.swarm.steering import KINDS, NEW_INTERVAL
from ddiloco.config import Config, seconds_to_ns
from ddiloco.config.faults import Fault
from ddiloco.engine.sizes import BYTES_PER_GIGABIT, Sizes
from ddiloco.sim.clock import stream

# The share of the seeds in which each feature is drawn, if the config has room
# for it.
SHARES = {
  "wide": 0.1,  # more learners, longer waits and a longer time of faults
  "deferred": 0.25,  # of the seeds that are not in large mode
  "standbys": 0.1,
  "everybody": 0.08,
  "full_link": 0.05,
  "slow_store": 0.04,
  "grouped": 0.2,
  "other_rule": 0.15,
  "long_outage": 0.06,
  "wrong_numbers": 0.15,
  "steering": 0.2,
  "new_interval": 0.06,
  "close_rule": 0.06,
  "data_order": 0.2,
  "calm_raise": 0.08,
  "lost_object": 0.08,
  "one_fragment": 0.08,
  "stuck": 0.05,
  "restore": 0.08,
  "warmup": 0.2,
  "leaving": 0.2,
  "default_guard": 0.3,  # of the seeds with a guard; the others are strict
}
_OUTAGES = (
  ("exchange", "outage"),
  ("exchange", "full"),
  ("syncer", "kill"),
  ("learner", "pause"),
  ("learner", "partition"),
)
_OUTAGE_INTERVALS = (8, 30)
_FULL_EVERY = 8  # as in the flagship, whose steps are an eighth of a version


@dataclasses.dataclass(frozen=True, slots=True)
class Features:
  """What a seed does to its run."""

  requests: tuple[tuple[int, str], ...] = ()  # the time and kind of each
  samples: int = 0  # in the shared data order; 0: there is none
  long_outage: Fault | None = None
  defect: Defect | None = None
  metrics: tuple[str, ...] = METRICS  # that the program reports
  full_link: bool = False  # that of the last learner
  # These follow the faults, one after the other.
  calm_raise: bool = False  # of the inner learning rate
  lost_object: bool = False
  one_fragment: bool = False  # Its updates cannot be sent or merged.
  stuck: bool = False  # A process hangs for good.
  leaving: bool = False
  restore: bool = False


def choose(seed: int, feature: str) -> random.Random | None:
  """Returns the stream of a feature, or None if this seed does not have it."""
  rng = stream(seed, f"features/{feature}")
  return rng if rng.random() < SHARES[feature] else None


def vary_config(seed: int, values: dict[str, Any]) -> None:
  """Adds the config values of the features that a seed has."""
  if seed % 2:
    values["syncer"]["large"] = "on"
    # Only a run with encoded steps stores its state in the background.
    if (rng := stream(seed, "large")).random() < 0.8:
      values["codec"] = {"down": "int4", "down_full_every": rng.randint(1, 4)}
  elif small := choose(seed, "deferred"):
    values["codec"] = {"down": "int4", "down_full_every": small.randint(1, 4)}
  if stuck := choose(seed, "stuck"):
    values["live"]["stall_s"] = max(20 * values["sim"]["step_s"], 1.0)
  chosen = choose(seed, "standbys")
  if stuck and stuck.random() < 0.5:
    chosen = stuck
  if chosen:
    values["live"]["standbys"] = chosen.randint(1, 2)
    values["live"]["lease_s"] = max(10 * values["sim"]["step_s"], 1.0)
  if choose(seed, "everybody") and _is_paced(values):
    values["sync"]["quorum_min"] = -1
  if (chosen := choose(seed, "slow_store")) and _is_paced(values):
    _slow_down_store(chosen, values)
  elif (chosen := choose(seed, "grouped")) and _is_paced(values):
    _group_rounds(chosen, values)
  if choose(seed, "other_rule"):
    _change_rule(values["sync"])
  if choose(seed, "close_rule"):
    values["sync"]["close_rule"] = steering.NAME
    values["options"] = {"seed": seed}
  elif chosen := choose(seed, "warmup"):
    steps = chosen.randint(2, 20) * values["sync"]["interval_steps"]
    values["sync"]["warmup_steps"] = steps
  if choose(seed, "wrong_numbers") or choose(seed, "calm_raise"):
    values["sync"]["outlier_factor"] = 20.0
  if values["sync"]["outlier_factor"] and choose(seed, "default_guard"):
    del values["sync"]["outlier_factor"], values["sync"]["peer_factor"]
  if (chosen := choose(seed, "restore")) and not has_full_link(seed, values):
    values["snapshot"]["every_rounds"] = chosen.choice((3, 10))


def _slow_down_store(rng: random.Random, values: dict[str, Any]) -> None:
  """Gives a run the default H and tau, and requests that take about a step."""
  values["sync"] |= {"interval_steps": 24, "overlap_steps": 2}
  delay_s = values["sim"]["step_s"] * rng.choice((0.5, 1.0))
  values["sim"]["delay_s"] = delay_s
  for key in "store_deadline_s", "dead_after_s":
    values["live"][key] = max(values["live"][key], 20 * delay_s)


def _group_rounds(rng: random.Random, values: dict[str, Any]) -> None:
  """Gives a run enough fragments to group, and a store that is worth it."""
  interval = rng.choice((8, 12))
  count = interval + rng.choice((-3, 0, 0, 4))
  values["sync"] |= {"interval_steps": interval, "num_fragments": count}
  values["sync"] |= {"anchor": "current", "blend": 0.0}
  values["syncer"]["shards"] = 1
  values["sim"]["delay_s"] = rng.choice((0.01, 0.02))


def _change_rule(sync: dict[str, Any]) -> None:
  """Overwrites steps, or keeps those of learners that wait for commits."""
  can_keep = sync.get("anchor") != "any" and not sync["blend"]
  sync["keep_progress"] = can_keep and "wait" in sync


def has_full_link(seed: int, values: dict[str, Any]) -> bool:
  """Whether one learner of this seed has a nearly full link."""
  return choose(seed, "full_link") is not None and _is_paced(values)


def fill_link(seed: int, values: dict[str, Any]) -> Sizes:
  """Makes the run a small flagship; returns the sizes of its stand-ins.

  The outer steps take a third to three quarters of the last learner's link.
  """
  rng, sim = stream(seed, "full link"), values["sim"]
  count, interval = values["learners"]["count"], rng.choice((6, 8))
  values["sync"] |= {"num_fragments": interval, "interval_steps": interval}
  values["learners"]["slowdown"] = (1.0,)
  values["codec"] = {"down": "int4", "down_full_every": _FULL_EVERY}
  values["syncer"]["large"] = "on"
  values["snapshot"]["every_rounds"] = 0
  full = (160 << 20,) * interval
  steps = tuple(size // _FULL_EVERY for size in full)
  gbps = steps[0] / BYTES_PER_GIGABIT / sim["step_s"]
  last = gbps * rng.choice((1.35, 2.0, 3.0))
  sim["link_gbps"] = (*[10 * gbps] * (count - 1), last)
  sim["checkpoint_gbps"] = 1000 * gbps
  sim["delay_s"] = min(sim["delay_s"], sim["step_s"] / 50)
  model = sum(full)
  return Sizes(
    params=full,
    outer=full,
    answer=steps,
    step=steps,
    checkpoint=3 * model,
    transfer=2 * model,
    snapshot=5 * model,
  )


def draw(seed: int, config: Config, horizon_ns: int) -> Features:
  """Draws the features that need no other config."""
  samples, requests, outage = 0, [], None
  if rng := choose(seed, "data_order"):
    samples = rng.choice((200, 2_000, 10**6))
  if rng := choose(seed, "steering"):
    kinds = [kind for kind in KINDS if samples or kind != "mixture"]
    for _ in range(rng.randint(1, 4)):
      requests.append((rng.randrange(horizon_ns), rng.choice(kinds)))
  # A lower H would overload a link that is nearly full already.
  if (rng := choose(seed, "new_interval")) and not choose(seed, "full_link"):
    for _ in range(rng.randint(1, 3)):
      requests.append((rng.randrange(horizon_ns), NEW_INTERVAL))
  if rng := choose(seed, "long_outage"):
    outage = _draw_outage(rng, config, horizon_ns)
  calm_raise = choose(seed, "calm_raise") is not None
  metrics = stream(seed, "metrics").choice((METRICS, METRICS, ("loss",), ()))
  if not metrics and (calm_raise or requests):
    metrics = ("loss",)  # With neither, a raised rate looks like a defect.
  rng = choose(seed, "wrong_numbers")
  return Features(
    defect=_draw_defect(rng, config) if rng else None,
    metrics=metrics,
    requests=tuple(sorted(requests)),
    samples=samples,
    long_outage=outage,
    calm_raise=calm_raise,
    lost_object=choose(seed, "lost_object") is not None,
    one_fragment=choose(seed, "one_fragment") is not None,
    stuck=choose(seed, "stuck") is not None and config.live.stall_s > 0,
    leaving=choose(seed, "leaving") is not None,
    restore=choose(seed, "restore") is not None,
  )


def _is_paced(values: dict[str, Any]) -> bool:
  return not {"wait", "apply"} & values["sync"].keys()


def _draw_defect(rng: random.Random, config: Config) -> Defect | None:
  """Draws a defect that begins once every fragment has been merged."""
  if not config.sync.outlier_factor:
    return None
  interval, garbage = config.sync.interval_steps, get_garbage_factor(config)
  return Defect(
    learner=rng.randrange(config.learners.count),
    round=rng.randint(interval, 2 * interval),
    factor=rng.choice((5.0, 30.0, garbage, garbage)),
    in_hardware=rng.random() < 0.5,
  )


def _draw_outage(rng: random.Random, config: Config, horizon_ns: int) -> Fault:
  who, what = rng.choice(_OUTAGES)
  steps = rng.randint(*_OUTAGE_INTERVALS) * config.sync.interval_steps
  return Fault(
    at_round=None,
    at_ns=rng.randrange(horizon_ns // 2, horizon_ns),
    who=who,
    learner=config.learners.count - 1 if who == "learner" else None,
    what=what,
    for_ns=steps * seconds_to_ns(config.sim.step_s),
  )
