"""Draws a script and its cluster: a workload, with wider ranges."""

import dataclasses
import random

from experiments.studies._workloads import draws, tasks

_INTERVAL = 24
_LEARNERS = (1, 2, 4, 8, 2, 4, 8, 2, 3, 4, 8, 1)  # Seeds take them in turn.
_MODELS = ("text", "images", "sparse", *tasks.FINE_TUNED, *draws.FLAT_MODELS)
_MERGES = (3, 6, 12, 12, 12, 24, 24, 40)
_LONG_MERGES, _LONG_EVERY = 500, 17
_STEP_S, _START_STEPS, _RESTART_STEPS = 0.1, 10, 30


@dataclasses.dataclass(frozen=True)
class Script(draws.Workload):
  """A workload whose learners are joined loops."""

  rate_factor: float = 1.0  # over the optimizer's usual peak rate
  request_s: float = 0.004  # of the store; a step takes 0.1 s

  def compute_rate(self, step: int) -> float:
    """Returns the share of the usual peak rate at an optimizer's own step."""
    return self.rate_factor * super().compute_rate(step)

  def choose_domain(self, learner: int, t: int) -> int:
    """Returns a kind of data, of which there may be fewer than learners."""
    return super().choose_domain(learner, t) % tasks.DOMAINS

  @property
  def has_unlike_data(self) -> bool:
    """Whether its learners read different kinds of data."""
    return self.last > 0 and self.data not in ("alike", "all change")

  def list_present(self, t: int) -> list[int]:
    """Returns the learners that are expected to train at global step t."""
    since = t - self.event_round
    is_away = {
      "joins": since < _START_STEPS,
      "leaves": since >= 0,
      "restarts": 0 <= since < _RESTART_STEPS,
    }.get(self.event, False)
    who = 0 if self.event == "leaves" else self.last
    return [m for m in range(self.last + 1) if not (is_away and m == who)]

  def count_tokens(self) -> int:
    """Returns all learners' examples in `rounds` steps of the fastest one."""
    batches = 0.0
    for t in range(self.rounds):
      slowdowns = [self.slowdowns[m] for m in self.list_present(t)]
      batches += sum(min(slowdowns) / x for x in slowdowns)
    return round(batches) * self.batch

  def write_script(self) -> str:
    """Returns the faults by time, because a far store has fewer rounds."""
    pace = min(self.slowdowns[m] for m in self.list_present(0))
    time = f"{(_START_STEPS + pace * self.event_round) * _STEP_S:.1f}s"
    return super().write_script().replace(f"round {self.event_round}", time)


def draw(seed: int) -> Script:
  """Returns the script of a seed, before its rate is tuned."""
  rng = random.Random(seed)
  count = _LEARNERS[seed % len(_LEARNERS)]
  model, merges = rng.choice(_MODELS), rng.choice(_MERGES)
  if seed % _LONG_EVERY == 0:  # Only small models are quick enough for that.
    model, merges = rng.choice(draws.FLAT_MODELS), _LONG_MERGES
  rounds = merges * _INTERVAL
  speeds = rng.choice(((1.0,), (1.0, 1.0, 1.25, 2.0, 3.0)))
  slowdowns = [1.0, *rng.choices(speeds, k=count - 1)]
  rng.shuffle(slowdowns)
  schedule = rng.choice(("constant", "cosine", *draws.SCHEDULES))
  turn = 0.5 if schedule == "cosine" else rng.uniform(0.25, 0.5)
  events = ["none", "none", "none", "syncer away"]
  if count > 1:
    events += ["joins", "leaves", "restarts", "restarts"]
  return Script(
    model=model,
    optimizer=rng.choice(("adamw", *draws.OPTIMIZERS)),
    schedule=schedule,
    reports="loss and rate",
    data=rng.choice(("alike", rng.choice(draws.DATA))),
    event=rng.choice(events),
    slowdowns=tuple(slowdowns),
    schedule_step=round(turn * rounds),
    data_round=round(rng.uniform(0.25, 0.6) * rounds),
    event_round=round(rng.uniform(0.1, 0.5) * rounds),
    keeps_state=rng.random() < 0.5,
    batch=rng.choice((8, 32, 32)),
    rounds=rounds,
    fragments=4,
    as_loop=True,
    request_s=rng.choice((0.004, 0.004, 0.004, 0.1, 0.3)),
  )
