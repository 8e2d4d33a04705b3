"""By default the guard refuses only on proof, and names other suspects."""

import pytest

from ddiloco.config.types import Refusal
from ddiloco.protocol.guard.conduct import NORM_UNIT
from tests.protocol.guard import guard_test
from tests.protocol.guard.guard_test import HARM, USUAL
from tests.protocol.guard.idleness_test import name, train

WEIGHTS = 10 * NORM_UNIT  # the norm of a fragment: 10,000 usual updates
HUGE = 3 * WEIGHTS


class Run(guard_test.Run):
  guard = dict[str, int]()
  model_norms = (WEIGHTS,)


class LargeSteps(Run):
  """A usual update of its tests is as large as the weights."""

  model_norms = (0,)


def is_untouched(run):
  return set(run.scales()) == set(run.weights()) == {1}


@pytest.mark.parametrize("count", [2, 3, 8])
@pytest.mark.parametrize(("factor", "weight"), [(6, 1), (999, 1), (1001, 0)])
def test_only_a_thousandfold_update_is_refused(count, factor, weight):
  run = LargeSteps(count, rounds=0)
  for _ in range(3):
    run.round(*[NORM_UNIT] * count)
  for _ in range(60):
    run.round(*[NORM_UNIT] * (count - 1), factor * NORM_UNIT)
    assert run.weights() == [1] * (count - 1) + [weight]
    assert is_untouched(run) == bool(weight)
  assert (count - 1, "large" if weight else "limited") in name(run)
  assert not run.record(count - 1).dismissed_life


@pytest.mark.parametrize("rounds", [0, 3], ids=["first round", "later"])
@pytest.mark.parametrize("loss", [2.0, None])
def test_huge_values_are_refused_and_named(rounds, loss):
  run = Run(2, loss=loss, rounds=rounds)
  for _ in range(30):
    run.round(USUAL, HUGE)
    assert run.weights() == [1, 0]
    assert name(run) == [(1, "limited")]


@pytest.mark.parametrize("loss", [2.0, None])
@pytest.mark.parametrize("rounds", [0, 50], ids=["idle peer", "converged"])
def test_a_tiny_usual_size_proves_nothing(loss, rounds):
  run = Run(2, loss=loss, rounds=0)
  for _ in range(rounds):
    run.round(100, 100)
  for _ in range(30):
    assert run.round(100, 2 * WEIGHTS) == [0, 1] and is_untouched(run)
  assert (0, "idle") in name(run)


def test_weights_that_begin_at_zero_take_ordinary_steps():
  run = LargeSteps(2, loss=None, rounds=0)
  run.round(100, NORM_UNIT)
  assert is_untouched(run)


@pytest.mark.parametrize("first", [(HUGE, HUGE), (HUGE, None), (None, HUGE)])
def test_layers_may_initialize_themselves_in_any_order(first):
  run = Run(2, rounds=0)
  second = [USUAL if x else HUGE for x in first]
  for norms in first, second, (USUAL, USUAL):
    assert run.round(*norms) and is_untouched(run)


def test_a_refusal_ends_soon_after_the_last_peer_has_left():
  run = Run(2, loss=None)
  run.round(USUAL, HUGE)
  run.syncer.member(0, 99, left=True)
  scales = [run.round(None, HUGE) and run.scales()[0] for _ in range(6)]
  assert (scales[0], scales[-1]) == (0, 1)


def test_measured_harm_is_refused_and_ends_in_a_restart():
  run = Run(2)
  for _ in range(12):
    run.send(1, USUAL, rise=50, harm=HARM)
    assert run.round(USUAL) == [0]
    assert [x.reason for x in run.commit.refused] == [Refusal.OUTLIER]
  assert name(run) == [(1, "restarted")]


@pytest.mark.parametrize(("factor", "scale"), [(1, 1), (10, 0)])
def test_harm_in_a_round_without_others_needs_an_unusual_size(factor, scale):
  run = Run(2)
  run.lose(0)
  run.round(None, factor * USUAL, harm=HARM)
  assert run.scales() == [scale]


@pytest.mark.parametrize(
  ("factor", "header", "merged"),
  [
    (100, {"is_measuring": True}, [0]),
    (100, {}, [0, 1]),
    (2, {"is_measuring": True}, [0, 1]),
    (100, {"is_measuring": True, "final": True}, [0, 1]),
  ],
)
def test_an_unusual_update_waits_for_its_probe(factor, header, merged):
  run = Run(2)
  run.send(1, factor * USUAL, **header)
  assert run.round(USUAL) == merged and is_untouched(run)
  assert not run.commit.refused and not name(run)


def test_it_does_not_wait_if_the_quorum_needs_it():
  run = Run(2, quorum_min=2)
  run.send(1, 100 * USUAL, is_measuring=True)
  assert run.round(USUAL) == [0, 1] and is_untouched(run)


def test_a_rising_loss_is_merged_and_named():
  run = Run(2)
  for step in range(40):
    train(run, (USUAL, 2.0), (USUAL, 2.0 + step / 4))
    assert is_untouched(run)
  assert name(run) == [(1, "loss")]
