"""Outages are told from wrong names and missing rights, and end by themselves.

The servers are real, and a proxy on loopback makes them fail.
"""

import asyncio
import os
import pathlib
import re
import time
import types

import gcsfs
import jax
import jax.numpy as jnp
import pytest
import tensorstore as ts
from huggingface_hub import constants
from huggingface_hub.utils import _http

from ddiloco.checks.chaos import s3
from ddiloco.config import ConfigError, LiveConfig
from ddiloco.live.checkpoint import Checkpoints
from ddiloco.live.run import exchanges, stored_run, workdir
from ddiloco.lm import hub as hub_lib
from ddiloco.lm.text import listing
from ddiloco.lm.tokens import manifest
from ddiloco.store import errors, opening
from tests.lm.text.hub_test import hub_fixture  # noqa: F401
from tests.store import stores

OUTAGES = {
  "503": s3.error(503, "SlowDown"),
  "502": s3.error(502, "BadGateway"),
  "429": s3.error(429, "TooManyRequests"),
  "reset": s3.reset,
}
FAULTS = OUTAGES | {"403": s3.error(403, "AccessDenied")}


def check(proxy, fault, action, fits=""):
  """Fails an action; returns its result after the server has recovered."""
  injected = proxy.inject(FAULTS[fault], fits)
  with pytest.raises(ConfigError) as raised:
    action()
  assert injected.hits
  assert errors.is_outage(raised.value) == (fault in OUTAGES), raised.value
  assert errors.is_user_error(raised.value) == (fault not in OUTAGES)
  proxy.lift(injected)
  return action()


@pytest.fixture(name="s3")
def s3_fixture():
  with s3.proxy_of(stores.s3_server().port) as proxy:
    yield proxy


@pytest.fixture(name="gcs")
def gcs_fixture(monkeypatch):
  """A proxy for gcsfs, which repeats its requests without waiting."""
  hurried = vars(asyncio) | {"sleep": lambda _: asyncio.sleep(0)}
  monkeypatch.setattr(gcsfs.retry, "asyncio", types.SimpleNamespace(**hurried))
  with s3.proxy_of(stores.gcs_port()) as proxy:
    url = f"http://127.0.0.1:{proxy.port}"
    monkeypatch.setenv("STORAGE_EMULATOR_HOST", url)
    yield proxy


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_the_exchange(s3, fault):
  url, live = stores.new_s3_url(s3.port), LiveConfig()
  exchange = exchanges.open_exchange(url, deadline_s=1.0)
  assert not check(s3, fault, lambda: stored_run.has_run(exchange))
  if fault in ("503", "403"):
    check(s3, fault, lambda: exchanges.check_releases(exchange))
  if fault == "403":
    check(s3, fault, lambda: exchanges.check_exchange(exchange, live), "^PUT")


@pytest.mark.parametrize("fault", FAULTS)
def test_a_manifest_of_tokens(s3, fault, monkeypatch):
  hurried = ts.Context({"s3_request_retries": {"max_retries": 0}})
  monkeypatch.setattr(
    opening,
    "open_store",
    lambda url: opening.open_specs(opening.make_spec(url), parent=hurried)[0],
  )
  folder = manifest.Folder(stores.new_s3_url(s3.port))
  corpus = manifest.Parted(manifest.VERSION, 2, {})
  check(s3, fault, lambda: folder.write(corpus))
  assert check(s3, fault, folder.read) == corpus


@pytest.mark.parametrize("fault", FAULTS)
def test_documents_in_a_bucket(gcs, fault):
  url = stores.new_gs_url()
  opening.open_store(url)["a.txt"] = b"text"
  assert not check(gcs, fault, lambda: listing.has_tokens(url))


@pytest.mark.parametrize("fault", FAULTS)
def test_the_hub(hub, fault, monkeypatch):
  hurried = types.SimpleNamespace(**vars(time) | {"sleep": lambda _: None})
  monkeypatch.setattr(_http, "time", hurried)
  with s3.proxy_of(hub.server_port) as proxy:
    for name in "ENDPOINT", "HUGGINGFACE_CO_URL_TEMPLATE":
      direct = getattr(constants, name)
      proxied = direct.replace(str(hub.server_port), str(proxy.port))
      monkeypatch.setattr(constants, name, proxied)
    check(proxy, fault, lambda: hub_lib.config_folder("owner/tiny"))
    # A file that a model need not have is not taken to be absent.
    folder = check(
      proxy, fault, lambda: hub_lib.folder("owner/tiny"), "tokenizer.json"
    )
  assert (folder / "tokenizer.json").exists()


@pytest.mark.parametrize("name", ["owner/typo", "owner/gated", "owner/tiny@v9"])
@pytest.mark.parametrize("offline", [False, True])
def test_what_only_the_user_can_mend(hub, name, offline, monkeypatch):
  monkeypatch.setattr(constants, "HF_HUB_OFFLINE", offline)
  with pytest.raises(ConfigError) as raised:
    hub_lib.folder(name)
  assert errors.is_user_error(raised.value)


def test_a_checkpoint_that_is_unavailable_is_not_deleted(gcs, tmp_path):
  live = LiveConfig(checkpoints=stores.new_gs_url())
  folder = workdir.checkpoints_of(live, tmp_path, 0)
  state = {"w": jnp.arange(4.0)}
  checkpoints = check(gcs, "503", lambda: Checkpoints(folder))
  assert checkpoints.save(state, {"next_sample": 1}) is None
  restored = check(gcs, "503", lambda: checkpoints.restore(state))
  assert restored.position == {"next_sample": 1}

  away = gcs.inject(OUTAGES["503"])
  assert "503" in checkpoints.save(state, {"next_sample": 2})
  gcs.lift(away)
  assert checkpoints.save(state, {"next_sample": 3}) is None
  checkpoints.close()
  assert sorted(path.name for path in folder.iterdir()) == ["1", "3"]


def test_an_outage_is_recognized_in_the_report_of_another_process():
  error = ConfigError("the data cannot be read")
  error.__cause__ = ConnectionResetError()
  assert errors.is_outage(ConfigError(f"process 1: {errors.explain(error)}"))
  error.__cause__ = PermissionError()
  assert errors.explain(error) == "the data cannot be read"


def test_the_stall_limit_of_jax_gives_way_but_a_users_does_not(monkeypatch):
  source = pathlib.Path(jax.__file__).parent / "_src/cloud_tpu_init.py"
  pattern = r"setdefault\(.(TENSORSTORE_CURL\w+)., .(\d+).\)"
  of_jax = dict(re.findall(pattern, source.read_text()))
  seconds = "TENSORSTORE_CURL_LOW_SPEED_TIME_SECONDS"
  assert of_jax[seconds] != "10"
  for given, expected in (of_jax, "10"), (of_jax | {seconds: "45"}, "45"):
    for name, value in given.items():
      monkeypatch.setenv(name, value)
    opening.open_store("memory://stalls")
    assert os.environ[seconds] == expected
