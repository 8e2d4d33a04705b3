"""A strict guard sets a lone learner no limit, and names an idle one."""

import pytest

from ddiloco.protocol.guard import findings
from tests.protocol.guard.guard_test import HARM, USUAL, Run

TINY = USUAL // 1000


def train(run, *updates):
  """A round with each learner's norm and loss."""
  for m, (norm, loss) in enumerate(updates):
    run.send(m, norm, rise=loss - run.loss)
  assert run.close() == list(range(len(updates)))


def name(run):
  interval = run.rules.schedule.interval
  found = findings.find(run.commit.health, run.commit.round, interval)
  return [(x.learner, x.kind) for x in found]


@pytest.mark.parametrize("fragments", [1, 4, 24])
@pytest.mark.parametrize("loss", [2.0, None])
@pytest.mark.parametrize("growth", [1.1, 1000])
def test_a_lone_learners_steps_may_grow_a_thousandfold(fragments, loss, growth):
  run, norm = Run(1, fragments, loss), USUAL
  for _ in range(100):
    norm = min(round(norm * growth), 1000 * USUAL)
    assert run.round(norm) == [0] and run.scales() == run.weights() == [1]
  assert norm == 1000 * USUAL and not name(run)


def test_so_may_those_of_a_learner_whose_peer_has_left():
  run = Run(2, fragments=4)
  run.syncer.member(0, 99, left=True)
  for norm in [USUAL] * 8 + [1000 * USUAL] * 8:
    assert run.round(None, norm) == [1] and run.scales() == [1]


def test_a_peer_that_has_never_trained_holds_no_update():
  run = Run(2, rounds=0)
  for norm in USUAL, USUAL, 100 * USUAL:
    assert run.round(norm) == [0] and run.scales() == [1]


@pytest.mark.parametrize("loss", [2.0, None])
def test_an_idle_newcomer_is_named(loss):
  run = Run(1, fragments=4, loss=loss)
  run.lives[1] = 1
  run.beat(0, 1)
  for _ in range(12):
    run.round(USUAL, TINY)
    assert run.scales() == [1, 1]
  assert name(run) == [(1, "idle")]


def test_an_idle_learner_that_begins_to_move_is_no_longer_named():
  run = Run(2, fragments=4)
  for _ in range(20):
    train(run, (USUAL, 1.0), (TINY, 2.0))
  assert run.record(1).idle
  for _ in range(9):
    train(run, (USUAL, 1.0), (USUAL, 1.0))
  assert not name(run)
  train(run, (6 * USUAL, 1.0), (USUAL, 1.0))
  assert run.scales() == [0.5, 1]


@pytest.mark.parametrize(
  ("rounds", "own", "peer"),
  [
    pytest.param(3, 9.0, 2.0, id="its loss has risen"),
    pytest.param(3, 1.0, 1.0, id="its peer learns"),
    pytest.param(50, 2.0, 2.0, id="a long plateau"),
  ],
)
def test_large_updates_alone_make_no_peer_idle(rounds, own, peer):
  run = Run(2, rounds=rounds)
  for _ in range(30):
    train(run, (1000 * USUAL, own), (USUAL, peer))
    assert run.weights() == [0, 1]
  assert (0, "limited") in name(run) and not run.record(1).idle


def test_a_harmful_learner_makes_no_peer_idle():
  run = Run(2)
  for _ in range(8):
    run.send(1, 1000 * USUAL, harm=HARM, exempt=True)
    assert run.round(USUAL) == [0]


def test_nor_does_its_next_process_whose_loss_starts_lower():
  run = Run(2, rounds=0)
  train(run, (USUAL, 2.0), (USUAL, 8.0))
  while not run.record(1).dismissed_life:
    run.harm()
  run.lives[1] = 2
  run.beat(0, 1)
  for loss in range(3, 8):
    train(run, (USUAL, 2.0), (1000 * USUAL, loss))
    assert run.weights() == [1, 0] and not run.record(0).idle


def test_a_peer_whose_rate_has_decayed_still_counts():
  run = Run(2)
  for _ in range(30):
    train(run, (USUAL, 1.0), (TINY, 1.0))
  train(run, (6 * USUAL, 1.0), (TINY, 1.0))
  assert run.scales() == [0.5, 1]
