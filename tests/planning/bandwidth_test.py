"""The bandwidth model: by hand, its scaling laws, the paper's Table 13."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ddiloco.planning import bandwidth
from ddiloco.planning.bandwidth import Link, Traffic, needed_gbps, utilisation
from ddiloco.protocol.schedule import Schedule

BITS = 80e9  # of the table's model


def decoupled(sizes, *, interval, overlap, sites=2):
  return Traffic(sizes, Schedule(len(sizes), interval, overlap), sites)


@pytest.fixture(scope="module")
def rows():
  return bandwidth.table()


# --- By hand -----------------------------------------------------------------


def test_data_parallel_training_waits_for_its_last_bucket():
  """80 Gbit at 80 Gbit/s: from the first bucket on for 1 s, of a step of 1 s.

  The first is ready after 1/3 + 2/3 / 128, so the last is there 0.3385 late.
  """
  sent = Traffic((BITS,))
  late_s = 1 / 3 + 2 / 3 / 128
  found = utilisation(sent, 80, step_s=1, steps=1000)
  assert found == pytest.approx(1 / (1 + late_s), rel=1e-3)


def test_a_fragment_has_until_the_step_after_its_overlap():
  """4 Gbit, every 10th step of 1 s; ready at its end, and due 2 s later."""
  sent = decoupled([4e9], interval=10, overlap=2)
  assert utilisation(sent, 2.1, step_s=1) == 1.0
  assert utilisation(sent, 1.0, step_s=1) < 0.9
  late = Link(latency_s=1.9)
  assert utilisation(sent, 1e4, step_s=1, link=late) == 1.0
  assert utilisation(sent, 2.1, step_s=1, link=late) < 1.0


def test_a_queue_that_is_too_slow_for_ever_sets_the_pace():
  """10 Gbit in 4 steps of 1 s at 1 Gbit/s: 4 of 10 s are compute."""
  sent = decoupled([5e9, 5e9], interval=4, overlap=3)
  found = utilisation(sent, 1.0, step_s=1, steps=4000)
  assert found == pytest.approx(0.4, rel=2e-3)


# --- Laws --------------------------------------------------------------------


TRAFFIC = st.tuples(  # sizes, interval, overlap
  st.lists(st.floats(1e7, 1e11), min_size=1, max_size=6),
  st.integers(1, 40),
  st.integers(0, 3),
)


@given(TRAFFIC, st.floats(0.01, 100), st.sampled_from([0.25, 2.0, 8.0]))
def test_it_scales_with_time_bits_and_the_ring(traffic, gbps, k):
  """Powers of two, so that both sides are the same in every bit."""
  sizes, interval, overlap = traffic

  def share(sizes, gbps, step_s, sites=2):
    sent = decoupled(sizes, interval=interval, overlap=overlap, sites=sites)
    return utilisation(sent, gbps, step_s=step_s, steps=60)

  base = share(sizes, gbps, 1.0)
  assert 0 < base <= 1
  assert share(sizes, gbps / k, k) == base
  assert share([k * size for size in sizes], k * gbps, 1.0) == base
  ring = share(sizes, gbps * 1.75, 1.0, sites=8)  # 2 (8 - 1) / 8, over 1
  assert ring == pytest.approx(base, rel=1e-9)


@given(TRAFFIC, st.floats(0.01, 100))
def test_more_bandwidth_is_never_worse(traffic, gbps):
  sizes, interval, overlap = traffic
  sent = decoupled(sizes, interval=interval, overlap=overlap)
  low, high = (
    utilisation(sent, x, step_s=1, steps=60) for x in (gbps, 1.5 * gbps)
  )
  assert high >= low - 1e-12
  lossy = utilisation(sent, gbps, step_s=1, steps=60, link=Link(loss=0.3))
  assert lossy <= low + 1e-12


def test_what_is_needed_is_found():
  sent = decoupled([BITS / 24] * 24, interval=24, overlap=2, sites=8)
  found = needed_gbps(sent, 0.9, step_s=1)
  assert utilisation(sent, found, step_s=1) == pytest.approx(0.9, abs=1e-4)


# --- The table ---------------------------------------------------------------


@pytest.mark.slow
def test_data_parallel_rows_are_the_papers(rows):
  own = [row for row in rows if row["method"] == "data_parallel"]
  assert len(own) == 20
  for row in own:
    printed = row["printed"]
    digit = 0.5 if printed >= 10 else 0.05  # it is rounded
    assert abs(row["gbps"] - printed) <= max(0.03 * printed, digit), row


@pytest.mark.slow
def test_the_99_percent_column_is_where_a_search_ends(rows):
  """Powers of two of its upper limit, and far above what it takes."""
  for row in rows:
    if row["method"] == "data_parallel" and row["utilisation"] == 99:
      halvings = 1e5 / row["gbps"]
      assert halvings in (2**8, 2**9, 2**11)
      assert row["needed_gbps"] < 0.87 * row["gbps"]


@pytest.mark.slow
def test_decoupled_rows_are_near_at_the_matching_setting(rows):
  own = [row for row in rows if row["method"] != "data_parallel"]
  assert len(own) == 40
  for row in own:
    printed = row["printed"]
    digit = 0.05 if printed >= 1 else 0.005
    assert abs(row["gbps"] - printed) <= max(0.1 * printed, digit), row


# --- Bad input ---------------------------------------------------------------


@pytest.mark.parametrize(
  "make, words",
  [
    (lambda: Traffic((BITS,), sites=1), "sites = 1: at least 2"),
    (
      lambda: utilisation(Traffic((1e9,)), 1, step_s=0),
      "step_s = 0: must be positive",
    ),
    (
      lambda: needed_gbps(
        Traffic((1e9,)), 0.9, step_s=1, link=Link(latency_s=5)
      ),
      "gives a utilization of 90.0%.*5 s and the overlap is only 0 steps",
    ),
  ],
)
def test_the_absurd_is_refused(make, words):
  with pytest.raises(ValueError, match=words):
    make()
