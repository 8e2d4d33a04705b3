"""The exchange: one contract over every store, races, kills and failures."""

import os
import subprocess
import sys
import tempfile
import threading
import time

import pytest
from hypothesis import settings, stateful
from hypothesis import strategies as st

from ddiloco.store import stores as files
from ddiloco.store.errors import Remedy, remedy
from ddiloco.store.exchange import TensorStoreExchange
from ddiloco.store.interface import ExchangeError, ExchangeRefused
from tests.live.processes import DEADLINE_S, ROOT, environment, wait_for
from tests.store import stores

# Those that take a key, then those that take a prefix.
BY_KEY = (
  lambda exchange, key: exchange.put(key, b"v"),
  lambda exchange, key: exchange.put(key, b"v", durable=True),
  lambda exchange, key: exchange.put_if_absent(key, b"v"),
  lambda exchange, key: exchange.compare_and_swap(key, b"v", None),
  lambda exchange, key: exchange.get(key),
  lambda exchange, key: exchange.delete(key),
)
BY_PREFIX = (
  lambda exchange, prefix: exchange.list(prefix),
  lambda exchange, prefix: exchange.delete_prefix(prefix),
)


def test_what_is_put_is_read(exchange):
  assert exchange.get("a/b") is None
  for value in (b"one", b"", bytes(range(256)) * 40):
    for durable in (False, True):
      exchange.put("a/b", value, durable=durable)
      assert exchange.get("a/b").value == value


def test_every_write_changes_the_generation(exchange):
  seen = set()
  for _ in range(20):
    exchange.put("k", b"same")
    seen.add(exchange.get("k").generation)
  assert len(seen) == 20


def test_whose_bytes_are_there_has_written_them(exchange):
  """A write may succeed, and yet be reported as failed."""
  assert exchange.put_if_absent("k", b"1") and exchange.put_if_absent("k", b"1")
  first = exchange.get("k").generation
  assert exchange.compare_and_swap("k", b"1", None) == first
  with pytest.raises(AssertionError, match="empty generation"):
    exchange.compare_and_swap("k", b"3", b"")


@pytest.mark.parametrize(
  "key",
  ["", "/a", "a/", "a//b", "..", "a/../b", ".", "a b", "a\n", "é", "a\0"]
  + ["x.__lock", "a/x.__lock/b", "k" * 201, "k/" * 257 + "k"],
)
def test_invalid_keys_are_refused(key):
  exchange = TensorStoreExchange("memory://refused")
  for operation in BY_KEY:
    with pytest.raises(ValueError, match="is not a valid key"):
      operation(exchange, key)
  assert exchange.list("") == []


@pytest.mark.parametrize("prefix", ["/", "a//", "../", "a b", "a/./"])
def test_invalid_prefixes_are_refused(prefix):
  exchange = TensorStoreExchange("memory://refused")
  for operation in BY_PREFIX:
    with pytest.raises(ValueError, match="is not a valid key"):
      operation(exchange, prefix)
  with pytest.raises(ValueError, match="whole exchange"):
    exchange.delete_prefix("")


def test_the_longest_keys_work(exchange):
  for key in ("k" * 200, "/".join(["k" * 102] * 5)[:512]):
    assert exchange.put_if_absent(key, b"x")
    assert exchange.get(key).value == b"x"


def test_a_closed_exchange_refuses(exchange):
  exchange.close()
  with pytest.raises(ExchangeError, match="get of 'k' .* is closed"):
    exchange.get("k")


KEYS = ["a", "b/1", "b/10", "b/2/x", "c/y"]
PREFIXES = ["", "a", "b/", "b/1", "b/2/", "c/y", "d"]


class _AgainstDict(stateful.RuleBasedStateMachine):
  """Any sequence of operations does what it would do to a dict."""

  kind: str

  def __init__(self):
    super().__init__()
    self.folder = tempfile.TemporaryDirectory()
    self.exchange = stores.open_new(self.kind, self.folder.name)
    self.model = {}
    self.seen = {key: [None] for key in KEYS}
    self.writes = 0

  def teardown(self):
    self.folder.cleanup()

  def _value(self):
    self.writes += 1
    return b"%d" % self.writes

  def _generation(self, key):
    item = self.exchange.get(key)
    assert (item and item.value) == self.model.get(key)
    generation = item and item.generation
    self.seen[key].append(generation)
    return generation

  @stateful.rule(key=st.sampled_from(KEYS), durable=st.booleans())
  def put(self, key, durable):
    self.model[key] = self._value()
    self.exchange.put(key, self.model[key], durable=durable)
    self._generation(key)

  @stateful.rule(key=st.sampled_from(KEYS), durable=st.booleans())
  def put_if_absent(self, key, durable):
    value = self._value()
    won = self.exchange.put_if_absent(key, value, durable=durable)
    assert won == (key not in self.model)
    self.model.setdefault(key, value)
    self._generation(key)

  @stateful.rule(key=st.sampled_from(KEYS), data=st.data())
  def compare_and_swap(self, key, data):
    current = self._generation(key)
    expected = data.draw(st.sampled_from([current, *self.seen[key]]))
    value = self._value()
    new = self.exchange.compare_and_swap(key, value, expected)
    assert (new is not None) == (expected == current)
    if new:
      self.model[key] = value
      assert self._generation(key) == new

  @stateful.rule(key=st.sampled_from(KEYS))
  def delete(self, key):
    self.exchange.delete(key)
    self.model.pop(key, None)
    assert self._generation(key) is None

  @stateful.rule(prefix=st.sampled_from(PREFIXES[1:]))
  def delete_prefix(self, prefix):
    self.exchange.delete_prefix(prefix)
    for key in [key for key in self.model if key.startswith(prefix)]:
      del self.model[key]

  @stateful.rule(prefix=st.sampled_from(PREFIXES))
  def list(self, prefix):
    expected = sorted(key for key in self.model if key.startswith(prefix))
    assert self.exchange.list(prefix) == expected


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["memory", "file", "lockfile", "s3", "gs"])
def test_any_history_matches_a_dict(kind):
  machine = type(f"_{kind}", (_AgainstDict,), {"kind": kind})
  stateful.run_state_machine_as_test(
    machine,
    settings=settings(
      max_examples=5 if kind in ("s3", "gs") else 25, stateful_step_count=30
    ),
  )


# What processes do to each other. They are started afresh, never forked:
# TensorStore aborts a process that forks.


def _start(program, *args, locking="os"):
  prelude = (
    "import sys\n"
    "from ddiloco.store.exchange import TensorStoreExchange\n"
    f"exchange = TensorStoreExchange(sys.argv[1], file_locking={locking!r})\n"
  )
  return subprocess.Popen(
    [sys.executable, "-c", prelude + program, *map(str, args)],
    stdout=subprocess.PIPE,
    text=True,
    env=environment(PYTHONPATH=str(ROOT)),
  )


def _output(child):
  output, _ = child.communicate(timeout=DEADLINE_S)
  assert child.returncode == 0
  return output


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.parametrize(
  "kind, each", [("file", 100), ("lockfile", 20), ("s3", 10), ("gs", 10)]
)
@pytest.mark.ci_cases("file-100", "lockfile-20")
def test_racing_processes_create_once_and_lose_no_count(tmp_path, kind, each):
  race = f"""
me = sys.argv[2].encode()
exchange.put("ready/" + sys.argv[2], b"")
while exchange.get("go") is None:
  pass
for i in range({each}):
  if exchange.put_if_absent(f"k/{{i}}", me):
    print(i)
exchange.put_if_absent("n", b"0 ")
done = 0
while done < {each}:
  item = exchange.get("n")
  value = b"%d %s" % (int(item.value.split(b" ")[0]) + 1, me)
  done += exchange.compare_and_swap("n", value, item.generation) is not None
"""
  url = stores.new_url(kind, tmp_path)
  locking = kind if kind == "lockfile" else "os"
  children = {me: _start(race, url, me, locking=locking) for me in "ab"}
  exchange = TensorStoreExchange(url)
  wait_for("both children", lambda: len(exchange.list("ready/")) == 2)
  exchange.put("go", b"")
  winners = {}
  for me, child in children.items():
    for key in map(int, _output(child).split()):
      assert winners.setdefault(key, me) == me, "two winners"
  assert sorted(winners) == list(range(each))
  for key, me in winners.items():
    assert exchange.get(f"k/{key}").value == me.encode()
  assert exchange.get("n").value.split(b" ")[0] == b"%d" % (2 * each)


@pytest.mark.slow
@pytest.mark.live
def test_a_killed_writer_tears_nothing(tmp_path):
  size = 8 << 20
  write = f"""
for i in range(1_000_000):
  exchange.put("a/k", bytes([i % 256]) * {size})
"""
  exchange = TensorStoreExchange(str(tmp_path))
  lock = tmp_path / "a" / "k.__lock"
  for _ in range(2):
    exchange.delete_prefix("a/")
    child = _start(write, tmp_path)
    wait_for("first value", lambda: exchange.get("a/k"))
    # A lock file that holds data is a write under way.
    wait_for("write", lambda: _size(lock))
    child.kill()
    child.communicate()
    assert child.returncode == -9
    value = exchange.get("a/k").value
    assert len(value) == size and value == value[:1] * size, "torn"
    exchange.put("a/k", b"next")
    assert exchange.get("a/k").value == b"next"


def _size(path):
  try:
    return path.stat().st_size
  except FileNotFoundError:
    return 0


def test_what_a_killed_writer_leaves_is_hidden_and_swept(tmp_path):
  exchange = TensorStoreExchange(str(tmp_path))
  exchange.put("a/k", b"old")
  for name in ("k", "other"):
    (tmp_path / "a" / f"{name}.__lock").write_bytes(b"half" * 100)
  (tmp_path / "a" / "no key!").write_bytes(b"another program's")
  assert exchange.list("a/") == ["a/k"]
  exchange.put("a/k", b"new")
  assert exchange.get("a/k").value == b"new"
  assert exchange.put_if_absent("a/other", b"created")
  assert exchange.get("a/other").value == b"created"
  exchange.delete_prefix("a/")
  assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("length", [0, 3, 8, 20])
def test_a_file_cut_by_a_crash_reads_as_fewer_bytes(tmp_path, length):
  exchange = TensorStoreExchange(str(tmp_path))
  exchange.put("k", b"the whole value")
  os.truncate(tmp_path / "k", length)
  value = exchange.get("k").value
  assert b"the whole value".startswith(value) and len(value) < 15


# Failures; those of servers are in s3_test.py and gcs_test.py.


REMEDIES = {
  Remedy.RETRY: (
    "UNAVAILABLE: connection reset",
    "ABORTED: All 0 retry attempts failed: HTTP response code: 503",
    "RESOURCE_EXHAUSTED: No space left on device [os_error_code='28']",
    "OUT_OF_RANGE: Failed to write: File too large [os_error_code='27']",
    "UNKNOWN: Failed to write: Input/output error [os_error_code='5']",
    "NOT_FOUND: Failed to rename: No such file [os_error_code='2']",
    "DEADLINE_EXCEEDED: timed out",
  ),
  Remedy.NONE: (
    "PERMISSION_DENIED: Failed to open [os_error_code='13']",
    "FAILED_PRECONDITION: Not a directory [os_error_code='20']",
    "UNIMPLEMENTED: Failed to lock [os_error_code='38']",
    "NOT_FOUND: The specified bucket does not exist",
    "Failed to open: File name too long [os_error_code='36']",
  ),
}


def test_what_may_pass_is_tried_again_and_what_stays_is_not():
  for expected, messages in REMEDIES.items():
    for message in messages:
      assert remedy(message) is expected, message


def test_a_file_in_place_of_the_directory_is_reported_at_once(tmp_path):
  (tmp_path / "file").write_bytes(b"")
  exchange = TensorStoreExchange(str(tmp_path / "file"), deadline_s=3600)
  for operation in (*BY_KEY, *BY_PREFIX):
    with pytest.raises(ExchangeError, match=r"of 'a/k' in .* after 1 tries"):
      operation(exchange, "a/k")


def test_a_directory_that_is_gone_is_not_made_anew(tmp_path):
  path = tmp_path / "exchange"
  exchange = TensorStoreExchange(str(path), deadline_s=3600)
  exchange.put("a/k", b"v")
  path.rename(tmp_path / "aside")

  def refuse(words):
    for operation in (*BY_KEY, *BY_PREFIX):
      with pytest.raises(ExchangeRefused, match=words):
        operation(exchange, "a/k")

  refuse("gone: was it deleted, or unmounted")
  assert not path.exists()
  path.mkdir()
  refuse("is not the directory it was")
  assert list(path.iterdir()) == []
  path.rmdir()
  (tmp_path / "aside").rename(path)
  assert exchange.get("a/k").value == b"v", "it was only put aside"


def test_a_dead_writers_lock_file_is_waited_out(monkeypatch, tmp_path):
  monkeypatch.setattr(files, "LOCK_TIMEOUT_S", 0.05)
  monkeypatch.setattr(files, "LOCK_STALE_S", 0.3)
  exchange = TensorStoreExchange(str(tmp_path), file_locking="lockfile")
  exchange.put("a/k", b"old value")
  lock = tmp_path / "a" / "k.__lock"
  lock.write_bytes(b"half of what another wanted to write")
  started_s = time.monotonic()
  generation = exchange.get("a/k").generation
  assert exchange.compare_and_swap("a/k", b"new", generation)
  assert time.monotonic() - started_s >= 0.3, "not at once"
  assert exchange.get("a/k").value == b"new"
  assert [path.name for path in (tmp_path / "a").iterdir()] == ["k"]
  lock.write_bytes(b"")
  exchange.delete("a/k")
  assert exchange.list("") == [] and not lock.exists()


def test_a_living_writers_lock_file_is_respected(monkeypatch, tmp_path):
  monkeypatch.setattr(files, "LOCK_TIMEOUT_S", 0.02)
  monkeypatch.setattr(files, "LOCK_STALE_S", 0.2)
  exchange = TensorStoreExchange(
    str(tmp_path), file_locking="lockfile", deadline_s=1.0
  )
  lock = tmp_path / "k.__lock"
  lock.write_bytes(b"")
  done = threading.Event()

  def write():
    while not done.wait(0.02):
      with open(lock, "ab") as file:
        file.write(b"x")

  writer = threading.Thread(target=write)
  writer.start()
  try:
    with pytest.raises(ExchangeError, match="Failed to open lock file"):
      exchange.put("k", b"v")
    assert lock.exists()
  finally:
    done.set()
    writer.join()


# Addresses.


def test_one_directory_has_many_names(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  TensorStoreExchange("x y").put("k", b"v")
  for url in (f"{tmp_path}/x y/", f"file://{tmp_path}/x%20y"):
    assert TensorStoreExchange(url).get("k").value == b"v"


@pytest.mark.parametrize(
  "url",
  ["gs://bucket", "gs://bucket/prefix"]
  + ["s3://bucket", "s3://bucket/run?region=eu-west-1"],
)
def test_remote_stores_open_without_network(url):
  TensorStoreExchange(url).close()


@pytest.mark.parametrize(
  "url",
  ["", "ftp://host/x", "http://host/x", "file:relative", "file://host/x"]
  + ["file:///x?y=1", "gs://", "gs:///x", "gs://bucket/x?y=1"]
  + ["s3://b", "s3://", "s3:///x", "s3://u@bucket/x", "s3://bucket/x#y"],
)
def test_bad_urls_name_the_remedy(url):
  with pytest.raises(ValueError, match=r"use a directory, |write file:///"):
    TensorStoreExchange(url)


def test_a_directory_lists_updates_as_it_lists_other_keys(tmp_path):
  exchange = TensorStoreExchange(str(tmp_path))
  assert not exchange.list("answer/")
  for top in "answer", "state", "other":
    for name in "10.a", "11.b", "20.c", "21/d":
      exchange.put(f"{top}/{name}", b"x")
    (tmp_path / top / "12.e.__lock").touch()
    assert exchange.list(f"{top}/1") == [f"{top}/10.a", f"{top}/11.b"]
    assert exchange.list(f"{top}/2") == [f"{top}/20.c", f"{top}/21/d"]


@pytest.mark.parametrize("top", ["answer", "state", "other"])
def test_a_directory_deletes_a_prefix_with_its_lock_files(tmp_path, top):
  exchange = TensorStoreExchange(str(tmp_path))
  for name in "10.a", "10.b", "11.c", "20.d", "20.e/f":
    exchange.put(f"{top}/{name}", b"x")
  (tmp_path / top / "10.g.__lock").touch()
  exchange.delete_prefix(f"{top}/10.")
  exchange.delete_prefix(f"{top}/20.")
  left = [x.name for x in (tmp_path / top).rglob("*") if x.is_file()]
  assert left == ["11.c"]
  tmp_path.rename(tmp_path.with_suffix(".moved"))
  with pytest.raises(ExchangeError, match="is gone"):
    exchange.delete_prefix(f"{top}/11.")
