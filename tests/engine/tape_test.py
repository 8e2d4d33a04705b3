"""The tape writer: nothing is lost or doubled, whatever the store does."""

from contextlib import nullcontext

import pytest

from ddiloco.engine.actor import TapeWriter
from ddiloco.engine.ports import ExchangeError
from ddiloco.protocol.rules import Stop, Tick
from tests.engine.memory import MemoryExchange, run_job
from tests.protocol.tape_test import HEADER
from tests.report.tapes_test import read


@pytest.mark.parametrize("when", ["before", "after"])
def test_nothing_is_lost_or_doubled_however_long_the_store_is_down(when):
  """Also where a write had succeeded: the exchange asserts equal bytes."""
  exchange, writer = MemoryExchange(), TapeWriter(HEADER)
  run_job(writer.flush(), exchange)
  assert writer.empty and not exchange.objects  # there was nothing to write
  up = exchange.before

  def down(method, key):
    raise ExchangeError("no reply")

  for i in range(60):
    writer.record(i, Tick(), (Stop(str(i)),))
    assert not writer.empty
    if i % 3 == 2:
      away = i < 9 or 20 < i < 50
      setattr(exchange, when, down if away else up)
      with pytest.raises(ExchangeError) if away else nullcontext():
        run_job(writer.flush(), exchange)
      assert writer.empty != away
  header, records, warnings = read(exchange)
  assert header == HEADER and warnings == []
  assert [r.index for r in records] == list(range(60))
  assert [r.now_ns for r in records] == list(range(60))
  assert [int(r.commands[0].reason) for r in records] == list(range(60))
