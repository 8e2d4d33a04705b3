"""Deliberately wrong variants of the protocol, each a small slip.

A mutant puts one function of the protocol or its planes in the place of
another, with pytest's `monkeypatch`. The swarm must kill every one of them:
what it cannot tell from the right protocol, it does not test.
"""

import dataclasses
import functools
import itertools
from collections.abc import Callable
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from ddiloco.config.types import Refusal
from ddiloco.engine import download as download_lib
from ddiloco.engine.actor import TapeWriter
from ddiloco.engine.learner.receiving import CommitFollower
from ddiloco.engine.learner.sending import FailedUpdates
from ddiloco.engine.ports import Call
from ddiloco.engine.syncer import model, storage, upkeep
from ddiloco.engine.syncer.committing import CommitWriter
from ddiloco.engine.watchdog import Watchdog
from ddiloco.protocol import (
  backlog,
  data_order,
  final,
  keys,
  learner,
  quorum,
  retention,
  syncer,
)
from ddiloco.protocol.guard import conduct, limits
from ddiloco.protocol.learner_types import LearnerState, Settle, StepDone
from ddiloco.protocol.schedule import Schedule
from ddiloco.protocol.syncer_types import SyncerState
from ddiloco.sim.null_arrays import NORM, NullSyncerArrays

Mutant = Callable[[Any], None]  # of `monkeypatch`


def instead_of(owner: Any, name: str) -> Callable[[Callable], Mutant]:
  """Makes a mutant of a function, which is told the real one first."""

  def decorate(function: Callable) -> Mutant:
    @functools.wraps(function)
    def mutate(patch: Any) -> None:
      real = getattr(owner, name)
      patch.setattr(owner, name, lambda *a, **k: function(real, *a, **k))

    return mutate

  return decorate


@instead_of(syncer, "step")
def quorum_of_one_less(real, state, now_ns, event, rules):
  lower = dataclasses.replace(rules, quorum_min=max(rules.quorum_min - 1, 1))
  return real(state, now_ns, event, lower)


@instead_of(syncer, "_saw_answer")
def no_incarnation_check(real, state, event, turn):
  header = event.header
  known = state.learner_view(header.learner)
  if known and header.incarnation < known.incarnation:
    older = replace(known, incarnation=header.incarnation)
    state = state.with_learner(older)
  return real(state, event, turn)


@instead_of(syncer, "_counted")
def weights_swapped(real, view, rules):
  found = real(view, rules)
  others = (*found[1:], *found[:1])
  return tuple(
    replace(mine, contributions=other.contributions)
    for mine, other in zip(found, others, strict=True)
  )


@instead_of(quorum, "decide")
def grace_ignored(real, state, view, now_ns, rules):
  return real(state, replace(view, grace_ns=0), now_ns, rules)


@instead_of(quorum, "grace_ns")
def grace_without_end(real, rules, step_ns, *others):
  return 3 * step_ns


@instead_of(quorum, "due_ns")
def pace_ignored(real, *situation):
  return 0


@instead_of(quorum, "check_header")
def stale_anchor_accepted(real, *args):
  reason = real(*args)
  return None if reason is Refusal.STALE_ANCHOR else reason


@instead_of(LearnerState, "can_answer")
def borrowed_steps_offered(real, state, t, rules):
  own = tuple(replace(view, borrowed=False) for view in state.fragments)
  return real(replace(state, fragments=own), t, rules)


@instead_of(learner, "_apply")
def counters_not_reset(real, state, turn):
  after = real(state, turn)
  fragments = tuple(
    replace(new, steps=old.steps, tokens=old.tokens)
    for old, new in zip(state.fragments, after.fragments, strict=True)
  )
  return replace(after, fragments=fragments)


@instead_of(syncer, "_commit")
def commit_out_of_order(real, state, turn):
  """Does not wait for the one before, which is being written."""
  state = real(state, turn)
  first, *others = state.rounds or [None]
  if not others or not first.writing_ns:
    return state
  early = replace(state, committed=first.round, rounds=tuple(others))
  after = real(early, turn)
  rounds = (first, *after.rounds)
  return replace(after, committed=state.committed, rounds=rounds)


@instead_of(CommitWriter, "commit")
def lost_create_taken_for_won(real, plane, record):
  event = yield from real(plane, record)
  return replace(event, won=True)


@instead_of(syncer, "sweep")
def retention_one_version_early(real, t, schedule):
  states = [(schedule.version_before(p, t), p) for p in schedule.fragments(t)]
  return replace(real(t, schedule), states=tuple(states))


@instead_of(syncer, "_sweep")
def retention_of_commits_too_early(real, state, t, rules):
  old = rules.schedule.previous_round(t - rules.schedule.interval + 1)
  return replace(real(state, t, rules), commits=(old,) if old else ())


@instead_of(storage, "empty_commits")
def swept_commits_vanish(real, rounds):
  job, answer = real(rounds), None
  for _ in itertools.count():
    try:
      call = job.send(answer)
    except StopIteration:
      return None
    if call.method == "compare_and_swap":
      call = Call("delete", call.args[:1])
    answer = yield call


@instead_of(retention, "keeps")
def a_start_sweeps_what_another_syncer_stores(real, kind, t, newest, *rest):
  return t <= newest and real(kind, t, newest, *rest)


@instead_of(Schedule, "offset")
def offsets_rounded_up(real, schedule, fragment):
  return -(-fragment * schedule.interval // schedule.num_fragments)


@instead_of(learner, "_saw_commit")
def residual_advanced_for_what_was_not_counted(real, state, event, turn):
  tried = {answer.round: answer.attempts for answer in state.answers}
  state = real(state, event, turn)
  turn.out[:] = [
    replace(command, attempt=tried[command.round])
    if isinstance(command, Settle)
    else command
    for command in turn.out
  ]
  return state


@instead_of(CommitFollower, "poll")
def counted_whatever_it_is_told(real, plane, *args):
  event = yield from real(plane, *args)
  return event and replace(event, counted_attempt=1)


@instead_of(NullSyncerArrays, "inspect")
def nan_counted(real, arrays, key, due, data):
  norms = real(arrays, key, due, data)
  if norms is None:
    arrays._answers.add(key)
    norms = (NORM,) * len(due)
  return norms


@instead_of(quorum, "check_header")
def another_layout_accepted(real, header, key, rules, *versions):
  return real(replace(header, layout=rules.layout), key, rules, *versions)


@instead_of(learner, "_retry")
def no_second_attempt(real, state, turn):
  return state


@instead_of(TapeWriter, "flush")
def answer_before_its_tape(real, tape, *args, **options):
  if not tape._actor.startswith("learner"):
    yield from real(tape, *args, **options)


@instead_of(TapeWriter, "record")
def tape_out_of_step(real, tape, now_ns, event, commands):
  if isinstance(event, StepDone):
    event = replace(event, tokens=event.tokens + 1)
  real(tape, now_ns, event, commands)


@instead_of(SyncerState, "heard")
def tokens_of_earlier_lives_forgotten(real, state, who, *args, **changes):
  state = real(state, who, *args, **changes)
  known = state.learner_view(who)
  return state.with_learner(replace(known, earlier_tokens=0))


@instead_of(learner, "_boundary")
def held_by_a_round(real, state, turn):
  if state.answers and state.step % 7 == 0 and not state.stopping:
    return replace(state, waiting_since_ns=max(turn.now_ns, 1))
  return real(state, turn)


_calls = itertools.count()


@instead_of(learner, "step")
def decides_by_more_than_its_inputs(real, *given):
  state, commands = real(*given)
  return replace(state, came_late=next(_calls) % 50 == 0), commands


# All of the above.
@instead_of(storage.Writer, "_store")
def pruned_without_being_stored(real, writer, waiting):
  for p, ref in waiting.refs.items():
    yield Call("delete_prefix", (keys.answers(ref.version),))
    writer.found(p, ref.version)


@instead_of(storage, "sweep_updates")
def a_start_sweeps_merged_answers(real, *given):
  committed = keys.newest_round((yield Call("list", (keys.COMMITS,))))
  for t in range(1, committed + 1):
    yield Call("delete_prefix", (keys.answers(t),))


@instead_of(model.Loader, "wait_for")
def merged_before_it_is_loaded(real, loader, p):
  yield from ()


@instead_of(download_lib.Download, "_behind")
def a_join_ignores_new_steps(real, download):
  return []


@instead_of(backlog, "choose_downloads")
def every_commit_starts_a_download(real, state, wanted, rules):
  return sorted(wanted)


@instead_of(backlog, "choose_downloads")
def skipped_versions_are_never_downloaded(real, state, wanted, rules):
  following = {x.anchor + rules.schedule.interval for x in state.fragments}
  wanted = [t for t in wanted if t in following or t <= rules.schedule.interval]
  return real(state, wanted, rules)


@instead_of(backlog, "make_next")
def every_attempt_is_encoded_anew(real, state, t, turn):
  return replace(real(state, t, turn), held=())


@instead_of(learner, "_due")
def a_late_learner_gives_up(real, state, turn):
  spare = state.learner >= turn.rules.quorum_min
  return [] if spare and state.came_late else real(state, turn)


@instead_of(syncer, "start")
def history_lost_at_a_restart(real, *given):
  state, commands = real(*given)
  health = replace(state.health, scales=(), ceiling=UNSET)
  return replace(state, health=health), commands


@instead_of(conduct, "measure_scales")
def the_learning_rate_is_ignored(real, *given):
  return tuple(replace(scale, rate=0) for scale in real(*given))


@instead_of(limits, "review")
def a_new_scale_is_never_accepted(real, state, *others):
  return state


@instead_of(conduct, "_record_strikes")
def nobody_is_ever_excluded(real, *given):
  return replace(real(*given), excluded="")


@instead_of(Watchdog, "look")
def a_stuck_syncer_renews_its_lease(real, *given):
  return None


@instead_of(Watchdog, "look")
def a_stuck_process_never_exits(real, *given):
  stall = real(*given)
  return stall and stall._replace(fatal=False)


@instead_of(upkeep.Repairer, "_repair")
def a_lost_object_is_not_repaired(real, *given):
  yield from ()


@instead_of(backlog, "note_stored")
def any_stored_update_resets_the_count(real, state, t, rules):
  """As in release 0.7.0, which had one count for all fragments."""
  return replace(state, blockages=(), diverged=0)


@instead_of(FailedUpdates, "read_lease")
def the_lease_is_never_read(real, *given):
  yield from ()


@instead_of(backlog, "has_all_merged")
def a_loop_leaves_once_its_updates_are_sent(real, state):
  return real(state) or any(x.final for x in state.answers)


@instead_of(final, "_lacks_merged_steps")
def a_killed_loop_loses_its_merged_steps(real, accepted, commit):
  return False


@instead_of(final, "_share")
def only_the_newest_weights_count(real, fragments):
  anchor = max(x.anchor for x in fragments)
  return [x.weight * (x.anchor == anchor) for x in fragments]


@instead_of(final, "_is_accepted")
def refused_weights_are_final(real, offer, commit):
  return True


@instead_of(data_order, "_deal")
def dealt_samples_stay_in_the_pool(real, pool, *amounts):
  return pool, real(pool, *amounts)[1]


MUTANTS = [x for x in list(vars().values()) if hasattr(x, "__wrapped__")]
