"""The swarm kills every mutant: what it finds right is right in that too."""

import pytest

from ddiloco.sim import swarm
from tests.sim import mutants

SEEDS = 100
# Where to begin, for those that few seeds notice.
FIRST = {
  mutants.a_join_ignores_new_steps: 203,
  mutants.a_late_learner_gives_up: 13,
  mutants.every_commit_starts_a_download: 19,
  mutants.a_start_sweeps_merged_answers: 26,
  mutants.merged_before_it_is_loaded: 28,
  mutants.pruned_without_being_stored: 26,
  mutants.a_start_sweeps_what_another_syncer_stores: 191,
  mutants.answer_before_its_tape: 3,
  mutants.borrowed_steps_offered: 24,
  mutants.commit_out_of_order: 11,
  mutants.lost_create_taken_for_won: 16,
  mutants.nan_counted: 16,
  mutants.no_incarnation_check: 94,
  mutants.no_second_attempt: 94,
  mutants.stale_anchor_accepted: 6,
  mutants.tokens_of_earlier_lives_forgotten: 3,
}


@pytest.mark.parametrize("mutate", mutants.MUTANTS, ids=lambda x: x.__name__)
def test_swarm_kills_mutant(mutate, monkeypatch):
  mutate(monkeypatch)
  first = FIRST.get(mutate, 0)
  for seed in range(first, first + SEEDS):
    if violation := swarm.run_seed(seed).violation:
      assert "TypeError" not in violation, "the mutant itself is broken"
      return
  pytest.fail(f"{SEEDS} seeds do not notice: {mutate.__name__}")
