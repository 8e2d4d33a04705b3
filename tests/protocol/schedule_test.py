"""The schedule against a brute-force reading of the protocol."""

from hypothesis import given
from hypothesis import strategies as st

from ddiloco.protocol.schedule import Schedule

SCHEDULES = st.builds(
  Schedule,
  num_fragments=st.integers(1, 40),
  interval=st.integers(1, 40),
  overlap=st.integers(0, 12),
)


def is_open(schedule: Schedule, t: int, seen: int) -> bool:
  """Whoever has seen every commit due up to t - max(tau, 1), and not t."""
  due = range(1, t - max(schedule.overlap, 1) + 1)
  return seen < t and all(u <= seen for u in due if schedule.fragments(u))


@given(SCHEDULES)
def test_fragments_are_due_at_the_offsets_of_the_paper(schedule):
  big_p, big_h = schedule.num_fragments, schedule.interval
  for t in range(1, 3 * big_h):
    expected = [p for p in range(big_p) if t % big_h == p * big_h // big_p]
    assert list(schedule.fragments(t)) == expected
    assert schedule.is_round(t) == bool(expected)
  assert schedule.fragments(0) == ()


@given(SCHEDULES, st.integers(0, 100))
def test_neighbouring_rounds(schedule, t):
  rounds = [u for u in range(1, 200) if schedule.fragments(u)]
  assert schedule.next_round(t) == min(u for u in rounds if u > t)
  before = [u for u in rounds if u < t]
  assert schedule.previous_round(t) == max(before, default=0)
  ahead = [u for u in rounds if t < u <= t + schedule.interval]
  assert list(schedule.ahead(t)) == ahead


@given(SCHEDULES, st.data())
def test_the_version_before_is_the_last_own_round(schedule, data):
  p = data.draw(st.integers(0, schedule.num_fragments - 1))
  t = data.draw(st.integers(0, 150))
  own = [u for u in range(1, t) if p in schedule.fragments(u)]
  assert schedule.version_before(p, t) == max(own, default=0)


@given(SCHEDULES, st.integers(1, 120))
def test_opens_after_is_the_first_commit_that_opens_a_round(schedule, t):
  t = schedule.next_round(t)
  seen = schedule.opens_after(t)
  assert is_open(schedule, t, seen)
  before = schedule.previous_round(seen)
  assert seen == 0 or not is_open(schedule, t, before)
