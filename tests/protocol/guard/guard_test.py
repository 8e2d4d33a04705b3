"""Which updates a strict guard limits or refuses, and what learners get."""

import pytest
from msgspec.structs import replace

from ddiloco.config.types import Refusal
from ddiloco.protocol import messages, status, syncer_types
from ddiloco.protocol.guard import conduct, findings
from ddiloco.protocol.keys import AnswerId
from ddiloco.protocol.messages import Change, Commit, Training
from tests.protocol.scenario import STEP_NS, Learner, Syncer, make_rules

USUAL = 1_000_000
HARM = 52.0, 2.0  # the losses of its own parameters and of the merged model
STRICT = {"outlier_permille": 20_000, "peer_permille": 3_000}


class Run:
  """A syncer and learners whose updates a test chooses."""

  guard = STRICT
  model_norms = ()

  def __init__(self, count, fragments=1, loss=2.0, rounds=None, **changes):
    changes = self.guard | changes
    self.rules, self.loss = make_rules(fragments, fragments, 2, **changes), loss
    self.lives = dict.fromkeys(range(count), 1)
    self.syncer, self.commit = Syncer(self.rules), None
    self.beats = 0
    self.beat(*self.lives)
    for _ in range(3 * fragments if rounds is None else rounds):
      self.round(*[USUAL] * count)

  @property
  def t(self):
    return self.syncer.state.committed + 1

  def beat(self, *learners):
    self.beats += 1
    for m in learners:
      self.syncer.member(m, self.beats, incarnation=self.lives[m])

  def send(self, m, norm, *, peak=None, rise=0, harm=None, rate=None, **header):
    loss = None if self.loss is None else self.loss + rise
    is_measuring = header.pop("is_measuring", False)
    training = Training(loss, None, rate, harm=harm, is_measuring=is_measuring)
    header |= {"training": training}
    header.setdefault("steps", self.rules.schedule.interval)
    header.setdefault("life_steps", max(header["steps"], 8))
    life, attempt = self.lives[m], header.get("attempt", 1)
    commands = self.syncer.offers(self.t, m, incarnation=life, **header)
    if commands.of(syncer_types.Check):
      key = AnswerId(self.t, m, life, attempt)
      sizes = (norm,), (peak or norm // 10,), self.model_norms
      self.syncer.feed(syncer_types.AnswerChecked(key, None, *sizes))

  def close(self):
    """Lets the grace window pass; returns the merged learners, if any."""
    if (wait_ns := self.syncer.wake_in_ns()) is not None:
      self.syncer.wait(wait_ns + STEP_NS)
    view = self.syncer.round(self.t)
    if view is None or not view.closed_ns:
      return None
    commit = self.syncer.finish(self.t)
    self.commit = messages.decode(Commit, messages.encode(commit))
    return [item.learner for item in commit.counted]

  def round(self, *norms, **options):
    """A round with these norms, by learner. The last one arrives first."""
    for m, norm in reversed(list(enumerate(norms))):
      if norm is not None:
        self.send(m, norm, **options)
    return self.close()

  def harm(self, **options):
    """A round of two learners, in which the second one sends garbage."""
    self.send(1, 100 * USUAL, rise=50, harm=HARM, **options)
    return self.round(USUAL)

  def scales(self):
    return [round(x.scale or 1, 3) for x in self.commit.counted]

  def weights(self):
    return [round(x.weight or 1, 3) for x in self.commit.counted]

  def lose(self, *learners):
    self.syncer.wait(3 * self.rules.dead_after_ns)
    self.beat(*(m for m in self.lives if m not in learners))

  def restart_syncer(self):
    now_ns = self.syncer.now_ns
    self.syncer = Syncer(self.rules, commit=self.commit, epoch=2, now_ns=now_ns)

  def steer(self, **learners):
    number = self.syncer.state.course.requests + 1
    change = Change(number, "steer", (), (), **learners)
    self.syncer.feed(syncer_types.Requested(number - 1, number, (change,)))

  def record(self, m):
    return conduct.find(self.commit.health, m)

  def findings(self):
    return findings.find(self.commit.health, self.commit.round, 1)


@pytest.mark.parametrize("count", [2, 3, 4, 8])
@pytest.mark.parametrize(
  ("factor", "scale", "weight"), [(2.9, 1, 1), (6, 0.5, 0.5), (300, 0.01, 0)]
)
def test_size_alone_only_scales_an_update_down(count, factor, scale, weight):
  run = Run(count)
  for _ in range(30):
    run.round(*[USUAL] * (count - 1), round(factor * USUAL))
    assert run.scales() == [1] * (count - 1) + [scale]
    assert run.weights() == [1] * (count - 1) + [weight]
  record = run.record(count - 1)
  assert (record.refused, record.strikes, record.dismissed_life) == (0, 0, 0)


@pytest.mark.parametrize("loss", [2.0, 0.0, -8.0])
@pytest.mark.parametrize("factor", [0.1, 1, 5])
@pytest.mark.parametrize("harm", [None, HARM])
def test_measured_harm_is_refused_whatever_its_size(loss, factor, harm):
  run = Run(2, loss=loss)
  run.send(1, round(factor * USUAL), rise=50, harm=harm)
  assert run.round(USUAL) == ([0] if harm else [0, 1])
  reasons = [x.reason for x in run.commit.refused]
  assert reasons == ([Refusal.OUTLIER] if harm else [])


def test_a_harm_waits_for_a_slower_peer():
  run = Run(2)
  assert run.round(None, USUAL, harm=HARM) is None
  assert run.round(USUAL) == [0]


def test_a_harm_that_all_learners_share_is_nobodys_fault():
  run = Run(3)
  for _ in range(30):
    run.round(*[USUAL] * 3, rise=50, harm=HARM)
  assert run.scales() == [1, 1, 1]
  assert not any(
    x.strikes or x.dismissed_life for x in run.commit.health.learners
  )


def decay(run):
  """Lets all updates shrink a hundredfold, as at the end of a schedule."""
  for _ in range(8 * run.rules.schedule.interval):
    run.round(*[USUAL // 100] * len(run.lives))


@pytest.mark.parametrize("loss", [2.0, None])
def test_a_size_that_was_once_usual_is_merged_as_it_is(loss):
  run = Run(2, loss=loss)
  decay(run)
  run.round(USUAL // 100, USUAL)
  assert run.scales() == [1, 1] and not run.findings()


def test_layers_that_one_learner_trains_are_merged_as_they_are():
  run = Run(3, fragments=4)
  for step in range(80):
    others = USUAL // 1000 if run.t % 4 else USUAL
    run.round(others, others, USUAL if step > 40 else others)
    assert run.scales() == [1, 1, 1]


@pytest.mark.parametrize(("large", "scale"), [(20, 0.5), (21, 1)])
def test_only_a_majority_of_many_learners_raises_the_limit(large, scale):
  run = Run(40)
  run.round(*[6 * USUAL] * large, *[USUAL] * (40 - large))
  assert run.scales() == [scale] * large + [1] * (40 - large)


def test_an_outage_does_not_raise_the_ceiling():
  run = Run(2)
  run.round(*[10 * USUAL] * 2, steps=100)
  run.round(USUAL, USUAL)
  run.round(USUAL, 6 * USUAL)
  assert run.scales() == [1, 0.5]


def test_a_reported_rate_lowers_the_ceiling():
  run = Run(2)
  for share in 1, 2, 4, 8, 16:
    run.round(*[USUAL // share] * 2, rate=1e-3 / share)
  run.round(USUAL // 16, USUAL * 6 // 16, rate=1e-3 / 16)
  assert run.scales() == [1, 0.5]


@pytest.mark.parametrize("last", [1e-7, 1e-30, 0.0])
@pytest.mark.parametrize("share", [0.1, 1], ids=["remainder", "statistics"])
def test_what_does_not_shrink_with_the_rate_is_merged_as_it_is(share, last):
  run = Run(1)
  for _ in range(3):
    run.round(USUAL, rate=1e-3)
  for _ in range(3):
    run.round(round(share * USUAL), rate=last)
    assert run.scales() == [1]


@pytest.mark.parametrize("count", [1, 2])
def test_a_fragment_may_have_any_scale_from_its_first_round(count):
  run = Run(count, fragments=4, rounds=0)
  for t in range(24):
    run.round(*[USUAL * 100 ** (t % 4)] * count)
    assert run.scales() == [1] * count


@pytest.mark.parametrize(("factor", "scale"), [(5.9, 1), (12, 0.5)])
def test_a_sixteenfold_batch_explains_twice_the_size(factor, scale):
  run = Run(2)
  contributions = run.syncer.header(run.t, steps=1).contributions
  larger = tuple(replace(x, tokens=16 * x.tokens) for x in contributions)
  run.send(1, round(factor * USUAL), contributions=larger, life_tokens=10**6)
  run.round(USUAL)
  assert run.scales() == [1, scale]


def test_norms_that_stay_large_are_only_named():
  run, named = Run(2, fragments=4), []
  for norm in [5 * USUAL] * 60 + [USUAL] * 60:
    run.send(1, norm, peak=USUAL // 5)
    run.round(USUAL)
    assert run.scales() == run.weights() == [1, 1]
    named.append(findings.find(run.commit.health, run.commit.round, 4))
  assert not any(named[:47]) and all(named[47:72]) and not any(named[72:])
  (finding,) = named[50]
  assert (finding.learner, finding.kind) == (1, "large")
  assert "not limit them" in finding.text and not finding.current


@pytest.mark.parametrize(
  ("changes", "factor", "weight"),
  [
    ({}, 20, 0.15),
    ({}, 21, 0),
    ({"outlier_permille": 50_000}, 30, 0.1),
    ({"outlier_permille": 5_000}, 6, 0),
    ({"peer_permille": 8_000}, 6, 1),
    ({"peer_permille": 50_000}, 30, 1),
  ],
)
def test_two_keys_set_the_limits(changes, factor, weight):
  run = Run(2, **changes)
  run.round(USUAL, factor * USUAL)
  assert run.weights() == [1, weight]


@pytest.mark.parametrize("peak", [USUAL // 10, 0], ids=["peaks", "only norms"])
def test_the_history_of_format_14_keeps_its_meaning(peak):
  run = Run(2)
  size = messages.Scale(USUAL, peak, 1, 64, 10**9)
  health = replace(run.commit.health, scales=(size,), ceiling=(1, peak, 10**9))
  for factor, scale in (2.9, 1), (6, 0.25):
    run.commit = replace(run.commit, health=health)
    run.restart_syncer()
    norm = round(factor * USUAL)
    run.syncer.member(0, 99, left=True)
    run.round(None, norm, peak=None if peak else norm, rate=1e-3)
    assert run.scales() == [scale]


def test_one_wrong_value_is_limited_although_the_norm_is_usual():
  run = Run(2)
  run.send(1, USUAL, peak=9 * USUAL)
  run.round(USUAL)
  assert run.scales() == [1, 0.033]
  (finding,) = run.findings()
  assert finding.learner == 1 and "largest value has been 90.0" in finding.text
  assert "sync.peer_factor" in finding.text and "exclude" not in finding.text


@pytest.mark.parametrize(
  ("work", "factor"),
  [({"steps": 4}, 4), ({"rate": 3e-2}, 30)],
)
@pytest.mark.parametrize(("more", "scale"), [(1, 1), (4, 0.75)])
def test_more_steps_and_a_higher_rate_explain_a_size(work, factor, more, scale):
  run = Run(2)
  run.round(USUAL, USUAL, rate=1e-3)
  run.send(1, more * factor * USUAL, **{"rate": 1e-3} | work)
  run.round(USUAL, rate=1e-3)
  assert run.scales() == [1, scale]


@pytest.mark.parametrize("count", [2, 4])
def test_a_new_scale_of_all_learners_loses_no_round(count):
  run = Run(count)
  for _ in range(3):
    run.round(*[30 * USUAL] * count, rise=5)
    assert run.scales() == [1] * count
  assert run.commit.health.scales[0].norm == 30 * USUAL
  assert not run.findings()


def test_half_of_the_learners_cannot_confirm_each_other():
  run = Run(4)
  run.round(USUAL, USUAL, 6 * USUAL, 6 * USUAL)
  assert run.scales() == [1, 1, 0.5, 0.5]


def test_a_large_update_waits_for_its_peer_after_a_restart_of_the_syncer():
  run = Run(2)
  run.restart_syncer()
  assert run.round(None, 6 * USUAL) is None
  why = status.waiting_for(run.syncer.state, run.syncer.now_ns, run.rules)
  assert "held until others can answer: learner 1" in why
  run.round(USUAL)
  assert run.scales() == [1, 0.5]


def test_one_of_two_learners_cannot_move_the_limit():
  run = Run(2)
  ceiling = run.commit.health.ceiling
  for norm in (2 * USUAL, 2 * USUAL, 0, *[USUAL // 100] * 9):
    run.round(USUAL, norm)
    assert run.scales() == [1, 1] and run.commit.health.ceiling == ceiling
    assert run.round(None, norm) == [1]


@pytest.mark.parametrize("loss", [2.0, -2.0, None])
def test_the_history_follows_a_learner_that_is_left_alone(loss):
  run, scales = Run(2, loss=loss), []
  run.lose(0)
  for _ in range(5):
    assert run.round(None, 100 * USUAL) == [1]
    scales += run.scales()
  assert scales == pytest.approx([0, 0, 0.073, 0.656, 1], abs=0.002)


@pytest.mark.parametrize("exempt", [True, False])
def test_the_only_learner_may_change_its_rate_and_objective_at_once(exempt):
  run = Run(1)
  for _ in range(40):
    run.round(100 * USUAL, rise=50, exempt=exempt)
  assert run.scales() == [1] and not run.record(0).dismissed_life


@pytest.mark.parametrize(("factor", "scale"), [(1, 1), (10, 1), (100, 0)])
def test_the_only_learners_harm_counts_if_its_update_is_large(factor, scale):
  run = Run(1)
  for _ in range(12):
    run.round(factor * USUAL, harm=HARM)
    assert run.scales() == [scale]
  assert run.record(0).dismissed_life == (factor > 20)


@pytest.mark.parametrize(("factor", "scale"), [(1, 1), (100, 0)])
@pytest.mark.parametrize("how", ["left", "died", "excluded"])
def test_the_last_learners_harm_counts_only_if_its_update_is_large(
  how, factor, scale
):
  run = Run(2)
  match how:
    case "left":
      run.syncer.member(0, 99, left=True)
    case "died":
      run.lose(0)
    case "excluded":
      run.steer(exclude=(0,))
  for _ in range(12):
    assert run.round(None, factor * USUAL, harm=HARM) == [1]
    assert run.scales() == [scale]
  assert run.record(1).dismissed_life == (factor > 1)


@pytest.mark.parametrize(("count", "most"), [(2, 1), (3, 1), (4, 2), (5, 2)])
def test_the_guard_never_excludes_a_majority(count, most):
  run = Run(count)
  for m in range(1, count):  # All but learner 0 become faulty, one by one.
    for run.lives[m] in (1, 2):
      for _ in range(12):
        run.send(m, USUAL, harm=HARM)
        sound = [x for x in range(count) if not run.record(x).excluded]
        run.round(
          *[USUAL if x in sound and x != m else None for x in range(count)]
        )
    assert run.record(m).dismissed_life == 2
  assert sum(bool(x.excluded) for x in run.commit.health.learners) == most


def test_a_learner_is_believed_as_soon_as_its_peer_makes_the_same_change():
  run = Run(2)
  run.round(USUAL, 100 * USUAL)
  assert run.weights() == [1, 0]
  run.round(100 * USUAL, 100 * USUAL, rise=50)
  assert run.scales() == [1, 1]


@pytest.mark.parametrize(("factor", "scale"), [(10, 1), (2000, 0.01)])
def test_a_frozen_fragment_takes_training_but_no_garbage(factor, scale):
  run = Run(2)
  health = replace(run.commit.health, scales=(None,))
  run.commit = replace(run.commit, health=health)
  run.restart_syncer()
  run.round(0, factor * USUAL)
  assert run.scales() == [1, scale]
  assert run.commit.health.ceiling == health.ceiling


def test_a_lone_warm_restart_may_raise_the_loss():
  run = Run(1)
  decay(run)
  for _ in range(30):
    run.round(USUAL, rise=3)
    assert run.scales() == [1]
  assert not run.record(0).dismissed_life


def test_garbage_without_a_loss_is_not_believed_as_soon_as_its_peer_leaves():
  run = Run(2, fragments=4, loss=None)
  run.round(USUAL, 1000 * USUAL)
  run.syncer.member(0, 99, left=True)
  for _ in range(15):
    run.round(None, 1000 * USUAL)
    assert run.scales() == [0]
  for _ in range(24):
    run.round(None, 1000 * USUAL)
  assert run.scales() == [1]


def test_a_peer_that_never_answers_is_waited_for_only_once():
  run = Run(2)
  assert run.round(None, 5 * USUAL) is None
  for _ in range(7):
    run.syncer.now_ns += run.rules.dead_after_ns // 2
    run.beat(0, 1)
  assert run.close() == [1]
  assert run.round(None, 25 * USUAL) == [1]


def test_a_learner_that_the_quorum_needs_is_restarted_but_not_excluded():
  run = Run(2, quorum_min=2)
  for run.lives[1] in (1, 2, 3):
    for _ in range(12):
      assert run.harm() == [0, 1]
      assert run.commit.counted[1].weight < 1e-5
    assert run.record(1).dismissed_life == run.lives[1]
  assert not run.record(1).excluded


def test_a_round_that_waits_for_everybody_does_not_wait_for_an_outlier():
  run = Run(2, everybody=True)
  assert run.harm() == [0]
  run.steer(exclude=(1,))
  assert run.round(USUAL) == [0]


def test_a_first_round_limits_garbage_but_not_another_point_of_a_warm_up():
  for factor, scale in (15, 1), (200, 0.1):
    run = Run(2)
    run.commit = replace(run.commit, health=messages.Health())
    run.restart_syncer()
    run.round(USUAL, factor * USUAL)
    assert run.scales() == [1, scale]


@pytest.mark.parametrize("fragments", [4, 24])
def test_an_interval_of_harm_is_one_strike_of_three(fragments):
  run = Run(2, fragments)
  for _ in range(3 * fragments):
    assert not run.record(1).dismissed_life
    assert run.harm() == [0]
  assert run.record(1).dismissed_life == 1


def test_a_users_loop_is_never_dismissed_and_is_merged_once_it_is_sound():
  run = Run(2)
  for _ in range(50):
    assert run.harm(exempt=True) == [0]
  (finding,) = run.findings()
  assert finding.kind == "outliers" and "ddiloco selftest" in finding.text
  assert "risen to 52 by its own steps, and was 2 without" in finding.text
  assert "sync." not in finding.text  # Relaxing the guard is no remedy.
  assert run.round(USUAL, USUAL) == [0, 1]


def test_a_learner_is_dismissed_then_excluded_then_readmitted():
  run = Run(2)
  for life in 1, 2:
    run.lives[1] = life
    for _ in range(12):
      assert run.record(1).dismissed_life == life - 1
      assert run.harm() == [0]
    assert run.record(1).dismissed_life == life
    assert [x.kind for x in run.findings()] == [
      "excluded" if life == 2 else "restarted"
    ]
    assert run.round(USUAL, USUAL) == [0]
    assert [x.reason for x in run.commit.refused] == [Refusal.EXCLUDED]
  run.restart_syncer()
  run.lives[1] = 3
  assert run.round(USUAL, USUAL) == [0]
  run.steer(readmit=(1,))
  assert run.round(USUAL, USUAL) == [0, 1]
  run.restart_syncer()
  assert run.round(USUAL, USUAL) == [0, 1]
  assert not any(finding.current for finding in run.findings())


def test_an_exclusion_that_no_commit_has_announced_dismisses_nobody():
  run = Run(2, quorum_min=2)
  run.steer(exclude=(1,))
  assert run.round(USUAL, USUAL) is None
  readmission = Change(2, "steer", (), (), readmit=(1,))
  run.syncer.feed(syncer_types.Requested(0, 2, (readmission,)))
  assert run.round(None, USUAL, attempt=2) == [0, 1]


def test_an_old_readmission_does_not_undo_a_later_exclusion():
  run = Run(2)
  run.steer(readmit=(1,))
  run.round(USUAL, USUAL)
  for run.lives[1] in (1, 2):
    for _ in range(12):
      run.harm()
  run.restart_syncer()
  run.round(USUAL)
  assert run.record(1).excluded == "syncer"


def test_rare_outliers_never_dismiss_a_learner():
  run = Run(2)
  for t in range(100):
    run.round(USUAL, USUAL) if t % 6 else run.harm()
  assert (run.record(1).refused, run.record(1).dismissed_life) == (17, 0)


def test_a_factor_of_zero_refuses_nothing():
  run = Run(2, outlier_permille=0)
  assert run.round(USUAL, 10**6 * USUAL, harm=HARM) == [0, 1]
  assert run.scales() == [1, 1]


@pytest.mark.parametrize("value", [-1.0, 0.0, 1e308, -1e308, 5e-324])
def test_any_reported_figure_is_survived(value):
  run = Run(2)
  for _ in range(2):
    run.send(1, 9 * USUAL, rise=value, harm=(value, value), rate=value)
    assert 0 in run.round(USUAL, rate=1e-3)


def test_a_learner_with_junk_data_is_named_beside_the_others():
  run = Run(3)
  for _ in range(20):
    run.send(2, USUAL, rise=3.5)
    run.send(1, USUAL, rise=0.6)
    assert run.round(USUAL) == [0, 1, 2]
  (finding,) = run.findings()
  assert (finding.learner, finding.kind) == (2, "loss")
  assert "loss of 5.5, and the others have 2 to 2.6" in finding.text
  assert "exclude" not in finding.text


@pytest.mark.parametrize(
  "ends", [(1.0, 2.5, 2.5), (1.0, 1.0, 3.5), (0, 0, 0.5)]
)
def test_learners_that_learn_harder_data_are_not_named(ends):
  run = Run(3, loss=5.5)
  for _ in range(20):
    for m, loss in enumerate(ends):
      run.send(m, USUAL, rise=loss - 5.5)
    assert run.close() == [0, 1, 2] and not run.findings()


def test_the_wait_of_a_held_update_is_not_taken_for_latency():
  syncer = Syncer(make_rules(1, 1, 1, **STRICT))
  syncer.member(1)
  for t in range(1, 4):
    syncer.offers(t, 0)
    syncer.checked(t, 0, norm=1000 if t < 3 else 10**6)
    assert bool(syncer.round(t).answers[0].checked_ns) == (t < 3)
    syncer.now_ns += STEP_NS if t == 3 else 0
    syncer.answers(t, 1)
    commit = syncer.finish(t)
    syncer.wait(STEP_NS)
  assert [x.waited_ns for x in commit.counted] == [STEP_NS, 0]


def test_a_refused_update_is_not_taken_for_a_late_one():
  rules = make_rules(1, 1, 1, keeps_progress=False)
  for refused in True, False:
    learner = Learner(rules)
    for t in range(1, 30):
      while not learner.state.answered(t):
        learner.step()
      learner.written(t)
      learner.sees(t, refused=refused, step_ns=STEP_NS)
      learner.fetched(t)
      if not refused and status.unheard(learner.state, rules):
        break
    assert bool(status.unheard(learner.state, rules)) != refused
    assert (learner.state.trip_ns == 0) == refused
