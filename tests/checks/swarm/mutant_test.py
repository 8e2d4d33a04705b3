"""The swarm kills every mutant: what it finds right is right in that too."""

import pytest

from ddiloco.checks.swarm import running
from tests.checks.swarm import mutants
from tests.checks.swarm.plans import draw_only

SEEDS = 100
# Where to begin, for those that few seeds notice.
FIRST = {
  mutants.a_join_ignores_new_steps: 218,
  mutants.a_late_learner_gives_up: 13,
  mutants.every_commit_starts_a_download: 84,
  mutants.history_lost_at_a_restart: 354,
  mutants.the_learning_rate_is_ignored: 27,
  mutants.a_start_sweeps_merged_answers: 28,
  mutants.merged_before_it_is_loaded: 28,
  mutants.pruned_without_being_stored: 27,
  mutants.a_start_sweeps_what_another_syncer_stores: 610,
  mutants.answer_before_its_tape: 3,
  mutants.borrowed_steps_offered: 24,
  mutants.commit_out_of_order: 11,
  mutants.lost_create_taken_for_won: 61,
  mutants.nan_counted: 33,
  mutants.no_incarnation_check: 94,
  mutants.no_second_attempt: 98,
  mutants.stale_anchor_accepted: 6,
  mutants.tokens_of_earlier_lives_forgotten: 6,
}
# The feature that exposes a mutant, and words of the violation.
EXPOSED = {
  mutants.history_lost_at_a_restart: ("wrong_numbers", "times too large"),
  mutants.nobody_is_ever_excluded: ("wrong_numbers", "the exclusion of"),
  mutants.the_learning_rate_is_ignored: ("calm_raise", "sound"),
  mutants.a_new_scale_is_never_accepted: ("calm_raise", "held until others"),
  mutants.a_stuck_syncer_renews_its_lease: ("stuck", "no standby has taken"),
  mutants.a_stuck_process_never_exits: ("stuck", "to exit"),
  mutants.a_lost_object_is_not_repaired: ("lost_object", "no progress"),
  mutants.any_stored_update_resets_the_count: ("one_fragment", "for commit"),
  mutants.the_lease_is_never_read: ("one_fragment", "for commit"),
  mutants.a_loop_leaves_once_its_updates_are_sent: ("leaving", "every step"),
  mutants.a_killed_loop_loses_its_merged_steps: ("leaving", "every merged"),
  mutants.only_the_newest_weights_count: ("leaving", "every merged"),
  mutants.refused_weights_are_final: ("leaving", "nothing that was refused"),
  mutants.dealt_samples_stay_in_the_pool: ("data_order", "claimed and read"),
  mutants.every_commit_starts_a_download: ("wide", "one open download"),
  mutants.every_attempt_is_encoded_anew: ("long_outage", "held updates"),
}


@pytest.mark.slow
@pytest.mark.parametrize("mutate", mutants.MUTANTS, ids=lambda x: x.__name__)
def test_swarm_kills_mutant(mutate, monkeypatch):
  feature, words = EXPOSED.get(mutate, ("wide", ""))
  draw_only(monkeypatch, feature)
  if feature != "wide":  # These runs are small, so a stall shows sooner.
    monkeypatch.setattr(running, "_LIVENESS_EVENTS", 2_000)
    monkeypatch.setattr(running, "_MERGE_EVENTS", 2_000)
  first = FIRST.get(mutate, 0)
  with pytest.MonkeyPatch.context() as patch:
    mutate(patch)
    for seed in range(first, first + SEEDS):
      violation = running.run_seed(seed).violation
      if violation and words in violation:
        break
    else:
      pytest.fail(f"{SEEDS} seeds do not notice: {mutate.__name__}")
  assert "TypeError" not in violation, "the mutant itself is broken"
  if words:
    assert running.run_seed(seed).violation is None, "it is not the mutant's"
