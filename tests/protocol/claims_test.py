"""Ranges of the shared data order: none is lost, and the record stays small."""

import hypothesis
import pytest
from hypothesis import strategies as st
from msgspec.structs import replace

from ddiloco.protocol import data_order, messages, wire
from ddiloco.protocol.coverage import read_coverage
from ddiloco.protocol.data_order import (
  ALL,
  DataOrder,
  Held,
  Holder,
  Position,
  Reading,
)

SAMPLES, BATCH = 10**12 // 4096, 256  # 1 T tokens, and 1 M tokens a step.


def started():
  return data_order.with_sizes(
    DataOrder("run", SAMPLES), SAMPLES, {ALL: SAMPLES}
  )


def claimed(order, learner, reading, learners):
  me = Holder(learner, 1, 0, BATCH, speed=1, reading=reading)
  return data_order.claim(order, me, {ALL: 3 * BATCH}, learners)[0]


def test_an_epoch_of_a_trillion_tokens_takes_few_claims():
  order, learners = started(), range(8)
  for learner in learners:
    order = claimed(order, learner, Reading("", BATCH), 8)

  def due(holder):
    left = data_order.length(holder.reading.of(ALL).ranges)
    return holder.reading.first + max(left // 2, BATCH)

  while order.pool(ALL).end == SAMPLES:
    holder = min(order.holders, key=due)
    reading = data_order.advanced(holder.reading, due(holder))
    order = claimed(order, holder.learner, reading, 8)
    assert len(messages.encode(order)) < 3000
  assert order.serial < 60 * 8
  read = sum(holder.reading.first for holder in order.holders)
  assert read > 0.9999 * SAMPLES


def test_crashes_do_not_grow_the_record_and_skip_little():
  order, crashes = claimed(started(), 0, Reading("", BATCH), 1), 600
  for _ in range(crashes):
    (holder,) = order.holders
    position = Position(holder.reading.first + 50 * BATCH, doubt=6 * BATCH)
    order, unread = data_order.take_back(order, holder, position)
    order = claimed(order, 0, Reading("", BATCH, position.read, unread), 1)
  pool = order.pool(ALL)
  assert len(messages.encode(order)) < 8000
  assert pool.skipped + data_order.length(pool.doubtful) == crashes * 6 * BATCH
  held = data_order.length(order.holders[0].reading.of(ALL).ranges)
  assert pool.fresh - held == crashes * 56 * BATCH


@hypothesis.given(
  st.lists(st.integers(0, 50), min_size=1, max_size=4).filter(any),
  st.integers(0, 10**13),
  st.integers(0, 300),
)
def test_every_sample_has_one_label_in_the_mixtures_proportions(
  weights, start, count
):
  mixture = ",".join(f"l{i}={w / 4}" for i, w in enumerate(weights))
  counts = data_order.counts(mixture, start, start + count)
  assert sum(counts.values()) == count
  for i, weight in enumerate(weights):
    expected = count * weight / sum(weights)
    assert counts.get(f"l{i}", 0) == pytest.approx(expected, abs=len(weights))
  single = data_order.counts(mixture, start, start + 1)
  assert sorted(single.values())[::-1] == [1] + [0] * (len(single) - 1)


def test_a_batch_continues_in_the_next_range():
  reading = Reading("", 4, 10, (Held(ALL, ((100, 103), (7, 20))),))
  assert data_order.positions(reading, 11, 4) == {ALL: ((101, 103), (7, 9))}
  assert data_order.covers(reading, 22, 4) and not data_order.covers(
    reading, 23, 4
  )


@pytest.mark.parametrize(
  "change",
  [{"size": 0}, {"fresh": SAMPLES + 1}, {"end": 7}, {"spare": [[5, 5]]}],
)
def test_a_record_that_makes_no_sense_is_refused(change):
  plain = wire.to_plain(replace(started(), serial=1))
  plain["pools"][0] |= change
  with pytest.raises(wire.WireError):
    messages.decode(DataOrder, wire.frame(DataOrder.KIND, plain))


def test_the_coverage_does_not_fall_while_a_learner_restarts():
  order, read = claimed(started(), 0, Reading("", BATCH), 1), 50 * BATCH
  member = messages.Member("run", 0, 1, "n", "host", 7, next_sample=read)
  before = read_coverage(messages.encode(order), [member])
  assert before.coverage == read / SAMPLES
  # The next process has registered, but has not claimed yet.
  restarted = replace(member, incarnation=2)
  assert read_coverage(messages.encode(order), [restarted]) == before
