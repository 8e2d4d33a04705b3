"""What a syncer says about the load that it has measured."""

import pytest

from ddiloco.config import Config
from ddiloco.config.types import MILLISECOND_NS as MS
from ddiloco.protocol import cores
from ddiloco.protocol.rules import rules_without_run

# A round needs 210 ms of one core, and is due every 70 ms.
LOAD = cores.Load(
  cpu_ns=210 * MS,
  merge_ns=200 * MS,
  serial_ns=0,
  cores=1.0,
  threads=0,
  rounds=24,
  interval=24,
  usual_ns=70 * MS,
  throttled_ns=230 * MS,
)


def describe(shards=1, *, is_joined=False, **changes):
  rules = rules_without_run(Config().with_keys("syncer", shards=shards))
  load = LOAD._replace(**changes)
  found = cores.judge(load, rules, is_joined=is_joined)
  return found.text if found else ""


def test_a_loop_is_told_the_cores_and_its_remedies():
  assert describe(is_joined=True) == (
    "the syncer needs about 5 cores for H = 24, and gets 1.0. Run it on a "
    "machine with that many to spare (ddiloco syncer, and syncer=False in "
    "ddiloco.join), or start a run with more syncer.shards"
  )


def test_more_shards_than_overlapping_steps_would_not_help_alone():
  text = describe(shards=2)
  assert text.startswith("each shard of the syncer needs about 2 cores")
  assert text.endswith("more syncer.shards and sync.overlap_steps")


def test_one_fragment_may_take_most_of_an_interval():
  assert not describe(rounds=1, cpu_ns=1000 * MS, throttled_ns=90 * MS)
  assert "2 cores" in describe(
    rounds=1, cpu_ns=2000 * MS, throttled_ns=120 * MS
  )


@pytest.mark.parametrize(
  "changes, lowest",
  [
    ({"usual_ns": 10 * MS}, 64),  # The serial share alone takes longer.
    ({"serial_ns": 210 * MS}, 80),  # Small fragments use one thread.
    ({"cores": 32.0, "merge_ns": 140 * MS}, 53),  # Its cores have not helped.
    ({"cpu_ns": 20 * MS}, 76),  # It swaps, for example.
  ],
)
def test_it_asks_for_no_cores_that_would_not_suffice(changes, lowest):
  text = describe(**changes)
  assert text.startswith("no number of cores is enough for H = 24")
  assert f"64 would allow about H = {lowest}. Use longer steps" in text


@pytest.mark.parametrize(
  "changes",
  [
    {"throttled_ns": 70 * MS},  # A warm-up that cannot lower H has no throttle.
    {"throttled_ns": 700 * MS},  # The store or a link sets the pace.
    {"cpu_ns": 60 * MS, "merge_ns": 50 * MS, "throttled_ns": 100 * MS},
  ],
)
def test_it_says_nothing_unless_computing_throttles_the_run(changes):
  assert not describe(**changes)
