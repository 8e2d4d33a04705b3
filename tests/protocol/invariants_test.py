"""The invariants hold where they should, and each of them can fail."""

import dataclasses
import re

import pytest
from msgspec.structs import replace

from ddiloco.protocol import invariants
from ddiloco.protocol.learner_types import Encode
from ddiloco.protocol.messages import Contribution, Counted
from ddiloco.protocol.rules import Tick
from ddiloco.protocol.syncer_types import Merge
from tests.protocol.scenario import (
  STEP_NS,
  Learner,
  Syncer,
  fragment_state,
  make_rules,
)

TICK = 0, Tick()


def learner_state():
  """A learner that has applied round 1 and seen round 2."""
  learner = Learner(make_rules())
  learner.step()
  learner.gets(1)
  learner.step()
  learner.gets(2)
  return learner.state


BEFORE = learner_state()


def with_fragment(state, p, **changes):
  fragments = list(state.fragments)
  fragments[p] = replace(fragments[p], **changes)
  return replace(state, fragments=tuple(fragments))


def encode(t, *contributions):
  return Encode(t, 1, contributions, 0, 0, 1, 1)


@pytest.mark.parametrize(
  "after, commands, promise",
  [
    (with_fragment(BEFORE, 1, anchor=0), [], "anchor must not decrease"),
    (with_fragment(BEFORE, 2, seen=0), [], "version must not decrease"),
    (with_fragment(BEFORE, 2, anchor=2, steps=3), [], "step that was merged"),
    (
      with_fragment(BEFORE, 3, anchor=2, steps=0),
      [],
      "a round in which it is due",
    ),
    (replace(BEFORE, stepping=False), [], "must not wait"),
    (BEFORE, [encode(2)], "must be for open rounds"),
    (BEFORE, [encode(7)], "within an interval"),
    (BEFORE, [encode(3, Contribution(3, 0, 0, 0))], "at least one step"),
    (
      BEFORE,
      [encode(3, Contribution(2, 0, 1, 1))],
      "based on the current version",
    ),
  ],
)
def test_each_promise_of_the_learner_can_be_broken(after, commands, promise):
  """The message names the learner and the event."""
  with pytest.raises(invariants.InvariantError, match=promise) as broken:
    invariants.check_learner(BEFORE, *TICK, after, commands, make_rules())
  assert re.search("learner 0, start 1.*Tick", str(broken.value))


# --- The syncer -------------------------------------------------------------


def syncer_state():
  """A syncer whose round 1 has its quorum and is in its grace window."""
  syncer = Syncer(make_rules(overlap=2))
  syncer.member(1)
  syncer.answers(1, 0)
  return syncer


SYNCER = syncer_state()
QUORUM = SYNCER.now_ns, SYNCER.log[-1].event


def counted(*learners, anchor=0):
  return Merge(
    1,
    tuple(Counted(m, 1, 1, (Contribution(1, anchor, 1, 1),)) for m in learners),
  )


def check_syncer(after, commands=(), rules=SYNCER.rules):
  """From before the quorum to `after`."""
  before = with_round(SYNCER.state, quorum_ns=0)
  invariants.check_syncer(before, *QUORUM, after, list(commands), rules)


def with_round(state, **changes):
  first, *rest = state.rounds
  return replace(state, rounds=(replace(first, **changes), *rest))


@pytest.mark.parametrize(
  "after, promise",
  [
    (replace(SYNCER.state, committed=2), "in order"),
    (replace(SYNCER.state, fragments=(fragment_state(1),) * 4), "at version 0"),
    (replace(SYNCER.state, committed=1), "must be at version 1"),
    (with_round(SYNCER.state, grace_ns=-1), "grace window must be between 0"),
    (
      with_round(SYNCER.state, grace_ns=2 * STEP_NS),
      "grace window must be between 0",
    ),
    (
      # Within the slack, but not within gamma times the slack.
      replace(
        with_round(SYNCER.state, grace_ns=95), xi_quorum_ns=2 * STEP_NS - 100
      ),
      "grace window must be between 0",
    ),
  ],
)
def test_each_promise_of_the_syncer_can_be_broken(after, promise):
  with pytest.raises(invariants.InvariantError, match=promise):
    check_syncer(after)


@pytest.mark.parametrize(
  "merge, rules, promise",
  [
    (counted(), SYNCER.rules, "at least K = 1"),
    (
      counted(0),
      dataclasses.replace(SYNCER.rules, quorum_min=2),
      "at least K = 2",
    ),
    (counted(0, 0), SYNCER.rules, "at most once"),
    (counted(1, 0), SYNCER.rules, "at most once"),
    (counted(0, anchor=1), SYNCER.rules, "current version"),
  ],
)
def test_each_promise_of_a_commit_can_be_broken(merge, rules, promise):
  with pytest.raises(invariants.InvariantError, match=promise):
    check_syncer(SYNCER.state, [merge], rules)
