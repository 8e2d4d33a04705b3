"""Chooses a combination of ordinary training practices from a seed."""

import dataclasses
import math
import random

ROUNDS, LONG_ROUNDS = 288, 720  # 12 and 30 intervals at the default H
MODELS = ("text", "images", "sparse", "adapters")
FLAT_MODELS = ("plateau", "policy")  # Their training loss does not fall.
DRIFTING_MODELS = ("drifting", "tuning", "lora")  # They have been trained.
SOLVERS = ("k-means", "factors")
SELF_INITIALIZING = "normalized"
BATCH = 64
TINY_BATCHES = (4, 8)
OPTIMIZERS = ("adamw", "sgd", "lion", "adagrad", "accumulating")
SCHEDULES = ("constant", "warmup", "cosine", "drop", "restarts", "unfreeze")
REPORTS = ("nothing", "loss", "loss and rate", "negative loss")
DATA = ("alike", "one differs", "all differ", "one changes", "all change")
EVENTS = ("none", "joins", "leaves", "restarts", "replaced", "syncer away")
# With these, the other learners still cover the task if the last one leaves.
SHARED_DATA = ("alike", "two kinds", "one is easier", "one is harder")
COURSES = ("falls", "nears zero", "one rises", "all rise")  # of the losses
_GROWTH, _IDLE_FACTOR = 1000, 1e-4


@dataclasses.dataclass(frozen=True)
class Workload:
  """One healthy run. Where one learner differs, it is the last one."""

  model: str = "text"
  optimizer: str = "adamw"
  schedule: str = "constant"
  reports: str = "loss"
  data: str = "alike"
  event: str = "none"
  slowdowns: tuple[float, ...] = (1.0, 1.0, 1.0)  # one for each learner
  schedule_step: int = 120  # at which the rate drops or restarts, for example
  data_round: int = 150  # at which the data changes
  event_round: int = 100
  keeps_state: bool = False  # A learner that starts gets an optimizer state.
  recipe: str = "none"
  course: str = "falls"
  batch: int = BATCH
  rounds: int = ROUNDS
  fragments: int = 24  # at most
  as_loop: bool = False  # The guard treats each learner as a joined loop.
  growth_steps: int = 0  # in which the steps grow a thousandfold, unreported
  has_idle_peer: bool = False  # The last learner hardly moves.
  drift_rounds: int = 0  # over which the data changes
  starts_solved: bool = False  # A solver has converged before the run.

  @property
  def last(self) -> int:
    """The ID of the last learner."""
    return len(self.slowdowns) - 1

  def compute_rate(self, step: int) -> float:
    """Returns the share of the peak rate, at an optimizer's own step count."""
    turn = self.schedule_step
    match self.schedule:
      case "warmup":
        return min(step / turn, 1.0)
      case "cosine":
        return _decay(min(step / (2 * turn), 1.0))
      case "drop":
        return 1.0 if step < turn else 0.1
      case "restarts":
        return _decay(step % turn / turn)
    return 1.0

  def compute_hidden_factor(self, learner: int, step: int) -> float:
    """Returns a factor of the rate that no step reports, as Prodigy has."""
    if self.has_idle_peer and learner == self.last:
      return _IDLE_FACTOR
    if step >= self.growth_steps:
      return 1.0
    return math.pow(_GROWTH, step / self.growth_steps - 1)

  def is_frozen(self, step: int) -> bool:
    """Whether only the output layer trains at that step."""
    return self.schedule == "unfreeze" and step < self.schedule_step

  def compute_hardness(self, learner: int, step: int) -> float:
    """Returns the share of wrong targets, which raises a loss by design."""
    if self.data in ("one is easier", "one is harder"):
      return 0.3 * ((learner == self.last) == (self.data == "one is harder"))
    rises = self.course == "all rise" or (
      self.course == "one rises" and learner == self.last
    )
    return 0.4 * min(max(step / self.schedule_step - 0.5, 0.0), 1.0) * rises

  def choose_domain(self, learner: int, t: int) -> int:
    """Returns which kind of data a learner reads in round t."""
    has_changed, is_last = t >= self.data_round, learner == self.last
    return {
      "alike": 0,
      "one differs": int(is_last),
      "all differ": learner,
      "one changes": int(is_last and has_changed),
      "all change": int(has_changed),
      "two kinds": learner % 2,
      "one is easier": 0,
      "one is harder": 0,
    }[self.data]

  def compute_drift(self, t: int) -> float:
    """Returns the share of a batch that has changed by round t, if any does."""
    return min(max(t - self.data_round + 1, 0) / (self.drift_rounds + 1), 1.0)

  def list_remaining(self) -> range:
    """Returns the learners that train until the end."""
    return range(self.event in ("leaves", "replaced"), self.last + 1)

  def write_script(self) -> str:
    """Returns the fault script that makes learners come and go."""
    when = f"at round {self.event_round}"
    joins, leaves = (
      f"{when} start learner {self.last}",
      f"{when} stop learner 0",
    )
    return {
      "none": "",
      "joins": joins,
      "leaves": leaves,
      "restarts": f"{when} kill learner {self.last} for 2s",
      "replaced": f"{joins}; {leaves}",
      "syncer away": f"{when} kill syncer for 3s",
    }[self.event]


def draw(seed: int, *, extremes: bool = True) -> Workload:
  """Returns the workload of a seed; `extremes` adds the rarer practices."""
  rng = random.Random(seed)
  count = rng.choice((2, 2, 3, 3, 4))
  slowdowns = [1.0, *rng.choices((1.0, 1.0, 1.25, 2.0, 3.0), k=count - 1)]
  rng.shuffle(slowdowns)
  workload = Workload(
    model=rng.choice(MODELS),
    optimizer=rng.choice(OPTIMIZERS),
    schedule=rng.choice(SCHEDULES),
    reports=rng.choice(REPORTS),
    data=rng.choice(DATA),
    event=rng.choice(EVENTS),
    slowdowns=tuple(slowdowns),
    schedule_step=rng.randrange(72, 144),
    data_round=rng.randrange(72, 168),
    event_round=rng.randrange(12, 192),
    keeps_state=rng.random() < 0.5,
    recipe=rng.choice(("none", "auto")),
    course=rng.choices(COURSES, (3, 1, 1, 1))[0],
  )
  if workload.course == "nears zero":  # Only that task can be solved exactly.
    workload = dataclasses.replace(workload, model="images")
  if not extremes:
    return workload
  workload = _draw_step_sizes(_draw_extremes(workload, rng), rng)
  return _draw_other_kinds(workload, rng)


def _draw_extremes(workload: Workload, rng: random.Random) -> Workload:
  """May add a flat loss, a tiny batch, a long run and fewer fragments."""
  is_flat = rng.random() < 0.4
  if is_flat:  # Without a reported loss, nothing about them would be special.
    workload = dataclasses.replace(
      workload,
      model=rng.choice(FLAT_MODELS),
      reports=rng.choice(("loss", "loss and rate")),
      course="falls",
    )
  if rng.random() < 0.35:
    workload = dataclasses.replace(workload, batch=rng.choice(TINY_BATCHES))
  if rng.random() < (0.6 if is_flat else 0.1):
    workload = dataclasses.replace(workload, rounds=LONG_ROUNDS)
  if workload.rounds == LONG_ROUNDS or rng.random() < 0.7:
    workload = dataclasses.replace(workload, fragments=8)
  return workload


def _draw_step_sizes(workload: Workload, rng: random.Random) -> Workload:
  """May add growing steps, of a lone learner too, and an idle peer."""
  if rng.random() < 0.3:
    workload = dataclasses.replace(workload, growth_steps=rng.randrange(12, 97))
    if rng.random() < 0.35:
      return dataclasses.replace(workload, slowdowns=(1.0,), event="none")
  return dataclasses.replace(workload, has_idle_peer=rng.random() < 0.2)


def _draw_other_kinds(workload: Workload, rng: random.Random) -> Workload:
  """May choose a drifting task, a solver or a layer that initializes itself."""
  other = dataclasses.replace(workload, course="falls", rounds=ROUNDS)
  match rng.choices(("drift", "solver", "layer", "none"), (1, 1, 1, 4))[0]:
    case "drift":
      return dataclasses.replace(
        other,
        model=rng.choices(DRIFTING_MODELS, (2, 1, 1))[0],
        reports=rng.choice(("loss", "loss and rate")),
        data=rng.choices(("one changes", "all change"), (3, 1))[0],
        drift_rounds=rng.randrange(24, 97),
      )
    case "solver":
      return dataclasses.replace(
        other,
        model=rng.choice(SOLVERS),
        starts_solved=rng.random() < 0.5,
        growth_steps=0,
        has_idle_peer=False,
      )
    case "layer":
      return dataclasses.replace(other, model=SELF_INITIALIZING)
  return workload


def _decay(progress: float) -> float:
  """A cosine from 1 to 0.01."""
  return 0.01 + 0.99 * math.cos(math.pi * progress / 2) ** 2
