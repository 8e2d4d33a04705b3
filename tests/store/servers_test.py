"""A run uses the configured S3 server, says so, and keeps a stored run's."""

import json
import logging
import os
import pathlib
import tarfile

import pytest

from ddiloco.config import Config, ConfigError, LiveConfig
from ddiloco.live import log
from ddiloco.live.run import exchanges, resolving, workdir
from ddiloco.report import workdir as workdir_lib
from ddiloco.store import aws, settings
from tests.store import stores

STORED = pathlib.Path(__file__).parents[1] / "formats/stored"
NOWHERE = "http://127.0.0.1:9"
ON_AMAZON = "s3://runs/first?endpoint=https://s3.amazonaws.com"


@pytest.fixture(autouse=True)
def lines(monkeypatch):
  """What has been logged at the level INFO, by a process that is new."""
  said = []
  monkeypatch.setattr(log.logger, "info", lambda *x: said.append(x[0] % x[1:]))
  monkeypatch.setattr(settings, "_reported_endpoints", set())
  settings._warn_once.cache_clear()
  for name in "ENDPOINT_URL_S3", "IGNORE_CONFIGURED_ENDPOINT_URLS", "PROFILE":
    monkeypatch.delenv(f"AWS_{name}", raising=False)
  for name in "AWS_REGION", "AWS_DEFAULT_REGION":
    monkeypatch.delenv(name, raising=False)
  monkeypatch.setenv("AWS_ENDPOINT_URL", NOWHERE)
  level = log.logger.level
  log.logger.setLevel(logging.INFO)
  yield said
  log.logger.setLevel(level)


@pytest.fixture
def place(monkeypatch):
  """A URL without options, and the server that AWS_ENDPOINT_URL names."""
  url, endpoint = stores.new_s3_url().split("?endpoint=")
  monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint)
  return url, endpoint


def write_config(folder, format):
  folder.mkdir(parents=True, exist_ok=True)
  config = Config().with_keys("stop", rounds=100)
  resolving.settle_config(folder, config, started=False)
  path = folder / "config.json"
  path.write_text(json.dumps(json.loads(path.read_text()) | {"format": format}))


def test_s3_requests_go_to_the_server_of_the_variable(place, lines):
  url, endpoint = place
  exchange = exchanges.open_exchange(url)
  assert exchange.url == f"{url}?endpoint={endpoint}"
  exchange.put("k", b"v")
  assert exchanges.open_exchange(exchange.url).get("k").value == b"v"
  assert lines == [f"the S3 server is {endpoint}, from AWS_ENDPOINT_URL"]


def test_a_profile_gives_the_s3_server_and_its_credentials(
  place, lines, monkeypatch, tmp_path
):
  url, endpoint = place
  key = os.environ["AWS_ACCESS_KEY_ID"]
  secret = os.environ["AWS_SECRET_ACCESS_KEY"]
  (tmp_path / "config").write_text(
    "[profile mine]\nservices = own\nregion = auto\n"
    f"aws_access_key_id = {key}\naws_secret_access_key = {secret}\n"
    f"[services own]\ns3 =\n  endpoint_url = {endpoint}\n"
  )
  for name in "ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "ENDPOINT_URL":
    monkeypatch.delenv(f"AWS_{name}")
  monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
  monkeypatch.setenv("AWS_PROFILE", "mine")
  exchange = exchanges.open_exchange(url)
  assert exchange.url == f"{url}?endpoint={endpoint}&region=auto"
  exchanges.check_exchange(exchange, LiveConfig())
  source = f"endpoint_url of [services own] in {tmp_path}/config"
  assert lines == [f"the S3 server is {endpoint}, from {source}"]


def test_a_malformed_setting_is_refused(monkeypatch):
  monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "127.0.0.1:9")
  with pytest.raises(ConfigError, match="another server.*AWS_ENDPOINT_URL_S3"):
    exchanges.open_exchange("s3://runs/first")
  exchanges.open_exchange(f"s3://runs/first?endpoint={NOWHERE}").close()


@pytest.mark.parametrize("options", ["", "region=eu-west-1"])
def test_a_run_of_an_earlier_release_stays_on_amazon(
  tmp_path, monkeypatch, warnings, lines, options
):
  """Only specs are compared, and nothing is opened."""
  url = f"s3://runs/first?{options}".rstrip("?")
  write_config(tmp_path, 14)
  kept = workdir.exchange_url(tmp_path, url)
  assert kept == f"{ON_AMAZON}&{options}".rstrip("&")
  assert workdir.exchange_url(tmp_path, kept) == aws.pin_server(kept) == kept
  (warning,) = warnings
  assert "stays on Amazon S3" in warning and f"endpoint={NOWHERE}" in warning
  settings.report_store(kept)
  assert lines == ["the S3 server is Amazon S3"]
  spec = aws.s3_spec(kept)
  monkeypatch.setenv("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true")
  assert spec == aws.s3_spec(url) and "endpoint" not in spec


@pytest.mark.parametrize("format", [4, 9, 10, 11, 12, 13, 14])
def test_the_workdir_of_every_earlier_release_is_recognized(tmp_path, format):
  with tarfile.open(STORED / f"format{format}.tar.gz") as archive:
    name = next(x for x in archive.getnames() if x.endswith("config.json"))
    (tmp_path / "config.json").write_bytes(archive.extractfile(name).read())
  assert workdir.exchange_url(tmp_path, "s3://runs/first") == ON_AMAZON


def test_a_resume_keeps_the_mark_of_the_earlier_release(tmp_path):
  write_config(tmp_path, 14)
  longer = workdir_lib.read_config(tmp_path).with_keys("stop", rounds=12345)
  resolving.settle_config(tmp_path, longer, started=True)
  assert workdir_lib.read_config(tmp_path).stop.rounds == 12345
  assert workdir.exchange_url(tmp_path, "s3://runs/first") == ON_AMAZON


def test_other_workdirs_leave_the_url_alone(tmp_path, warnings):
  write_config(tmp_path / "new", 15)
  write_config(tmp_path / "in_a_directory", 14)
  (tmp_path / "in_a_directory/exchange").mkdir()
  (tmp_path / "config.json").write_text('{"model_type": "llama"}')
  for name in "new", "in_a_directory", "missing", ".":
    url = workdir.exchange_url(tmp_path / name, "s3://runs/first")
    assert url == "s3://runs/first"
  assert not warnings
