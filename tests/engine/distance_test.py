"""How often a round crosses the distance to the store.

In these simulations every request takes the same time, and merging takes none.
So a duration, divided by that time, is a number of requests in sequence.
"""

import statistics

import pytest

from ddiloco.protocol.learner_types import Encode, Fetched
from ddiloco.protocol.syncer_types import Committed, Merge
from ddiloco.sim.exchange import Weather
from ddiloco.types import MILLISECOND_NS
from tests.configs import override
from tests.sim import worlds

_REQUEST_NS = 20 * MILLISECOND_NS
_SETTINGS = {
  "learners": {"count": 1},
  "sim": {"step_s": 0.25, "jitter": 0.0, "merge_s": 0.0, "drift_ppm": 0},
  "stop": {"rounds": 60, "merge_all": False},
}
_STEADY = range(30, 50)  # rounds


def play(**groups):
  world, runner = worlds.begin(override(_SETTINGS, groups))
  # Without a delay of the store's own, a poll begins as soon as it can succeed.
  world.exchange.weather = Weather(delay_ns=0)
  for name in (*world.learners, *world.syncers):
    world.exchange.links[name].distance_ns = _REQUEST_NS // 2
  worlds.finish(world, runner)
  return world


def list_times(world, role, kind):
  """Returns when each round had its first event or command of a kind."""
  (life,) = [x for x in world.lives if x.role == role]
  found = {}
  for record in life.log:
    for entry in (record.event, *record.commands):
      if type(entry) is kind:
        found.setdefault(entry.round, record.now_ns)
  return [found[t] for t in _STEADY]


def count_requests(begins, ends):
  pairs = zip(begins, ends, strict=True)
  took_ns = statistics.median(end - begin for begin, end in pairs)
  return round(took_ns / _REQUEST_NS, 1)


@pytest.mark.parametrize(
  "groups, expected",
  [
    ({}, 6),
    ({"codec": {"down": "none"}}, 6),
    ({"sync": {"num_fragments": 48}}, 6),
    ({"sim": {"step_s": 2.0}}, 8),  # Prefetching would gain 2% of a step.
    ({"sim": {"step_s": 2.0}, "syncer": {"large": "on"}}, 9),
  ],
)
def test_the_requests_from_an_update_to_the_new_version(groups, expected):
  world = play(**groups)
  sent = list_times(world, "learner", Encode)
  received = list_times(world, "learner", Fetched)
  for i, t in enumerate(_STEADY):  # An update may wait until its round is due.
    sent[i] += world.audit.commits[t].counted[0].waited_ns
  # The polls for the update and for the commit each begin half a request before
  # the writer has its reply.
  assert count_requests(sent, received) + 1 == expected


def test_a_commit_takes_two_requests():
  world = play(live={"tape_flush_s": 0.3})
  closed = list_times(world, "syncer", Merge)
  committed = list_times(world, "syncer", Committed)
  for begin, end in zip(closed, committed, strict=True):
    assert count_requests([begin], [end]) == 2
