"""The history checks accept the logs of earlier formats, but no altered one."""

import dataclasses
import json
import re

import pytest
from msgspec.structs import replace

from ddiloco.live.exchange import TensorStoreExchange
from ddiloco.protocol import keys, messages
from ddiloco.protocol import learner_types as learner
from ddiloco.protocol import syncer_types as syncer
from ddiloco.protocol.tape import CommitDigest
from ddiloco.replay import history, shapes
from ddiloco.replay.history import BadTape
from tests.formats import runs
from tests.formats.commands_test import EARLIER
from tests.launch.commands import launch

OTHER_DIGEST = "0" * 64
VARIANTS = {"steered": 12, "grouped": 13}


@pytest.fixture(scope="module", params=[*EARLIER, *VARIANTS])
def past(request, tmp_path_factory):
  folder = tmp_path_factory.mktemp("stored")
  which = request.param
  variant = f"_{which}" if which in VARIANTS else ""
  run = runs.unpack(VARIANTS.get(which, which), folder, variant=variant)
  return history.load(run.open())


def check(past):
  return shapes.replay(past, cache_dir="", decisions_only=True, say=print)


def alter(past, kind, change, which=3):
  """Changes the record that holds the `which`-th event or command of a kind.

  `change` returns the item to put in its place, or None to drop the record.
  """
  life, record, old = [
    (life, record, item)
    for life in past.lives
    for record in life.records
    for item in (record.event, *record.commands)
    if isinstance(item, kind)
  ][which]
  records, new = list(life.records), change(old)
  assert new != old
  if new is None:
    del records[record.index]
  else:
    items = (record.event, *record.commands)
    event, *commands = (new if x is old else x for x in items)
    records[record.index] = record._replace(event=event, commands=(*commands,))
  numbered = tuple(x._replace(index=i) for i, x in enumerate(records))
  changed = dataclasses.replace(life, records=numbered)
  lives = tuple(changed if x is life else x for x in past.lives)
  return dataclasses.replace(past, lives=lives)


def raised(field):
  return lambda item: replace(item, **{field: getattr(item, field) + 1})


def in_first(field, change):
  """Changes the first entry of a tuple."""

  def change_item(item):
    first, *others = getattr(item, field)
    return replace(item, **{field: (change(first), *others)})

  return change_item


def setting(**fields):
  return lambda item: replace(item, **fields)


def dropped(item):
  return None


MORE_TOKENS = in_first("contributions", raised("tokens"))
ALTERATIONS = {
  "other data": (learner.Step, raised("first_sample"), "first sample"),
  "another clock": (learner.Step, raised("seen"), "clocks"),
  "fewer tokens": (learner.Step, setting(run_tokens=-1), "clocks"),
  "a larger update": (learner.Encode, MORE_TOKENS, "work in the update"),
  "another residual": (learner.Settle, raised("attempt"), "settled"),
  "another fragment": (learner.ApplyFragments, setting(fragments=(99,)), "due"),
  "kept steps": (learner.ApplyFragments, raised("kept_steps"), "are kept"),
  "another weight": (syncer.Merge, in_first("counted", MORE_TOKENS), "work in"),
  "nobody merged": (syncer.Merge, setting(counted=()), "of commit"),
  "a longer step": (learner.StepDone, raised("tokens"), "work in|are kept"),
  "another syncer": (learner.CommitSeen, raised("epoch"), "syncer"),
  "another version": (
    syncer.Merged,
    in_first("fragments", raised("version")),
    "merged versions",
  ),
  "no step": (learner.StepDone, dropped, "must"),
  "no commit seen": (learner.CommitSeen, dropped, "must"),
  "no download": (learner.Fetched, dropped, "must"),
  "no merge": (syncer.Merged, dropped, "must"),
  "no commit": (syncer.Committed, dropped, "next round|must close"),
  "another digest": (CommitDigest, setting(sha256=OTHER_DIGEST), "written"),
}


def test_an_unaltered_log_passes_and_the_result_says_how(past):
  told = check(past)
  assert told["first_mismatch"] is None and told["matched"] == told["commits"]
  assert not told["decided_again"]
  assert "against the history checks" in told["notes"][0]


@pytest.mark.parametrize("name", ALTERATIONS)
def test_an_altered_record_is_found(past, name):
  kind, change, promise = ALTERATIONS[name]
  told = check(alter(past, kind, change))
  mismatch = json.loads(json.dumps(told["first_mismatch"]))
  assert (mismatch["what"], told["matched"]) == ("history", 0)
  assert re.search(promise, mismatch["broken"])
  assert {"actor", "life", "index"} <= set(mismatch)


def test_more_tokens_are_found_unless_the_release_estimated_them(past):
  told = check(alter(past, learner.Step, raised("run_tokens")))
  is_estimated = past.lives[0].header.format >= 13
  assert (told["first_mismatch"] is None) == is_estimated


def test_an_altered_commit_in_a_log_is_found(past):
  def change(event):
    return replace(event, commit=raised("tokens")(event.commit))

  mismatch = check(alter(past, syncer.Opened, change, 0))["first_mismatch"]
  assert "the commit's digest" in mismatch["broken"]
  assert (mismatch["actor"], mismatch["index"]) == ("syncer", 0)


def test_other_parameters_in_the_newest_commit_are_found(past):
  change = in_first("fragments", setting(params_checksum=OTHER_DIGEST))
  lives = sorted(past.lives, key=lambda x: x.incarnation == past.newest.epoch)
  past = dataclasses.replace(past, lives=tuple(lives))
  mismatch = check(alter(past, syncer.Merged, change, -1))["first_mismatch"]
  assert f"fragments of commit {past.newest.round}" in mismatch["broken"]


def test_a_missing_log_is_found(past):
  lives = tuple(life for life in past.lives if life.learner != 1)
  mismatch = check(dataclasses.replace(past, lives=lives))["first_mismatch"]
  assert "must be in its learner's log" in mismatch["broken"]


def test_a_commit_below_the_quorum_is_found(past):
  config = past.config.with_keys("learners", count=9)
  config = config.with_keys("sync", quorum_min=9)
  lives = tuple(dataclasses.replace(x, config=config) for x in past.lives)
  mismatch = check(dataclasses.replace(past, lives=lives))["first_mismatch"]
  assert "at least K = 9" in mismatch["broken"]


def test_an_altered_commit_in_the_store_is_refused(tmp_path):
  run = runs.unpack(12, tmp_path)
  newest = raised("tokens")(history.load(run.open()).newest)
  TensorStoreExchange(run.url).put(keys.commit(60), messages.encode(newest))
  with pytest.raises(BadTape, match="commit 60 .* none of the syncer's"):
    check(history.load(run.open()))


@pytest.mark.slow
@pytest.mark.live
def test_the_command_says_what_it_checks_and_fails_on_an_altered_log(tmp_path):
  run = runs.unpack(12, tmp_path)
  result = launch("replay", *run.flags, "--decisions_only")
  assert result.code == 0 and "against the history checks" in result.err
  raw, name = TensorStoreExchange(run.url), keys.tape("learner-0", 1, 0)
  segment = json.loads(raw.get(name).value.partition(b"\n")[2])
  (step,) = (x for x in segment["records"][0][3] if x[0] == "Step")
  step[2] += 1000  # its first sample
  raw.put(name, runs.framed(12, "tape", json.dumps(segment).encode()))
  result = launch("replay", *run.flags, "--decisions_only")
  mismatch = json.loads(result.out)["first_mismatch"]
  assert (result.code, mismatch["what"]) == (1, "history")
  assert (mismatch["actor"], mismatch["index"]) == ("learner-0", 0)
