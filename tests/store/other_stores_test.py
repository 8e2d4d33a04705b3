"""The documented replies of other S3 services, from a proxy on loopback."""

import re

import pytest

from ddiloco.checks.chaos import s3
from ddiloco.config import ConfigError, LiveConfig
from ddiloco.live.run import exchanges
from ddiloco.store import errors, opening
from ddiloco.store.exchange import TensorStoreExchange
from ddiloco.store.interface import ExchangeError, ExchangeRefused
from tests.store import stores

DISCONNECT = s3.error(400, "ClientDisconnect")


@pytest.fixture
def proxy():
  with s3.proxy_of(stores.s3_server().port) as proxy:
    yield proxy


@pytest.fixture
def url(proxy):
  return stores.new_s3_url(port=proxy.port)


def check(url):
  exchanges.check_exchange(exchanges.open_exchange(url), LiveConfig())


def refusal_of(url):
  with pytest.raises(ConfigError) as caught:
    check(url)
  assert errors.is_user_error(caught.value)
  return str(caught.value)


def test_backblaze_is_refused_for_its_lack_of_conditional_writes(proxy, url):
  told = proxy.inject(s3.error(501, "NotImplemented"), "PUT")
  assert "does not support conditional writes" in refusal_of(url)
  assert told.hits
  with pytest.raises(ExchangeRefused) as caught:
    TensorStoreExchange(url).put("k", b"")
  assert "conditional" not in str(caught.value)


def test_hugging_face_is_refused_for_its_redirects(proxy, url):
  def redirect(handler):
    reply = handler.forward()
    edge = [("Location", "http://127.0.0.1:9/k?Signature=SECRET")]
    handler.send(*((302, edge, b"") if reply[0] < 300 else reply))

  proxy.inject(redirect, r"GET [^?]*$")
  text = refusal_of(url)
  assert "(HTTP 302)" in text and "TensorStore does not follow" in text
  assert "SECRET" not in text
  assert TensorStoreExchange(url).list("") == []


def serve_virtual_hosts(proxy, refuse):
  """Accepts only BUCKET.localhost, which libcurl resolves by itself."""

  def act(handler):
    if ".localhost" in handler.headers["host"]:
      handler.send(*handler.forward())
    else:
      refuse(handler)

  return proxy.inject(act)


@pytest.mark.parametrize(
  "status, code", [(400, "PathStyleRequestNotAllowed"), (403, "AccessDenied")]
)
def test_a_refusal_of_path_style_names_a_url_that_works(
  proxy, url, status, code
):
  serve_virtual_hosts(proxy, s3.error(status, code))
  text = refusal_of(url.replace("127.0.0.1", "localhost"))
  (advised,) = re.findall(r"in its host name.* '(s3:///run\?.*)'", text)
  check(advised)
  TensorStoreExchange(advised).put("k", b"v")
  direct = url.replace(f":{proxy.port}", f":{proxy.target}")
  assert TensorStoreExchange(direct).get("k").value == b"v"


def test_a_server_without_a_host_name_gets_the_general_form(proxy, url):
  proxy.inject(s3.error(400, "PathStyleRequestNotAllowed"))
  assert "'s3:///PREFIX?endpoint=https://BUCKET.HOST'" in refusal_of(url)


def test_a_profile_with_virtual_addressing_works(
  proxy, url, tmp_path, monkeypatch
):
  refuse = s3.error(400, "PathStyleRequestNotAllowed")
  told = serve_virtual_hosts(proxy, refuse)
  config = tmp_path / "config"
  config.write_text("[default]\ns3 =\n  addressing_style = virtual\n")
  for name in "AWS_PROFILE", "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS":
    monkeypatch.delenv(name, raising=False)
  monkeypatch.setenv("AWS_CONFIG_FILE", str(config))
  monkeypatch.setenv("AWS_ENDPOINT_URL_S3", f"http://localhost:{proxy.port}")
  check(url.partition("?")[0])
  assert told.hits


def test_a_wrong_region_is_named(proxy, url):
  proxy.inject(s3.error(400, "AuthorizationHeaderMalformed"))
  assert "Set region=NAME in the URL" in refusal_of(url)


@pytest.mark.parametrize(
  "code", ["ClientDisconnect", "IncompleteBody", "BadDigest", "ExpiredRequest"]
)
def test_s3_errors_that_r2_may_send_once_are_retried(proxy, url, code):
  exchange = TensorStoreExchange(url)
  told = proxy.inject(s3.error(400, code), "PUT", times=2)
  assert exchange.put_if_absent("k", b"v") and told.hits == 2
  assert exchange.get("k").value == b"v"


def test_an_s3_write_that_arrived_despite_its_error_is_ours(proxy, url):
  def write_and_fail(handler):
    assert handler.forward()[0] == 200
    DISCONNECT(handler)

  exchange = TensorStoreExchange(url)
  told = proxy.inject(write_and_fail, "PUT", times=1)
  first = exchange.compare_and_swap("k", b"1", None)
  assert told.hits == 1 and exchange.get("k") == (b"1", first)
  told = proxy.inject(write_and_fail, "PUT", times=1)
  second = exchange.compare_and_swap("k", b"2", first)
  assert told.hits == 1 and exchange.get("k") == (b"2", second)


def test_a_repeated_s3_write_keeps_its_condition(proxy, url):
  exchange = TensorStoreExchange(url)
  rival = TensorStoreExchange(url.replace(f":{proxy.port}", f":{proxy.target}"))

  def lose_race_and_fail(handler):
    rival.put("k", b"theirs")
    DISCONNECT(handler)

  for _ in range(2):  # first to create the object, and then to replace it
    old = exchange.get("k")
    told = proxy.inject(lose_race_and_fail, "PUT", times=1)
    swapped = exchange.compare_and_swap("k", b"mine", old and old.generation)
    assert told.hits == 1 and swapped is None
    assert exchange.get("k").value == b"theirs"


def test_the_retries_end_at_the_deadline_as_an_outage(proxy, url):
  told = proxy.inject(DISCONNECT)
  with pytest.raises(ExchangeError) as caught:
    TensorStoreExchange(url, deadline_s=0.5).put("k", b"v")
  assert errors.is_outage(caught.value) and told.hits < 100
  # Tokens are read without the exchange.
  with pytest.raises(ValueError, match="ClientDisconnect") as caught:
    opening.open_store(url).read("k").result()
  assert errors.is_outage(caught.value)


def test_other_bad_requests_are_not_retried(proxy, url):
  told = proxy.inject(s3.error(400, "InvalidObjectName"))
  with pytest.raises(ExchangeRefused, match=r"retrying cannot help\)$"):
    TensorStoreExchange(url).get("k")
  assert told.hits == 1
