"""A loop keeps the steps that it takes while a commit is overdue."""

import numpy as np
import pytest

from ddiloco.protocol.learner_types import ApplyFragments, Step
from tests.live.loop.arrays_test import FORMS, Learner, add, assert_values


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_steps_since_the_copy_are_added_to_the_commit(form):
  learner = Learner(FORMS[form]())
  arrays, fragments = learner.arrays, tuple(learner.fragments)
  learner.step(add(1))  # The commit replaces this step.
  turn = arrays.step(Step(2, 0, 0, 0, copies=fragments))
  turn.tensors, turn.metrics = learner.tree.leaves(add(2)(learner.params)), {}
  arrays.finish(turn)
  for t, p in enumerate(fragments, 1):
    arrays.receive(t, p, [np.asarray(x) + 0.5 for x in arrays.anchors[p]])
    arrays.apply(ApplyFragments(t, (p,), kept_steps=1, kept_tokens=1))
  assert_values(learner.params, 2.5)
