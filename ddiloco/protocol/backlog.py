"""Limits what piles up in a learner that is behind, or that sees no commits.

Each attempt to send an update encodes a new one or repeats the last one. The
syncer may merge any attempt that was sent, so the learner must keep the payload
and any residual of each until the round is decided. A repetition needs no
memory, and the steps that it leaves out are kept as unmerged steps.

An update whose commit is overdue is sent again after 2, 4, 8, ... steps, with
gaps of at most max(H, 32) steps. Later attempts repeat the first. An update
that has no tokens, or that the learner's own guards refuse, is replaced, and
the run's last step or a new anchor is always encoded. A written payload moves
from the devices to the host. An island's other hosts keep at most tau payloads
on their devices.

A learner ends if its updates keep failing. Updates that are not finite in three
rounds in a row end it at once, because the whole model has then diverged.
`protocol.blockages` has the limits for one fragment.

A download reads everything between the version that is held and a newer one.
Two downloads of one fragment would read the same steps twice, and a learner
that is far enough behind would then never catch up.

A learner has at most one download open for each fragment, and 32 in all. At
most four of them skip versions, which leaves room on the link for the fragments
that are current again. The fragment whose round is next goes first, and each is
merged again as soon as it has arrived. A download never reads more than the
newest full version and the steps since. A learner whose next commit has expired
continues from the newest commit. While a step outlasts several commits, it
keeps at most two versions of each fragment.

When a version arrives, a learner may keep its unmerged steps. To keep them, it
adds the version's change to its own parameters, and takes out what its own
update has contributed:

  parameters += (version - anchor) + decode(update, if it was merged)

What is left over the version are the steps since the update, the steps of an
update that was not merged, and what the codec left out. The next update
contains all of them.

It takes the version as it is instead, and so drops those steps, in these cases:

- Its update was refused as an outlier, or was not finite.
- It has missed two versions of the fragment, so the steps are stale. During the
  warm-up of H, it may miss as many as two configured intervals have.
- It cannot tell what was merged, because it has skipped the commit of an open
  update, because a merged update had an earlier anchor, or because its
  parameters are a peer's.

With `sync.keep_progress=False`, it keeps steps only if the version is overdue.
After an outage of the syncer, the store or the quorum, they may be most of a
run.

A loop that has ended keeps sending until all of its steps are merged. It sends
an update for every fragment that has unmerged steps, without waiting for their
rounds to become due. A round may merge an earlier attempt, or close without the
update. The learner then applies that version as usual, and sends the rest for
the fragment's next round.

Rounds are committed in order, and each needs a quorum. So the rest may lie
behind rounds for which nobody has a step left. If the next commit is overdue,
the learner fills such rounds with empty updates. These hold only what the codec
has left out, and have no weight beside an update with steps.
"""

from collections.abc import Collection, Iterable, Sequence

from msgspec.structs import replace

from ddiloco.config.types import Apply, Refusal, Wait
from ddiloco.protocol import blockages as blockages_lib
from ddiloco.protocol import closing
from ddiloco.protocol.blockages import Blockage, Cause, UpdateRejected
from ddiloco.protocol.learner_types import (
  AnswerFailed,
  ApplyFragments,
  FragmentView,
  LearnerState,
  OpenAnswer,
  Settle,
)
from ddiloco.protocol.messages import Contribution
from ddiloco.protocol.rules import Rules, Turn

# Different updates for one round; the second only replaces one without tokens.
# The run's last step adds one, and so does a new anchor, which only
# `sync.anchor=any` allows.
HELD_MAX = 2
# In a snapshot, the attempt that was merged if its versions are yet to come.
MERGED = 0


def make_next(state: LearnerState, t: int, turn: Turn) -> OpenAnswer:
  """Returns the next attempt for round t, which may be the first."""
  due = state.get_rounds(turn.rules).list_fragments(t)
  current = tuple(
    Contribution(p, view.anchor, view.steps, view.tokens)
    for p, view in enumerate(state.fragments)
    if p in due
  )
  before = state.answered(t)
  if before is None:
    before = OpenAnswer(t, 0, 0, ())
  elif current == before.contributions or _repeats(state, before, turn.rules):
    return repeat_attempt(before, turn.now_ns)
  attempt = before.attempts + 1
  held = before.held[:-1] if before.withheld else before.held
  return OpenAnswer(t, attempt, turn.now_ns, current, (*held, attempt))


def repeat_attempt(update: OpenAnswer, now_ns: int) -> OpenAnswer:
  """Returns an attempt that sends the bytes of the one before."""
  attempt = update.attempts + 1
  return replace(update, attempts=attempt, sent_ns=now_ns, withheld=False)


def count_work(
  state: LearnerState, update: OpenAnswer, rules: Rules
) -> tuple[int, int]:
  """Returns the incarnation's steps and tokens that an attempt reports.

  A repetition leaves out the steps that it does not contain. They could end the
  run at its token limit before any update had carried them.
  """
  sent = update.contributions[0]
  view = state.fragments[sent.fragment]
  if not rules.paced or view.anchor != sent.anchor:
    return state.step, state.tokens
  return (
    state.step - (view.steps - sent.steps),
    state.tokens - (view.tokens - sent.tokens),
  )


def replaces_previous(state: LearnerState, update: OpenAnswer) -> bool:
  """Whether a new attempt lets the learner forget the one before."""
  before = state.answered(update.round)
  return bool(before and before.withheld and before.attempts not in update.held)


def withhold_attempt(state: LearnerState, t: int, attempt: int) -> LearnerState:
  """Records that the learner has refused an attempt instead of sending it."""
  update = state.answered(t)
  if update is None or attempt != update.attempts or attempt not in update.held:
    return state  # Another attempt may have sent the same update.
  withheld = replace(update, withheld=True)
  updates = tuple(withheld if x is update else x for x in state.answers)
  return replace(state, answers=updates)


def forget_regrouped(state: LearnerState, turn: Turn) -> LearnerState:
  """Drops a snapshot's open updates for rounds that its restored run lacks.

  That run groups the fragments anew. The steps stay in the parameters.
  """
  rounds, kept = state.get_rounds(turn.rules), []
  for update in state.answers:
    due = tuple(item.fragment for item in update.contributions)
    if rounds.has(update.round) and rounds.list_fragments(update.round) == due:
      kept.append(update)
    else:
      turn.out.append(Settle(update.round, 0))
  return replace(state, answers=tuple(kept))


def _repeats(state: LearnerState, before: OpenAnswer, rules: Rules) -> bool:
  if rules.wait is Wait.EXACT:
    return True  # A round merges what learners had after that very step.
  # The syncer refuses an update without tokens, however often it is sent.
  has_tokens = all(item.tokens for item in before.contributions)
  held_max = 1 if rules.paced and has_tokens else HELD_MAX
  if before.withheld or len(before.held) < held_max:
    return False
  same_anchors = all(
    item.anchor == state.fragments[item.fragment].anchor
    for item in before.contributions
  )
  return same_anchors and not closing.has_trained(state, rules)


# Far from the store, one download is open for each round of latency.
OPEN_MAX = 32
# Of downloads that skip versions. A few fill the link, and still leave a share
# of it to the fragments that have caught up.
LONG_MAX = 4


def choose_downloads(
  state: LearnerState, wanted: Iterable[int], rules: Rules
) -> list[int]:
  """Returns those of the wanted rounds whose downloads may begin now.

  The oldest goes first, because its fragments are the next to be merged.
  """
  running = [t for t, _ in state.fetching]
  busy = {rules.schedule.fragments(t) for t in running}
  if not replaces_older(rules) and len(state.fetched) >= OPEN_MAX:
    busy.update(map(rules.schedule.fragments, state.fetched))
  long_count = sum(_skips_versions(state, t, rules) for t in running)
  chosen: list[int] = []
  for t in sorted(wanted):
    if len(running) + len(chosen) >= OPEN_MAX:
      break
    if rules.schedule.fragments(t) in busy:
      continue
    if _skips_versions(state, t, rules):
      if long_count >= LONG_MAX:
        continue
      long_count += 1
    chosen.append(t)
  return chosen


def replaces_older(rules: Rules) -> bool:
  """Whether a version that arrives makes its fragment's older ones needless."""
  return rules.apply is not Apply.AT_OVERLAP


def add_fetched(state: LearnerState, t: int, rules: Rules) -> tuple[int, ...]:
  """Returns the rounds that wait to be applied, once round t has arrived.

  A step may outlast many commits, as when a user's loop pauses.
  """
  kept, fragments = state.fetched, rules.schedule.fragments
  if replaces_older(rules):
    kept = tuple(x for x in kept if x > t or fragments(x) != fragments(t))
  return tuple(sorted((*kept, t)))


def _skips_versions(state: LearnerState, t: int, rules: Rules) -> bool:
  """Whether the learner lacks the version before round t's."""
  previous = t - rules.schedule.interval
  return previous not in state.fetched and any(
    state.fragments[p].anchor < previous for p in rules.schedule.fragments(t)
  )


_DIVERGED_MAX = 3


def note_failed(
  state: LearnerState, event: AnswerFailed, turn: Turn
) -> LearnerState:
  """Takes an update that the learner has withheld, or could not write."""
  if event.refusal is None:
    return _count(state, event, event.fragments, Cause.STORE, turn)
  if event.refusal is not Refusal.NON_FINITE:
    return state
  # Further attempts do not count here. A peer may still close their round, and
  # its version may cure the fragment.
  is_repeated = any(
    x.round == event.round and x.cause is Cause.VALUES for x in state.blockages
  )
  if not is_repeated:
    state = replace(state, diverged=state.diverged + 1)
  if state.diverged >= _DIVERGED_MAX:
    reason = blockages_lib.describe(Cause.VALUES, event.reason)
    state = replace(state, stopping=state.stopping or reason)
  due = event.fragments or _list_sent(state, event.round)
  return _count(_discard(state, event.round), event, due, Cause.VALUES, turn)


def note_rejected(
  state: LearnerState, event: UpdateRejected, turn: Turn
) -> LearnerState:
  """Takes an update that the syncer has refused because of its content."""
  cause = blockages_lib.classify(event.refusal)
  if cause is Cause.ENCODING:  # Kept steps would spoil the next update too.
    state = _discard(state, event.round)
  return _count(state, event, event.fragments, cause, turn)


def note_new_round(state: LearnerState, due: Collection[int]) -> LearnerState:
  """Takes the fragments of a round's first attempt."""
  if not state.blockages:
    return state
  blockages = blockages_lib.note_new_round(state.blockages, due)
  return replace(state, blockages=blockages)


def note_stored(state: LearnerState, t: int, rules: Rules) -> LearnerState:
  """Takes an update for round t that has been written."""
  if not (state.blockages or state.diverged):
    return state
  due = _list_sent(state, t) or rules.schedule.fragments(t)
  blockages = blockages_lib.note_stored(state.blockages, due)
  return replace(state, blockages=blockages, diverged=0)


def note_merged(state: LearnerState, t: int) -> LearnerState:
  """Takes the commit of round t, which has merged the learner's update."""
  if not state.blockages:
    return state
  blockages = blockages_lib.note_merged(state.blockages, _list_sent(state, t))
  return replace(state, blockages=blockages)


def is_unfit(state: LearnerState) -> bool:
  """Whether the state has values that are not finite, as far as is known."""
  return bool(state.diverged) or any(
    x.cause is Cause.VALUES and state.fragments[x.fragment].discarded
    for x in state.blockages
  )


def _list_sent(state: LearnerState, t: int) -> list[int]:
  update = state.answered(t)
  return [item.fragment for item in update.contributions] if update else []


def _discard(state: LearnerState, t: int) -> LearnerState:
  """Lets the next version overwrite the fragments of round t's update."""
  return state.change(_list_sent(state, t), discarded=True)


def _count(
  state: LearnerState,
  event: AnswerFailed | UpdateRejected,
  fragments: Collection[int],
  cause: Cause,
  turn: Turn,
) -> LearnerState:
  now_ns = turn.now_ns
  # The lease shows only the newest rejection, but no earlier attempt is valid.
  attempts = event.attempt if cause is Cause.ENCODING else 1
  new = [
    Blockage(p, cause, event.reason, event.round, now_ns, attempts=attempts)
    for p in fragments
  ]
  blockages = blockages_lib.add(state.blockages, new)
  own = tuple(x for x in blockages if x.fragment in fragments)
  reason = blockages_lib.find_lasting(own, now_ns, turn.rules.dead_after_ns)
  return replace(state, blockages=blockages, stopping=state.stopping or reason)


def has_all_merged(state: LearnerState) -> bool:
  """Whether commits have merged all steps that the learner keeps."""
  return not any(map(_has_unmerged, state.fragments))


def list_last_rounds(
  state: LearnerState, rules: Rules, is_overdue: bool
) -> list[int]:
  """Returns the rounds to answer now, as many as the uplink carries."""
  rounds = state.get_rounds(rules)
  views = {
    t: [state.fragments[p] for p in rounds.list_fragments(t)]
    for t in rounds.list_ahead()
    if state.closing is None or t <= state.closing.last
  }
  wanted = [t for t in views if any(map(_has_unmerged, views[t]))]
  is_filling = any(x.contributions[0].steps == 0 for x in state.answers)
  if wanted and (is_overdue or is_filling):
    wanted = [t for t in views if t <= wanted[-1]]
  due = [t for t in wanted if may_send(state, t, rules) and _lacks(state, t)]
  return due[: max(state.at_once - len(state.writing), 0)]


def may_send(state: LearnerState, t: int, rules: Rules) -> bool:
  """Whether the newest versions of round t's fragments have been applied."""
  due = state.get_rounds(rules).list_fragments(t)
  views = (state.fragments[p] for p in due)
  return all(x.seen == x.anchor and not x.borrowed for x in views)


def _lacks(state: LearnerState, t: int) -> bool:
  """Whether round t has no update yet from after the learner's last step."""
  update = state.answered(t)
  return update is None or not update.final


def _has_unmerged(view: FragmentView) -> bool:
  return view.steps > view.merged_steps and not view.borrowed


_MISSED_MAX = 1  # versions between the anchor and the newest one
_OVERDUE_GLOBAL_STEPS = 2
_OVERDUE_STEPS = 8  # Fewer are not worth compiling the program that keeps them.


def make_command(
  state: LearnerState, t: int, fragments: Sequence[int], rules: Rules
) -> ApplyFragments:
  """Returns the command that applies version t of these fragments."""
  views = [state.fragments[p] for p in fragments]
  if not all(_keeps(state, view, t, rules) for view in views):
    return ApplyFragments(t, tuple(fragments))
  steps = views[0].steps - views[0].merged_steps
  tokens = views[0].tokens - views[0].merged_tokens
  return ApplyFragments(
    t, tuple(fragments), steps, tokens, keeps=True, share=views[0].merged_share
  )


def must_drop(
  state: LearnerState, view: FragmentView, t: int, rules: Rules
) -> bool:
  """Whether version t drops a fragment's unmerged steps under any setting."""
  behind = max(t, view.seen) - view.anchor - (state.pace.lead - view.lead)
  is_stale = behind > (_MISSED_MAX + 1) * rules.schedule.interval
  return view.discarded or view.borrowed or is_stale


def _keeps(
  state: LearnerState, view: FragmentView, t: int, rules: Rules
) -> bool:
  if must_drop(state, view, t, rules):
    return False
  return rules.keeps_progress or (rules.paced and _is_overdue(state, view))


def _is_overdue(state: LearnerState, view: FragmentView) -> bool:
  if not (view.sent_steps and state.step_ns):
    return False
  unit_ns = max(state.step_ns, state.pace.scale(state.seen, state.fastest_ns))
  usual_ns = state.timing.trip_ns + state.timing.download_ns
  usual = (usual_ns + _OVERDUE_GLOBAL_STEPS * unit_ns) // state.step_ns
  return view.steps - view.sent_steps > usual + _OVERDUE_STEPS
