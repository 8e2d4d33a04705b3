"""Counts the arrays that a learner holds on each chip, besides temporaries.

`ddiloco compile`, `plan`, `rehearse`, `tpu_vm` and `gke` all use this count. It
needs neither devices nor a compiler.

The shardings come from the learner's own code. These arrays are counted:

- training state: parameters and optimizer state.
- anchors: the last merged parameters.
- residuals: the state of a user's codec, and the error feedback of a learner
  whose steps are overwritten.
- open rounds: the updates and new versions of tau steps or, if larger, what is
  held while commits stop: tau updates, and one residual for each open round,
  with round trips of up to tau steps. A round counts as the largest group of
  fragments that a syncer may form. Older updates wait on the host.
- a copy for saving or probing: one copy of the state for a checkpoint, a peer
  or the guard's probe; with snapshots, also of the anchors and residuals.
- a copy for evaluating: the merged model, with `eval.where=islands`.
"""

import dataclasses
from typing import NamedTuple, Protocol, runtime_checkable

from ddiloco.algo.fragments import Layout
from ddiloco.config import Config
from ddiloco.engine import loading
from ddiloco.engine._learner.inventory import Inventory, device_bytes
from ddiloco.protocol._rounds import planning
from ddiloco.protocol.rules import make_rules, rules_without_run
from ddiloco.protocol.schedule import make_schedule
from ddiloco.report.formats import gib


class HasParams(Protocol):
  """A program that describes its parameters without allocating them."""

  def abstract_params(self) -> object:
    """A tree of `jax.ShapeDtypeStruct`s with shardings."""


@runtime_checkable
class _HasState(Protocol):
  def abstract_state(self) -> object: ...


class Shapes(NamedTuple):
  """A program's arrays, as trees of sharded `jax.ShapeDtypeStruct`s."""

  params: object
  state: object  # only the parameters, if the program describes no more


@dataclasses.dataclass(frozen=True)
class Resident:
  """The bytes on one chip, by their purpose."""

  state: int  # parameters and optimizer state
  anchors: int
  residuals: int
  open_rounds: int  # updates and new versions, or what an outage holds
  copy: int  # for a checkpoint, a snapshot, a peer or a probe
  evaluated: int = 0  # the merged model, while the island evaluates it

  @property
  def total(self) -> int:
    """All of them together."""
    return sum(dataclasses.astuple(self))

  def __str__(self) -> str:
    evaluated = f", a copy for evaluating {gib(self.evaluated)}"
    return (
      f"training state {gib(self.state)}, anchors {gib(self.anchors)}, "
      f"residuals {gib(self.residuals)}, open rounds {gib(self.open_rounds)}, "
      f"a copy for saving or probing {gib(self.copy)}"
      f"{evaluated * bool(self.evaluated)}"
    )


def read_shapes(program: HasParams) -> Shapes:
  """The arrays that a program describes."""
  params = program.abstract_params()
  if isinstance(program, _HasState):
    return Shapes(params, program.abstract_state())
  return Shapes(params, params)


def load_shapes(config: Config, learner: int) -> Shapes | None:
  """A learner's arrays; None if its program cannot be built without devices.

  Raises `ConfigError` if the learner's mesh does not divide the model.
  """
  if not loading.takes(config, "abstract"):
    return None
  return read_shapes(loading.load_program(config, learner, "", abstract=True))


def count(config: Config, shapes: Shapes, hosts: int) -> Resident:
  """The resident arrays of an island with that many hosts."""
  layout = loading.lay_out(config, shapes.params)
  inventory = Inventory(config, layout, shapes.params, hosts > 1)
  kept = {name: device_bytes(x) for name, x in inventory.resident().items()}
  whole = sum(map(layout.fragment_bytes, range(layout.num_fragments)))
  in_flight = []
  for p in range(layout.num_fragments):
    sizes = {k: device_bytes(x) for k, x in inventory.in_flight(p).items()}
    if hosts == 1:  # An update is replicated only if several hosts read it.
      sizes["update"] = sizes["update"] * kept["anchors"] // whole
    in_flight.append(sizes)
  state, copy = device_bytes(shapes.state), 0
  has_peers = config.recovery.donors_max > 0 and config.learners.count > 1
  saves = config.live.checkpoint_every_steps or has_peers
  if config.snapshot.every_rounds:  # It keeps arrays that commits replace.
    copy = state + sum(kept.values())
  elif saves or config.sync.outlier_factor:
    copy = state
  open_rounds = _count_open_rounds(
    config, in_flight, _count_round_steps(config, layout)
  )
  evaluated = device_bytes(shapes.params) * (config.eval.where == "islands")
  return Resident(
    state=state, **kept, open_rounds=open_rounds, copy=copy, evaluated=evaluated
  )


def _count_round_steps(config: Config, layout: Layout) -> int:
  """The most global steps that one round may span."""
  up, _ = loading.traffic_bytes(config, layout)
  rules = make_rules(config, run_id="", layout="", answer_bytes=tuple(up))
  return max(
    planning.list_possible_rounds(t, rules)[-1] - t + 1
    for t in rules.schedule.ahead(0)
  )


def _count_open_rounds(
  config: Config, in_flight: list[dict[str, int]], round_steps: int
) -> int:
  """The bytes of a healthy run or, if more, of one whose commits stop."""
  sync, tau = config.sync, max(config.sync.overlap_steps, 1)
  sizes = [sum(x.values()) for x in in_flight]
  healthy = _count_due(config, sizes, tau - 1 + round_steps)
  if not rules_without_run(config).paced:
    return healthy  # The learner waits, and encodes nothing new.
  # It sends the next round, tau more, and two round trips of up to tau each.
  kept = [x["next residual"] for x in in_flight]
  open_steps = round_steps + 3 * tau
  held = _count_due(config, kept, open_steps)
  updates = [x["update"] for x in in_flight]
  payloads = tau * _count_due(config, updates, round_steps)
  if sync.num_fragments < sync.interval_steps:  # Fewer rounds than steps.
    payloads = min(payloads, _count_due(config, updates, open_steps))
  return max(healthy, held + payloads)


def _count_due(config: Config, fragment_bytes: list[int], window: int) -> int:
  """The most bytes of the fragments that are due within `window` steps."""
  schedule = make_schedule(config.sync)
  steps = range(schedule.interval, 2 * schedule.interval)
  due = [sum(fragment_bytes[p] for p in schedule.fragments(t)) for t in steps]
  window = min(window, len(due))
  twice = due * 2
  return max(sum(twice[t : t + window]) for t in range(len(due)))
