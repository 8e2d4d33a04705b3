"""A learner without a number takes one that nobody has had, or says why not."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from ddiloco.config import ConfigError
from ddiloco.live.run import free_number
from ddiloco.live.run.exchanges import open_exchange
from ddiloco.protocol import keys, messages, wire
from ddiloco.protocol.messages import Genesis, Member
from tests.live.run.monitor_test import make_commit, make_member
from tests.lm.tiny import tiny_config

SHARDS = {"order": "shards"}
CONFIG = tiny_config("x", data=SHARDS)  # Two learners, and four shards.


@pytest.fixture
def url(tmp_path):
  """An exchange in which a run has started."""
  return start(tmp_path, CONFIG)


def start(tmp_path, config):
  genesis = Genesis(
    config=wire.canonical_json(config.to_dict()).decode(),
    config_sha256=config.digest,
    layout="",
    code_version="",
  )
  first = make_commit(0, genesis=genesis)
  url = str(tmp_path / "exchange")
  open_exchange(url).put(keys.commit(0), messages.encode(first))
  return url


def claim(url, config=CONFIG):
  exchange = open_exchange(url)
  member = free_number.claim(config, exchange)
  stored = exchange.get(keys.member(member.learner, member.incarnation)).value
  assert messages.decode(Member, stored) == member
  return member


def life(exchange, learner, incarnation, left=False):
  member = make_member(learner, incarnation, left=left)
  exchange.put(keys.member(learner, incarnation), messages.encode(member))


def test_it_takes_the_smallest_that_nobody_has_had_or_is_planned_for(url):
  exchange = open_exchange(url)
  life(exchange, 0, 1)
  life(exchange, 2, 4, left=True)
  member = claim(url)
  assert (member.run_id, member.learner, member.incarnation) == ("run", 3, 1)
  assert claim(url).learner == 1, "planned, but there is no other one left"


def test_with_a_shared_order_the_shards_do_not_limit_the_numbers(tmp_path):
  config = tiny_config("x", data={"shards": 2})
  assert claim(start(tmp_path, config), config).learner == 2


def test_many_at_once_take_one_each(url):
  with ThreadPoolExecutor(4) as threads:
    members = list(threads.map(claim, [url] * 4))
  assert sorted(member.learner for member in members) == [0, 1, 2, 3]


def test_without_a_free_number_it_names_who_can_be_followed(url):
  exchange = open_exchange(url)
  for learner in range(4):
    life(exchange, learner, 1, left=learner in (1, 3))
  names = exchange.list("")
  with pytest.raises(ConfigError) as caught:
    claim(url)
  for words in (
    "no learner ID is free",
    "data.shards = 4",
    "--learner=N",
    "1, 3.",
  ):
    assert words in str(caught.value)
  assert exchange.list("") == names


def test_what_the_run_would_refuse_claims_nothing(url):
  exchange = open_exchange(url)
  for learner in range(2):
    life(exchange, learner, 1)
  names = exchange.list("")
  shared = tiny_config("x", learners={"global_batch": 16}, data=SHARDS)
  for config, words in (
    (shared, "global_batch"),
    (tiny_config("x", model={"width": 64}, data=SHARDS), "model.width = 64"),
  ):
    with pytest.raises(ConfigError, match=words):
      claim(url, config)
  assert exchange.list("") == names
