"""The syncer's machine: collect answers, close rounds, commit in order.

`step(state, now_ns, event, rules)` returns the next state and the commands to
carry out (paper, Alg. 2; docs/protocol.md, "Syncer"). Rounds in flight are
collected and merged in parallel; commits are created in order. One of several
shards does this for the rounds it owns, and follows the others' commits.
"""

import operator

from msgspec import UNSET
from msgspec.structs import asdict, replace

from ddiloco.config.types import SECOND_NS, Refusal
from ddiloco.protocol import close_rule, numbering, quorum, throttle
from ddiloco.protocol import course as course_lib
from ddiloco.protocol import pace as pace_lib
from ddiloco.protocol import rounds as rounds_lib
from ddiloco.protocol.guard import conduct, limits
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.messages import (
  Commit,
  Counted,
  Course,
  FragmentState,
  Progress,
  Refused,
  Training,
)
from ddiloco.protocol.quorum import _compute_least_grace_ns
from ddiloco.protocol.retention import sweep
from ddiloco.protocol.rules import (
  COMPLETED,
  PERMILLE,
  Rules,
  Stop,
  StopRequested,
  Tick,
  Turn,
  average,
  average_wait,
)
from ddiloco.protocol.syncer_types import (
  Answer,
  AnswerChecked,
  AnswerGarbled,
  AnswerSeen,
  Check,
  Command,
  Committed,
  Drop,
  Event,
  Followed,
  LearnerView,
  MemberSeen,
  Merge,
  Merged,
  Opened,
  Requested,
  RoundView,
  RuleReplied,
  Snapshot,
  Sweep,
  SyncerState,
  WriteCommit,
)

LATE_STEPS_MAX = 2  # more than a grace window; so much later rounds catch up
# Attempts that a round remembers. Learners retry for as long as it stays open.
_ATTEMPTS_MAX = 4096
_RATE_MAX = 2**62  # of a commit's field
_OUTAGE_FACTOR = 8  # A commit that takes so many times as long has met one.
LEASE_LOST = "the lease was taken over"
OVERTAKEN = "another syncer has committed this round"
ANOTHER_CHAIN = "another shard's commit does not follow the newest one known"
_id = operator.attrgetter("id")


def start(
  now_ns: int, event: Opened, rules: Rules
) -> tuple[SyncerState, list[Command]]:
  """The state of a life that goes on from the newest commit."""
  commit = event.commit
  rule_states = commit.rule_states or ()
  state = SyncerState(
    epoch=event.epoch,
    committed=commit.round,
    previous=event.digest,
    tokens=commit.tokens,
    fragments=commit.fragments,
    learners=tuple(
      LearnerView(changed_ns=now_ns, **asdict(item)) for item in commit.progress
    ),
    norms=(),
    course=course_lib.of(commit),
    requested=event.requested,
    health=conduct.read(commit),
    rule_state=close_rule.get_own_state(rule_states, event.epoch, rules),
    rule_states=rule_states,
    pace=pace_lib.read_commit(commit),
    throttle=commit.throttle or None,
    upcoming=rounds_lib.get_upcoming(commit),
    single_steps=event.single_steps,
  )
  state = _apply_requests(state)
  waiting = event.requested.changes if event.requested else ()
  if course_lib.ended(rules, commit, course_lib.settings(waiting)):
    return replace(state, done=True), [Stop(COMPLETED)]
  turn = Turn(now_ns, rules, [])
  # The life before may have died of it; a restored run begins with its own.
  if commit.epoch:
    _mark(state, rounds_lib.find_previous(rules.schedule, commit), turn)
  return state, turn.out


def step(
  state: SyncerState, now_ns: int, event: Event, rules: Rules
) -> tuple[SyncerState, list[Command]]:
  """One transition. Events after `Stop` change nothing."""
  if state.done:
    return state, []
  turn = Turn(now_ns, rules, [])
  match event:
    case AnswerSeen():
      state = _saw_answer(state, event, turn)
    case AnswerChecked():
      state = _checked(state, event, turn)
    case Merged():
      state = state.change_round(event.round, merged=event.fragments)
    case Committed():
      state = _committed(state, event, turn)
    case Tick():
      pass
    case AnswerGarbled():
      state = _refuse(state, event.key, event.reason, rules)
    case MemberSeen():
      state = _saw_member(state, event, now_ns)
    case Followed():
      state = _follow(state, event, turn)
    case Requested():
      state = _apply_requests(replace(state, requested=event))
    case RuleReplied():
      state = close_rule.take_reply(state, event, turn)
    case StopRequested():
      state = replace(state, stopping=state.stopping or event.reason)
    case Opened():
      raise AssertionError("a life starts once")
  if state.stopping and not any(r.writing_ns for r in state.rounds):
    return replace(state, done=True), [*turn.out, Stop(state.stopping)]
  return _commit(_close(_review(state, turn), turn), turn), turn.out


def wake_ns(state: SyncerState, now_ns: int, rules: Rules) -> int | None:
  """When the machine wants a `Tick`: the end of a pace or grace window.

  That is now where one has ended since the last event.
  """
  for view in state.rounds:
    if view.quorum_ns and not view.closed_ns:  # later ones wait for this one
      verdict = quorum.decide(state, view, now_ns, rules)
      if verdict.why is quorum.Why.CLOSE_RULE and not verdict.close:
        return close_rule.find_next_ns(state, view, now_ns, rules)
      return now_ns if verdict.close else verdict.at_ns
  return None


def awaited(state: SyncerState, rules: Rules) -> int | None:
  """The round whose commit by another shard is to be looked for, if any."""
  t = state.get_rounds(rules).find_next()
  return None if state.done or rules.owns(state.epoch, t) else t


def contested(state: SyncerState, rules: Rules) -> int | None:
  """The round that only another syncer of this shard would commit now."""
  t = state.get_rounds(rules).find_next()
  return t if not state.done and rules.owns(state.epoch, t) else None


# --- Answers and signs of life ----------------------------------------------


def collecting(state: SyncerState, t: int, rules: Rules) -> RoundView | None:
  """Round t, if it is this syncer's and takes answers; else None.

  Slow and distant learners answer ahead: up to an interval, for no later
  round's fragments have their version yet.
  """
  view = state.round_view(t)
  if view is not None:
    return None if view.closed_ns else view
  is_open = state.get_rounds(rules).has(t) and rules.owns(state.epoch, t)
  return RoundView(t) if is_open else None


def _saw_answer(
  state: SyncerState, event: AnswerSeen, turn: Turn
) -> SyncerState:
  """An answer's header was found: check it, then its parts."""
  header, key, rules = event.header, event.key, turn.rules
  view = collecting(state, key.round, rules)
  if view is None or key in view.tried:
    return state  # if it is late, the ledger finds it on the learner's tape
  due = state.get_rounds(rules).list_fragments(key.round)
  reason = quorum.check_header(header, key, rules, state.fragments, due)
  if reason is not None:
    return _refuse(state, key, reason, rules)
  learner = state.learner_view(header.learner)
  if learner and header.incarnation < learner.incarnation:
    return _refuse(state, key, Refusal.SUPERSEDED, rules)
  record = conduct.find(state.health, header.learner)
  if conduct.is_barred(record, header.incarnation):
    return _refuse(state, key, Refusal.EXCLUDED, rules)
  if header.learner in state.absent:
    absent = tuple([m for m in state.absent if m != header.learner])
    state = replace(state, absent=absent)
  state = state.heard(
    header.learner,
    header.incarnation,
    turn.now_ns,
    step_ns=header.step_ns,
    fetch_ns=header.fetch_ns,
    steps=header.life_steps,
    tokens=header.life_tokens,
    timing=header.timing or None,
  )
  answer = Answer(
    key,
    header.contributions,
    arrived_ns=turn.now_ns,
    final=bool(header.final),
    training=header.training or Training(),
    exempt=bool(header.exempt),
  )
  turn.out.append(Check(key))
  own = (*view.list_answers(key.learner), answer)
  return state.with_answers(view, key.learner, own).change_round(
    view.round, tried=(*view.tried, key)[-_ATTEMPTS_MAX:]
  )


def _refuse(
  state: SyncerState, key: AnswerId, reason: Refusal, rules: Rules
) -> SyncerState:
  view = collecting(state, key.round, rules)
  if view is None:
    return state
  refused = Refused(*key[1:], reason)
  return state.change_round(
    key.round,
    refused=tuple(dict.fromkeys((*view.refused, refused)))[-_ATTEMPTS_MAX:],
    tried=tuple(dict.fromkeys((*view.tried, key)))[-_ATTEMPTS_MAX:],
  )


def _checked(
  state: SyncerState, event: AnswerChecked, turn: Turn
) -> SyncerState:
  """An answer's parts were inspected: it counts, or it does not."""
  key, t, rules = event.key, event.key.round, turn.rules
  view = collecting(state, t, rules)
  if view is None:
    turn.out.append(Drop(key))
    return state
  reason = event.reason
  own = view.list_answers(key.learner)
  answers = [a for a in own if a.id != key]
  if reason is not None:
    turn.out.append(Drop(key))
    state = state.with_answers(view, key.learner, answers)
    return _refuse(state, key, reason, rules)
  answer = next(a for a in own if a.id == key)
  sizes = answer.contributions, event.norms, event.peaks, answer.training
  scales = conduct.measure_scales(*sizes)
  answer = replace(answer, scales=scales, model_norms=event.model_norms)
  for other in tuple(answers):
    if other.checked_ns or other.scales:
      # The newest attempt of the highest incarnation stands for its learner.
      answers.remove(other)
      loser, answer = sorted((other, answer), key=_id)
      turn.out.append(Drop(loser.id))
      if loser.id.incarnation != answer.id.incarnation:
        state = _refuse(state, loser.id, Refusal.SUPERSEDED, rules)
  if answer.checked_ns or limits.is_usual(answer, state.health, rules):
    answer = replace(answer, checked_ns=max(turn.now_ns, 1))
  answers.append(answer)
  state = state.with_answers(view, key.learner, answers)
  return _reach_quorum(state, t, turn)


def _review(state: SyncerState, turn: Turn) -> SyncerState:
  """Judges the updates that are held: a peer may have answered, or gone."""
  rules = turn.rules
  for view in state.rounds:
    if view.has_valid(rules.quorum_min):
      continue  # They are judged when the round closes.
    if not view.closed_ns and limits.list_held(view):
      state = limits.review(state, view.round, turn.now_ns, rules)
      state = _reach_quorum(state, view.round, turn, is_typical=False)
  return state


def _apply_requests(state: SyncerState) -> SyncerState:
  """Excludes and readmits learners, as soon as a request is known."""
  waiting = state.requested.changes if state.requested else ()
  changes = (*state.course.changes, *waiting)
  return replace(state, health=conduct.apply_requests(state.health, changes))


def _reach_quorum(
  state: SyncerState, t: int, turn: Turn, *, is_typical: bool = True
) -> SyncerState:
  """Opens the grace window; only a typical wait enters the average."""
  view, now_ns, rules = state.round_view(t), turn.now_ns, turn.rules
  if view.quorum_ns:
    return state  # reached before
  if view.first_ns and not view.has_valid(rules.quorum_min):
    return state
  valid = [answer for answer in view.answers if answer.checked_ns]
  if not valid:
    return state
  first_ns = view.first_ns or min(answer.arrived_ns for answer in valid)
  if len(valid) < rules.quorum_min:
    return state.change_round(t, first_ns=first_ns)
  xi_quorum_ns = state.xi_quorum_ns
  if is_typical:
    xi_quorum_ns = average(xi_quorum_ns, now_ns - first_ns)
  state = replace(state, xi_quorum_ns=xi_quorum_ns)
  fetches_ns = [view.fetch_ns for view in state.live_views(now_ns, rules)]
  grace_ns = quorum.grace_ns(
    rules,
    state.pace_ns(now_ns, rules),
    xi_quorum_ns,
    state.xi_sync_ns + max(fetches_ns, default=0),
  )
  return state.change_round(
    t,
    first_ns=first_ns,
    quorum_ns=max(now_ns, 1),
    grace_ns=max(grace_ns, _compute_least_grace_ns(state, view, now_ns, rules)),
  )


def _saw_member(
  state: SyncerState, event: MemberSeen, now_ns: int
) -> SyncerState:
  """A heartbeat, a new life, or a good-bye."""
  learner = state.learner_view(event.learner)
  if learner and learner.incarnation > event.incarnation:
    return state
  new_life = learner is None or learner.incarnation < event.incarnation
  if not new_life and learner.beat == event.beat and learner.left == event.left:
    return state
  news = {"beat": event.beat, "left": event.left}
  if event.timing:
    news["timing"] = event.timing
  return state.heard(event.learner, event.incarnation, now_ns, **news)


# --- Closing and committing -------------------------------------------------


def _close(state: SyncerState, turn: Turn) -> SyncerState:
  now_ns, rules = turn.now_ns, turn.rules
  for view in state.rounds:
    if view.closed_ns or not view.quorum_ns:
      continue
    verdict = quorum.decide(state, view, now_ns, rules)
    if not verdict.close:
      if verdict.why is quorum.Why.CLOSE_RULE:
        state = close_rule.ask(state, view, turn)
      break  # rounds close in order
    t, closed_ns = view.round, max(now_ns, 1)
    unit_ns = max(state.pace_ns(now_ns, rules), state.least_grace_ns)
    late_max_ns = LATE_STEPS_MAX * unit_ns
    paced_ns = quorum.due_ns(state, view, now_ns, rules) or closed_ns
    paced_ns = max(paced_ns, closed_ns - late_max_ns)
    paced_ns = min(paced_ns, closed_ns)  # A user's rule may close it early.
    late_ns = closed_ns - paced_ns
    state = _refuse_outliers(state, t, turn)
    state = state.change_round(
      t, closed_ns=closed_ns, late_ns=late_ns, rule_state=state.rule_state
    )
    state = replace(state, last_closed_ns=closed_ns, paced_ns=paced_ns)
    counted = _counted(state.round_view(t), rules)
    missed = ()
    if course_lib.is_closing(state.course.closing, t):
      present = {item.learner for item in counted}
      missed = tuple(m for m in state.live(now_ns, rules) if m not in present)
    state = replace(state, missed=missed)
    turn.out.append(Merge(t, counted))
  return state


def _refuse_outliers(state: SyncerState, t: int, turn: Turn) -> SyncerState:
  state = limits.separate_outliers(state, t, turn.now_ns, turn.rules)
  for answer in state.round_view(t).outliers:
    turn.out.append(Drop(answer.id))
    if answer.verdict.harmful:  # Any other counts as late, and keeps its work.
      state = _refuse(state, answer.id, Refusal.OUTLIER, turn.rules)
  return state


def _commit(state: SyncerState, turn: Turn) -> SyncerState:
  view, rules = state.rounds[0] if state.rounds else None, turn.rules
  if view is None or not view.merged or view.writing_ns:
    return state
  rounds = state.get_rounds(rules)
  if view.round != rounds.find_next():
    return state  # other shards' commits come first
  tokens = sum(v.tokens + v.earlier_tokens for v in state.learners)
  target = course_lib.find_target(state, tokens, turn)
  course = replace(
    state.course, warmup=course_lib.extend_warmup(state, target, turn) or UNSET
  )
  course = course_lib.following(
    course, state.requested, view.round, tokens, rules, rounds
  )
  is_warmup = state.pace.find_warmup_interval(state.committed) is not None
  health = limits.record_round(state.health, view, rules, is_warmup=is_warmup)
  lives = {x.learner: x.incarnation for x in state.learners}
  state = replace(state, health=conduct.dismiss_excluded(health, lives))
  state = _set_pace(_plan_rounds(state, course, target, turn), turn)
  rule_states = close_rule.list_states(state, view, rules)
  commit = Commit(
    run_id=rules.run_id,
    round=view.round,
    epoch=state.epoch,
    previous=state.previous,
    counted=_counted(view, rules),
    refused=view.refused,
    fragments=_fragments(state, view, rules),
    tokens=tokens,
    progress=tuple(
      Progress(v.learner, v.incarnation, v.steps, v.tokens, v.earlier_tokens)
      for v in state.learners
    ),
    step_ns=state.step_ns(turn.now_ns, rules),
    late_ns=view.late_ns,
    course=UNSET if course == Course() else course,
    health=state.health,
    rule_states=rule_states or UNSET,
    throttle=state.throttle or UNSET,
    upcoming=UNSET if state.announcing is None else state.announcing,
    token_rate=_compute_token_rate(state, turn) or UNSET,
  )
  turn.out.append(WriteCommit(commit))
  state = replace(state, tokens=tokens, course=course, rule_states=rule_states)
  return state.change_round(view.round, writing_ns=max(turn.now_ns, 1))


def _plan_rounds(
  state: SyncerState, course: Course, target: int, turn: Turn
) -> SyncerState:
  """Decides on the rounds that the next commit announces.

  They suit the `target` of the warm-up, so that the network can reach it.
  """
  rules, size = turn.rules, 1
  if rounds_lib.can_group(rules) and not state.single_steps:
    step_ns = state.step_ns(turn.now_ns, rules)
    usual_ns = state.pace.scale_unthrottled(state.committed, step_ns)
    size = rounds_lib.count_steps(rules, state.commit_ns, usual_ns, target)
  rounds, ends = state.get_rounds(rules), course_lib.list_ends(course, rules)
  upcoming = rounds_lib.extend_rounds(
    rounds, rounds.find_next(), size, ends, rules, course.warmup or ()
  )
  return replace(state, announcing=upcoming)


def _compute_token_rate(state: SyncerState, turn: Turn) -> int:
  """Returns the tokens that the live learners train on in a second."""
  if not (turn.rules.paced and (turn.rules.keeps_progress or state.throttle)):
    return 0  # No learner would use it.
  rate = sum(
    view.tokens * SECOND_NS // (view.steps * view.step_ns)
    for view in state.live_views(turn.now_ns, turn.rules)
    if view.steps and view.step_ns
  )
  return min(rate, _RATE_MAX)


def _set_pace(state: SyncerState, turn: Turn) -> SyncerState:
  """Decides on the next commit's throttle, from what has been measured."""
  now_ns, rules = turn.now_ns, turn.rules
  if not rules.paced:
    return state
  own = throttle.SyncerTiming(state.xi_sync_ns, state.commit_ns)
  rounds = rounds_lib.count_per_interval(
    rounds_lib.Rounds(rules.schedule, state.rounds[0].round, state.announcing)
  )
  needs = {
    view.learner: throttle.compute_need(view.timing, own, rules, rounds)
    for view in state.live_views(now_ns, rules)
    if view.timing
  }
  step_ns = state.step_ns(now_ns, rules)
  usual_ns = state.pace.scale_unthrottled(state.committed, step_ns)
  if not (needs and usual_ns):
    return state
  need = throttle.combine(needs, usual_ns, rules)
  # Eq. 3 leaves no slack on a slow network, where arrivals vary the most.
  is_slow = need.sync_ns > max(rules.schedule.overlap, 1) * usual_ns
  grace_ns = need.sync_ns * rules.grace_margin_permille // (3 * PERMILLE)
  before_ns = state.pace_ns(now_ns, rules)
  # A syncer that has yet to time a commit would underrate the need.
  kept = None if state.commit_ns else state.throttle
  return replace(
    state,
    throttle=kept or throttle.announce(need, own, usual_ns, before_ns, rules),
    least_grace_ns=grace_ns if is_slow else 0,
  )


def _committed(state: SyncerState, event: Committed, turn: Turn) -> SyncerState:
  view = state.rounds[0]
  assert view.round == event.round and view.writing_ns, event
  if not event.won:
    state = state.change_round(event.round, writing_ns=0)
    return replace(state, stopping=OVERTAKEN)
  turn.out.append(_sweep(state, event.round, turn.rules))
  # Another shard's delay is none of this one's.
  begun_ns, now_ns = max(view.closed_ns, state.followed_ns), turn.now_ns
  # After an outage no learner may be live, and the averages must still clip it.
  known = (x.step_ns for x in state.learners if x.step_ns)
  step_ns = state.step_ns(now_ns, turn.rules) or min(known, default=0)
  usual_ns = state.xi_sync_ns + state.pace_ns(now_ns, turn.rules)
  is_delayed = now_ns - begun_ns > _OUTAGE_FACTOR * usual_ns
  if state.xi_sync_ns and is_delayed:
    # Learners time their next updates from this commit, however late it is.
    due_ns = now_ns - state.xi_sync_ns - view.late_ns
    state = replace(state, paced_ns=max(state.paced_ns, due_ns))
  previous = state.committed
  state = replace(
    state,
    committed=event.round,
    previous=event.digest,
    fragments=_fragments(state, view, turn.rules),
    rounds=state.rounds[1:],
    upcoming=state.announcing,
    xi_sync_ns=average_wait(state.xi_sync_ns, now_ns - begun_ns, step_ns),
    commit_ns=average_wait(state.commit_ns, now_ns - view.writing_ns, step_ns),
  )
  return _go_on(state, previous, turn)


def _sweep(state: SyncerState, t: int, rules: Rules) -> Sweep:
  """What the commit of round t makes deletable, for all of its steps."""
  versions = rounds_lib.list_versions(rules.schedule, state.committed, t)
  sweeps = [sweep(version, rules.schedule) for version in versions]
  before, expired = (
    numbering.find_expired(
      state.course.warmup or (), u, rules.schedule.interval
    )
    for u in (state.committed, t)
  )
  commits = filter(rules.schedule.is_round, range(before + 1, expired + 1))
  return Sweep(
    commits=tuple(commits),
    states=tuple(pair for x in sweeps for pair in x.states),
    answers=(*(u for x in sweeps for u in x.answers[:-1]), t),
  )


def _go_on(state: SyncerState, previous: int, turn: Turn) -> SyncerState:
  """Stops if the newest commit ends the run; else takes a snapshot if due."""
  pace = pace_lib.read(state.course, state.committed, state.throttle)
  state = replace(state, pace=pace)
  if course_lib.ends(turn.rules, state.course, state.committed, state.tokens):
    return replace(state, stopping=state.stopping or COMPLETED)
  _mark(state, previous, turn)
  return state


def _mark(state: SyncerState, previous: int, turn: Turn) -> None:
  """Takes a snapshot of the newest commit, if that is a marker.

  `previous` is the number of the commit before it.
  """
  rules, stages = turn.rules, state.course.warmup or ()
  span = (
    numbering.count_rounds(stages, t) for t in (previous, state.committed)
  )
  is_marker = numbering.passes_multiple(rules.snapshot_every, *span)
  # All by one shard, or they would clear each other's unfinished ones away.
  if is_marker and rules.shard_of(state.epoch) == 0:
    alive = state.live_views(turn.now_ns, rules)
    lives = tuple((view.learner, view.incarnation) for view in alive)
    turn.out.append(Snapshot(state.committed, lives))


def _fragments(
  state: SyncerState, view: RoundView, rules: Rules
) -> tuple[FragmentState, ...]:
  """The newest version of every fragment, once a round is committed."""
  due = state.get_rounds(rules).list_fragments(view.round)
  fragments = list(state.fragments)
  for p, new in zip(due, view.merged, strict=True):
    fragments[p] = new
  return tuple(fragments)


def _counted(view: RoundView, rules: Rules) -> tuple[Counted, ...]:
  return tuple(
    Counted(
      *a.id[1:],
      a.contributions,
      view.closed_ns - a.checked_ns,
      a.training.loss
      if rules.records_losses and a.training.loss is not None
      else UNSET,
      scale=UNSET
      if a.verdict.is_ordinary
      else limits.compute_scale(a, view.answers),
      weight=a.verdict.weight if a.verdict.weight < 1 else UNSET,
    )
    for a in view.answers
    if a.checked_ns
  )


# --- What other shards commit -----------------------------------------------


def _follow(state: SyncerState, event: Followed, turn: Turn) -> SyncerState:
  """Goes on from another shard's commit, if it follows the newest one."""
  commit = event.commit
  if commit.round != turn.rules.schedule.next_round(state.committed):
    return state  # seen before
  if commit.previous != state.previous:
    return replace(state, stopping=state.stopping or ANOTHER_CHAIN)
  for item in commit.progress:
    state = _heard_from(state, item, turn.now_ns)
  previous = state.committed
  state = replace(
    state,
    committed=commit.round,
    previous=event.digest,
    tokens=commit.tokens,
    fragments=commit.fragments,
    followed_ns=turn.now_ns,
    course=course_lib.of(commit),
    health=conduct.read(commit),
    rule_states=commit.rule_states or (),
    throttle=commit.throttle or None,
    upcoming=rounds_lib.get_upcoming(commit),
  )
  return _align(_go_on(_apply_requests(state), previous, turn), commit, turn)


def _align(state: SyncerState, commit: Commit, turn: Turn) -> SyncerState:
  """Delays this shard's next round if it would follow another's too soon.

  Each shard keeps its own time, and a changing throttle moves them apart. But
  learners expect a round one gap after the commit before it.
  """
  rules, t = turn.rules, turn.rules.schedule.next_round(commit.round)
  if not (commit.throttle and state.paced_ns and rules.owns(state.epoch, t)):
    return state
  if any(view.closed_ns for view in state.rounds):
    return state
  due_ns = turn.now_ns - commit.late_ns - state.xi_sync_ns
  span = rules.schedule.previous_owned(t, rules.shards), commit.round
  paced_ns = due_ns - state.pace.measure(*span, commit.step_ns)
  return replace(state, paced_ns=max(state.paced_ns, paced_ns))


def _heard_from(state: SyncerState, item: Progress, now_ns: int) -> SyncerState:
  """Adopts what another shard knew of a learner; tokens never decrease."""
  m, n, view = item.learner, item.incarnation, state.learner_view(item.learner)
  if view is None or (n, item.steps) > (view.incarnation, view.steps):
    state = state.heard(m, n, now_ns, steps=item.steps, tokens=item.tokens)
    view = state.learner_view(m)
  earlier_tokens = item.earlier_tokens
  if view.incarnation > n:
    earlier_tokens += item.tokens
  earlier_tokens = max(view.earlier_tokens, earlier_tokens)
  return state.with_learner(replace(view, earlier_tokens=earlier_tokens))
