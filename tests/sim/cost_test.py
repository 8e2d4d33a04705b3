"""What a strict guard costs unusual training, and what faults cost with it."""

import dataclasses

import pytest

from ddiloco.checks.replay import history
from ddiloco.config import from_dict
from ddiloco.protocol import numbering
from ddiloco.protocol.guard import findings
from ddiloco.protocol.learner_types import Step
from tests.configs import STRICT_GUARD
from tests.sim import runs
from tests.sim.least_squares import ONSET, ROUNDS, Options

INTERVAL = 16
WARMUP = {"warmup_steps": 20 * INTERVAL}  # as the default is to its H
UNITS = (1e-3, 1.0, 1e3, 30.0)
OUTAGE = "at round 40 kill syncer for 6s"
RESTART = f"at round {ONSET} kill syncer for 1s"


def train(workdir, options, count=2, codec="int4", faults="", **sync):
  """Returns the store, the last health and the held-out loss."""
  values = {
    "program": "tests.sim.least_squares:build",
    "options": dataclasses.asdict(options),
    "learners": {"count": count},
    "sync": {"num_fragments": 4, "interval_steps": INTERVAL, "warmup_steps": 0}
    | STRICT_GUARD
    | sync,
    "codec": {"up": codec},
    "inner": {"clock": "round"},
    "eval": {"every_rounds": 0},
    "recovery": {"checkpoint_rounds_max": 0},
    "stop": {"rounds": ROUNDS},
  }
  store = runs.train(workdir, from_dict(values), seed=0, faults=faults)
  newest = get_newest(store)
  is_ahead = newest.round > numbering.get_round(newest)
  assert is_ahead == ("warmup_steps" in sync and count > 1)
  return store, newest.health, runs.summary(workdir)["eval"]["loss"]


def get_newest(store):
  commits = runs.commits(store)
  return commits[max(commits)]


def count_syncers(store):
  return len({commit.epoch for commit in runs.commits(store).values()})


HEALTHY = {
  "a program": (Options(as_loop=False), {}),
  "a tiny batch with SGD": (Options(optimizer="sgd", batch=4), {}),
  "a large batch with Adam": (Options(batch=1024), {}),
  "f32": (Options(optimizer="sgd"), {"codec": "f32"}),
  "bf16": (Options(), {"codec": "bf16"}),
  "scales": (Options(units=UNITS), {}),
  "scales, alone": (Options(units=UNITS), {"count": 1}),
  "to zero": (Options(schedule="to zero"), {}),
  "to zero, alone": (Options(schedule="to zero"), {"count": 1}),
  "statistics, alone": (
    Options(schedule="to zero", has_statistics=True),
    {"count": 1},
  ),
  "a steep drop, alone": (Options(schedule="drop"), {"count": 1}),
  "a tensor unfreezes": (Options(frozen_until=ONSET), {}),
  "an outage": (Options(), {"faults": OUTAGE}),
  "no loss": (Options(reports_loss=False, reports_rate=False), {}),
  "from zero": (Options(schedule="from zero"), {}),
  "from zero, alone": (Options(schedule="from zero"), {"count": 1}),
  "from zero, no rate": (Options(schedule="from zero", reports_rate=False), {}),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", HEALTHY)
@pytest.mark.ci_cases("scales, alone", "statistics, alone")
def test_unusual_training_is_merged_as_it_is(case, tmp_path):
  check_healthy(case, tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("case", HEALTHY)
def test_unusual_training_is_merged_as_it_is_in_the_warmup(case, tmp_path):
  check_healthy(case, tmp_path, **WARMUP)


def check_healthy(case, workdir, **sync):
  options, settings = HEALTHY[case]
  store, health, loss = train(workdir, options, **settings, **sync)
  assert count_syncers(store) == (2 if "faults" in settings else 1)
  assert {(x.limited, x.refused) for x in health.learners} == {(0, 0)}
  assert not findings.find(health, get_newest(store).round, INTERVAL)
  assert loss < 0.5  # It starts at 1.25, and the targets' noise is 0.25.


NOISE = Options(fault="noise", size=0.1)
# Each has the largest factor by which it may raise the loss of loops.
FAULTS = {
  "6 times": (Options(fault="factor", size=6), {}, 1.1),
  "300 times": (Options(fault="factor", size=300), {}, 1.05),
  # Until the loss is above its first, these steps only lose some weight.
  "backwards": (Options(fault="factor", size=-4), {}, 1.5),
  "one value": (Options(fault="one value", size=0.3), {}, 1.05),
  "noise": (NOISE, {}, 1.05),
  "noise, f32": (NOISE, {"codec": "f32"}, 1.05),
  # In the small tensors, only the loss shows it.
  "noise, scales": (dataclasses.replace(NOISE, units=UNITS), {}, 1.1),
  "noise, to zero": (dataclasses.replace(NOISE, schedule="to zero"), {}, 1.05),
  "noise, small batch": (dataclasses.replace(NOISE, batch=16), {}, 1.05),
  "noise, 3 learners": (NOISE, {"count": 3}, 1.05),
  "noise, 8 learners": (NOISE, {"count": 8}, 1.05),
  "noise, after an outage": (NOISE, {"faults": OUTAGE}, 1.05),
  "noise, a new syncer": (NOISE, {"faults": RESTART}, 1.05),
  "noise, no loss": (dataclasses.replace(NOISE, reports_loss=False), {}, 1.05),
  "noise, a drop": (dataclasses.replace(NOISE, schedule="drop"), {}, 1.05),
  "noise, frozen": (dataclasses.replace(NOISE, frozen_until=ROUNDS), {}, 1.05),
}
# After a restart, that noise is merged again until a probe has found it.
PROGRAM_BOUNDS = {"noise, scales": 1.4}
# Version 2 of the adaptive step lengthens the steps of a fault too, until the
# guard contains it. The manual gives the costs for loops.
LONGER_STEP_BOUNDS = {
  ("backwards", "loop"): 2.0,
  ("noise, scales", "loop"): 1.4,
  ("noise, scales", "program"): 1.75,
}
# In the warm-up of H, these cost more. The manual gives their losses.
WARMUP_BOUNDS = {
  ("6 times", "loop"): 1.15,
  ("6 times", "program"): 1.15,
  ("noise, scales", "program"): 2.5,
}
# Its norm is about `sync.peer_factor` times its peer's, and the outer step
# keeps it just below that.
UNNAMED = ("6 times", "loop")


def check_fault(case, kind, workdir, **sync):
  options, settings, bound = FAULTS[case]
  options = dataclasses.replace(options, as_loop=kind == "loop")
  settings = settings | sync
  store, health, loss = train(workdir / "faulty", options, **settings)
  assert count_syncers(store) == (2 if "faults" in settings else 1)
  script = settings.get("faults"), f"at round {ONSET} stop learner 1"
  settings = settings | {"faults": "; ".join(filter(None, script))}
  sound = dataclasses.replace(options, fault="")
  *_, baseline = train(workdir / "leaves", sound, **settings)
  if kind == "program":
    bound = PROGRAM_BOUNDS.get(case, 1.05)
  bound = LONGER_STEP_BOUNDS.get((case, kind), bound)
  if sync == WARMUP:
    bound = WARMUP_BOUNDS.get((case, kind), bound)
  assert loss < bound * baseline
  found = findings.find(health, get_newest(store).round, INTERVAL)
  named = {x.learner for x in found}
  is_unnamed = (case, kind) == UNNAMED and not sync
  assert named == (set() if is_unnamed else {1})
  lives = history.load(store).lives
  steps = [x for life in lives for x in runs.commands_of(life, Step)]
  can_probe = kind == "program" and options.reports_loss
  assert any(x.from_merged for x in steps) == can_probe


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["loop", "program"])
@pytest.mark.parametrize("case", FAULTS)
@pytest.mark.ci_cases("noise-loop", "noise, scales-loop")
def test_a_fault_is_named_and_its_cost_is_bounded(case, kind, tmp_path):
  check_fault(case, kind, tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("kind", ["loop", "program"])
@pytest.mark.parametrize("case", FAULTS)
def test_a_fault_in_the_warmup_is_named_and_bounded(case, kind, tmp_path):
  check_fault(case, kind, tmp_path, **WARMUP)


@pytest.mark.soak
@pytest.mark.parametrize("as_loop", [True, False])
def test_a_fault_that_spoils_its_peer_is_refused(as_loop, tmp_path):
  options = Options(as_loop=as_loop, fault="noise", size=0.3, units=UNITS)
  _, health, loss = train(tmp_path, options)
  peer, faulty = health.learners
  assert peer.loss > 2 * peer.first_loss
  assert (peer.refused, faulty.refused > 12) == (0, True)
  assert loss < 15  # It is above 5,000 if those updates are merged.
