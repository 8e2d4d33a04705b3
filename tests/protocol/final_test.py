"""Whose last weights make up each fragment of the final model."""

import pytest
from msgspec.structs import replace

from ddiloco.protocol import final
from ddiloco.protocol.final import LastFragment, Offer
from ddiloco.protocol.messages import Commit, Conduct, FragmentState, Health

H, OFFSETS = 24, (1, 20)


def find_version(t, offset):
  return t - (t - offset) % H


def offer(learner, base, life=1):
  """A loop that has left at `base`, with one token in each step."""
  anchors = [find_version(base, offset) for offset in OFFSETS]
  fragments = [
    LastFragment(x, base - x, x + H, base - x, True) for x in anchors
  ]
  end = max(x.merged for x in fragments)
  return Offer((learner, life), base, end, fragments=tuple(fragments))


def decide(offers, *others):
  """Returns each fragment's weights by learner; None: the commit is final."""
  records = {
    x.start[0]: Conduct(x.start[0], x.end, life=x.start[1]) for x in offers
  }
  records |= {x.learner: x for x in others}
  t = max(x.round for x in records.values())
  refs = [FragmentState(find_version(t, x), 1, 0, "", 0, "") for x in OFFSETS]
  health = Health(learners=tuple(records[m] for m in sorted(records)))
  commit = Commit("run", t, 1, "", tuple(refs), health=health)
  if (model := final.propose(offers, commit, 0, has_peers=False)) is None:
    return None
  return [{m: x for (m, _), x in model.list_terms(p).items()} for p in (0, 1)]


def learners(weights):
  return weights and [sorted(x) for x in weights]


def test_loops_that_leave_together_are_weighted_like_their_updates():
  weights = decide([offer(0, 100), offer(1, 102)])
  assert weights == [{0: 3, 1: 5}, {0: 8, 1: 10}]


def test_a_loop_counts_only_where_later_weights_lack_its_steps():
  assert decide([offer(0, 100), offer(1, 118)]) == [{0: 3, 1: 21}, {1: 2}]
  assert learners(decide([offer(0, 100), offer(1, 130)])) == [[1], [1]]


def test_steps_that_were_merged_a_round_late_count_by_that_update():
  late = offer(0, 100)
  rest = LastFragment(92, 8, 140, 1, True)
  late = replace(late, end=140, fragments=(late.fragments[0], rest))
  assert decide([late, offer(1, 118)])[1] == {0: 1, 1: 2}


def test_only_the_newest_start_of_a_learner_counts():
  weights = decide([offer(0, 100), offer(0, 102, life=2), offer(1, 100)])
  assert weights == [{0: 5, 1: 3}, {0: 10, 1: 8}]


@pytest.mark.parametrize("verdict", ["refused_round", "limited_round"])
def test_weights_that_the_guard_has_held_back_are_never_final(verdict):
  offers, record = [offer(0, 100), offer(1, 100)], Conduct(1, 121, life=1)
  assert decide(offers, replace(record, **{verdict: 110})) is None
  assert decide(offers[1:], replace(record, **{verdict: 110})) is None
  earlier = decide(offers, replace(record, **{verdict: 90}))
  assert learners(earlier) == [[0, 1], [0, 1]]


@pytest.mark.parametrize("life", [1, 2])
def test_one_merged_step_of_a_killed_loop_makes_the_commit_final(life):
  """With life 2, the killed loop is a later start of one that has left."""
  offers = [offer(0, 100), offer(1, 50)][:life]
  assert learners(decide(offers, Conduct(1, 100, life=life))) == [[0], [0]]
  assert decide(offers, Conduct(1, 101, life=life)) is None


def test_unmerged_steps_count_only_if_their_round_has_not_closed():
  fragments = tuple(LastFragment(x, 5, x, 0, False) for x in (97, 92))
  waiting = Offer((0, 1), 100, 100, fragments=fragments)
  assert decide([waiting]) == [{0: 5}, {0: 5}]
  assert learners(decide([waiting, offer(1, 100)])) == [[1], [1]]


def test_offers_without_weights_are_left_out():
  assert decide([replace(offer(0, 100), fragments=())]) is None
