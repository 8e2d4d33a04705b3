"""An S3 server that throttles, breaks, lies still, loses replies, refuses."""

import re
import threading
import time

import pytest

from ddiloco.checks.chaos import s3
from ddiloco.config import ConfigError
from ddiloco.live.run import exchanges
from ddiloco.store import requests
from ddiloco.store.exchange import TensorStoreExchange
from ddiloco.store.interface import ExchangeError, ExchangeRefused
from tests.live import processes
from tests.store import stores

DEADLINE_S = 60.0


@pytest.fixture
def proxy():
  with s3.proxy_of(stores.s3_server().port) as proxy:
    yield proxy


@pytest.fixture
def exchange(proxy):
  url = stores.new_s3_url(port=proxy.port)
  return TensorStoreExchange(url, deadline_s=DEADLINE_S)


# Each is asked for after `x` = b"old" was put; what it returns, and what is
# then in the exchange, does not depend on how often it had to be tried.
OPERATIONS = (
  (lambda e: e.put("x", b"new"), None, {"x": b"new"}, "PUT"),
  (
    lambda e: e.put_if_absent("y", b"mine"),
    True,
    {"x": b"old", "y": b"mine"},
    "PUT",
  ),
  (
    lambda e: bool(e.compare_and_swap("x", b"new", e.get("x").generation)),
    True,
    {"x": b"new"},
    "PUT",
  ),
  (lambda e: e.get("x").value, b"old", {"x": b"old"}, "GET.*/x"),
  (lambda e: e.get("no"), None, {"x": b"old"}, "GET.*/no"),
  (lambda e: e.list(""), ["x"], {"x": b"old"}, "GET.*list"),
  (lambda e: e.delete("x"), None, {}, "DELETE"),
  (lambda e: e.delete_prefix("x"), None, {}, "DELETE"),
)
FAULTS = {
  "throttled": s3.error(429, "TooManyRequests"),
  "throttled_retry_after": s3.error(429, "TooManyRequests", Retry_After="1"),
  "slow_down": s3.error(503, "SlowDown"),
  "unavailable_retry_after": s3.error(503, "", Retry_After="1"),
  "internal_error": s3.error(500, "InternalError"),
  "bad_gateway": s3.error(502, ""),
  "conflict": s3.error(409, "ConditionalRequestConflict"),
  "reset": s3.reset,
  "reset_in_body": s3.reset_in_body,
  "truncated": s3.truncate,
  "reply_lost": s3.lose_reply,
}


def hang(handler):
  """It is done, and the reply never comes."""
  handler.forward()
  handler.fault.over.wait(DEADLINE_S)
  handler.drop(reset=True)


def expired(*valid):
  """Refuses every access key but the valid ones, as AWS does."""
  refuse = s3.error(400, "ExpiredToken")

  def act(handler):
    signed = handler.headers.get("authorization", "")
    found = re.search(r"Credential=(\w+)/", signed)
    if found and found[1] in valid:
      handler.send(*handler.forward())
    else:
      refuse(handler)

  return act


def contents(exchange):
  return {key: exchange.get(key).value for key in exchange.list("")}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_operations_outlast_what_goes_wrong(
  monkeypatch, exchange, proxy, fault
):
  monkeypatch.setattr(requests, "_BACKOFF_MIN_S", 0.004)
  for operation, result, after, request in OPERATIONS:
    exchange.put("x", b"old")
    told = proxy.inject(FAULTS[fault], request, times=2)
    assert operation(exchange) == result
    # What ends with the headers is whole when the connection breaks.
    assert 1 <= told.hits <= 2
    proxy.lift(told)
    assert contents(exchange) == after
    exchange.delete("y")


@pytest.mark.parametrize("connection", ["new", "used"])
def test_a_write_whose_reply_was_lost_is_ours(exchange, proxy, connection):
  """On a used connection libcurl itself sends the request a second time."""
  first = exchange.compare_and_swap("k", b"1", None)
  if connection == "new":
    told = proxy.inject(s3.reset_in_body, "GET", times=1)
    exchange.get("k")
    assert told.hits == 1
  told = proxy.inject(s3.lose_reply, "PUT", times=1)
  second = exchange.compare_and_swap("k", b"2", first)
  assert told.hits == 1
  assert second and exchange.get("k") == (b"2", second)
  told = proxy.inject(s3.lose_reply, "PUT", times=1)
  assert exchange.put_if_absent("new", b"mine") and told.hits == 1


def test_what_somebody_else_wrote_meanwhile_is_not_ours(exchange, proxy):
  url = exchange.url.replace(str(proxy.port), str(proxy.target))
  rival = TensorStoreExchange(url)

  def overtaken(handler):
    rival.put("k", b"theirs")
    s3.reset(handler)

  told = proxy.inject(overtaken, "PUT .*/k", times=1)
  assert not exchange.put_if_absent("k", b"mine")
  assert told.hits == 1 and exchange.get("k").value == b"theirs"
  proxy.inject(overtaken, "PUT .*/k", times=1)
  old = exchange.get("k").generation
  assert exchange.compare_and_swap("k", b"mine", old) is None
  assert exchange.get("k").value == b"theirs"


def test_a_server_that_never_replies_is_given_up(proxy):
  url = stores.new_s3_url(port=proxy.port)
  exchange = TensorStoreExchange(url, deadline_s=0.5)
  told = proxy.inject(hang, times=1)
  with pytest.raises(ExchangeError, match="get of 'k' .* no reply"):
    exchange.get("k")
  assert told.hits == 1
  assert exchange.get("k") is None


STALLED = """
import sys
from ddiloco.store.exchange import TensorStoreExchange
exchange = TensorStoreExchange(sys.argv[1], deadline_s=60)
print(exchange.put_if_absent("k", b"mine"), exchange.get("k").value)
"""


@pytest.mark.slow
@pytest.mark.live
def test_a_connection_on_which_nothing_moves_is_tried_anew(proxy):
  """In a process of its own, which reads a shorter patience at its start."""
  url = stores.new_s3_url(port=proxy.port)
  told = proxy.inject(hang, "PUT", times=1)
  patience = {"TENSORSTORE_CURL_LOW_SPEED_TIME_SECONDS": "1"}
  assert processes.run_python(STALLED, url, env=patience) == "True b'mine'\n"
  assert told.hits == 1


# --- Refusals -----------------------------------------------------------------


def test_a_refusal_is_reported_at_once_and_in_words(exchange, proxy):
  told = proxy.inject(s3.error(403, "AccessDenied"))
  with pytest.raises(ExchangeRefused) as caught:
    exchange.put("k", b"v")
  # Once more with fresh credentials: they may have been replaced.
  assert told.hits == 2
  text = str(caught.value)
  assert "put of 'k'" in text and "AccessDenied: as told (HTTP 403)" in text
  assert "<Error>" not in text and "\n" not in text


def test_fresh_credentials_replace_expired_ones(monkeypatch, tmp_path, proxy):
  file = tmp_path / ".aws" / "credentials"
  file.parent.mkdir()

  def write(key):
    file.write_text(
      f"[default]\naws_access_key_id={key}\naws_secret_access_key=secret\n"
    )

  for name in s3.CREDENTIALS:
    monkeypatch.delenv(name)
  monkeypatch.setenv("HOME", str(tmp_path))
  write("OLD")
  url = stores.new_s3_url(port=proxy.port)
  exchange = TensorStoreExchange(url, deadline_s=DEADLINE_S)
  only_old = proxy.inject(expired("OLD"))
  exchange.put("k", b"1")
  assert only_old.hits == 1
  proxy.lift(only_old)
  only_new = proxy.inject(expired("NEW"))

  def refresh():
    while only_new.hits < 3:
      time.sleep(0.01)  # Other threads' requests give no signal.
    write("NEW")

  refresher = threading.Thread(target=refresh)
  refresher.start()
  exchange.put("k", b"2")
  refresher.join()
  assert only_new.hits >= 4
  before = only_new.hits
  assert exchange.get("k").value == b"2"
  assert only_new.hits == before + 1, "the fresh ones are kept"


def test_expired_credentials_that_stay_are_named(proxy):
  url = stores.new_s3_url(port=proxy.port)
  exchange = TensorStoreExchange(url, deadline_s=0.5)
  told = proxy.inject(expired("nobody"))
  with pytest.raises(ExchangeError, match="ExpiredToken: as told"):
    exchange.put("k", b"")
  assert 3 <= told.hits < 100, "tried again, and with back-off"


def test_an_interrupt_ends_the_back_off(proxy):
  url = stores.new_s3_url(port=proxy.port)
  interrupt = threading.Event()
  interrupt.set()
  exchange = TensorStoreExchange(url, deadline_s=3600, interrupt=interrupt)
  exchange.put("k", b"v")
  proxy.inject(FAULTS["slow_down"])
  with pytest.raises(ExchangeError, match="after 1 tries .*interrupted"):
    exchange.get("k")


@pytest.mark.parametrize(
  "operation",
  [
    lambda e: e.put("k", b""),
    lambda e: e.put_if_absent("k", b""),
    lambda e: e.compare_and_swap("k", b"", e.seen),
    lambda e: e.compare_and_swap("k", b"", None),
    lambda e: e.list(""),
    lambda e: e.delete_prefix("k"),
  ],
)
def test_a_bucket_that_is_gone_is_no_lost_race(operation):
  bucket = stores.s3_server().new_bucket()
  exchange = TensorStoreExchange(stores.s3_server().url(bucket))
  exchange.seen = exchange.compare_and_swap("k", b"", None)
  exchange.delete("k")
  stores.s3_server().request("DELETE", bucket)
  with pytest.raises(ExchangeRefused, match="NoSuchBucket.* cannot help"):
    operation(exchange)


# --- Memory -------------------------------------------------------------------

CYCLES = """
import os, sys
from ddiloco.store.exchange import TensorStoreExchange
exchange = TensorStoreExchange(sys.argv[1])
value = os.urandom(256 << 10)
def resident():
  with open("/proc/self/statm") as file:
    return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
for i in range(600):
  exchange.put(f"a/{i}", value)
  assert exchange.get(f"a/{i}").value == value
  exchange.delete(f"a/{i}")
  if i == 99:
    before = resident()
print(resident() - before)
"""


@pytest.mark.live
@pytest.mark.soak
@pytest.mark.long
def test_memory_stays_flat_over_many_cycles():
  """500 cycles of 256 KiB: 125 MiB, if a copy of each were kept."""
  grown = int(processes.run_python(CYCLES, stores.new_s3_url(), env={}))
  assert grown < 24 << 20, f"{grown >> 20} MiB more"


# --- Addresses ----------------------------------------------------------------


def test_prefixes_of_a_bucket_are_apart():
  bucket = stores.s3_server().new_bucket()
  one, two, root = (
    TensorStoreExchange(stores.s3_server().url(bucket, prefix))
    for prefix in ("a", "a%20b/", "")
  )
  one.put("k", b"1")
  two.put("k", b"2")
  assert (one.list(""), two.list("")) == (["k"], ["k"])
  assert root.list("") == ["a/k"], "a name with a space is no key of ours"
  one.delete_prefix("k")
  assert two.get("k").value == b"2"


@pytest.mark.parametrize(
  "options, message",
  [
    ("endpont=http://x", "unknown option 'endpont'. Did you mean endpoint?"),
    ("access_key=AKIA", "It takes endpoint and region.*AWS_ACCESS_KEY_ID"),
    ("endpoint=", "endpoint is empty"),
    ("endpoint=host:9000", r"http\(s\)://host"),
    ("endpoint=ftp://host", r"http\(s\)://host"),
    ("endpoint=http://me:pw@host", "holds a user name.*AWS_ACCESS_KEY_ID"),
    ("region=", "region is empty"),
  ],
)
def test_bad_options_name_the_remedy_and_no_secret(options, message):
  with pytest.raises(ConfigError, match=f"--exchange: .*{message}") as caught:
    exchanges.open_exchange(f"s3://bucket/run?{options}")
  assert "pw" not in str(caught.value) and "AKIA=" not in str(caught.value)
