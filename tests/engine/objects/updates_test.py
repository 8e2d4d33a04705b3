"""Updates that earlier formats stored under several keys stay readable."""

import pytest

from ddiloco.engine import records
from ddiloco.engine._objects import updates
from ddiloco.engine.ports import drive
from ddiloco.protocol import keys
from tests.sim.small import MemoryStore

KEY = keys.AnswerId(5, 0, 1, 1)
PARTS = b"one", b"two", b"three", b"four"


@pytest.mark.parametrize("first", [PARTS[0], None])
def test_all_further_parts_are_read_at_once(first):
  numbers = range(1 if first else 0, len(PARTS))
  store = MemoryStore({keys.answer_part(*KEY, n): PARTS[n] for n in numbers})
  requests = []

  def answer(request):
    requests.append(request)
    return request.on(store)

  job = updates.read(KEY, [records.part_ref(x) for x in PARTS], first)
  assert drive(job, answer) == b"".join(PARTS)
  assert [len(request.calls) for request in requests] == [len(numbers)]
