"""What a run relies on, tried on stores that keep it and on others."""

import pytest

from ddiloco.config import ConfigError, LiveConfig
from ddiloco.live.run import exchanges
from ddiloco.store import checking
from ddiloco.store.exchange import TensorStoreExchange
from ddiloco.store.interface import ExchangeRefused
from tests.store import stores


@pytest.mark.parametrize("kind", ["memory", "file", "lockfile", "s3", "gs"])
def test_stores_that_keep_conditions_pass_and_stay_as_they_were(kind, tmp_path):
  url = stores.new_url(kind, tmp_path / "exchange")
  locking = {"file_locking": kind} if kind == "lockfile" else {}
  one, other = (TensorStoreExchange(url, **locking) for _ in range(2))
  assert checking.fault_of(one, other) == ""
  assert one.list("") == []
  if (tmp_path / "exchange").exists():
    assert list((tmp_path / "exchange").iterdir()) == []


class _Bad:
  """Passes everything on, but for one method that does something else."""

  def __init__(self, store, name, instead):
    self._store, self._name, self._instead = store, name, instead

  def __getattr__(self, name):
    if name == self._name:
      return lambda *args, **options: self._instead(self._store, *args)
    return getattr(self._store, name)


def overwrite(store, key, value, generation=None, durable=True):
  store.put(key, value)
  return store.get(key).generation


BAD = {
  "created again": ("put_if_absent", overwrite),
  "2 won": ("put_if_absent", lambda store, key, value: value != b"late"),
  "could not be created": ("compare_and_swap", lambda *args: None),
  "an outdated generation": ("compare_and_swap", overwrite),
  "lacked": ("list", lambda store, prefix: []),
  "still there": ("delete", lambda store, key: None),
}


@pytest.mark.parametrize("fault", BAD)
def test_every_broken_promise_is_named(fault, tmp_path):
  store = TensorStoreExchange(str(tmp_path / "exchange"))
  bad = _Bad(store, *BAD[fault])
  assert fault in checking.fault_of(bad, bad)
  assert store.list("") == []


def test_a_store_that_ignores_conditions_is_refused(monkeypatch):
  monkeypatch.setattr(TensorStoreExchange, "put_if_absent", overwrite)
  store = TensorStoreExchange("memory://ignores")
  with pytest.raises(ConfigError, match="not safe.*created again.*conditional"):
    exchanges.check_exchange(store, LiveConfig())
  assert store.list("") == []


def test_a_store_that_lists_late_gets_its_own_remedy(monkeypatch):
  monkeypatch.setattr(TensorStoreExchange, "list", lambda *_: [])
  with pytest.raises(ConfigError, match="shows changes late") as error:
    exchanges.check_exchange(TensorStoreExchange("memory://late"), LiveConfig())
  assert "conditional" not in str(error.value)


@pytest.mark.parametrize(
  "locking, remedy",
  [("os", "file_locking=lockfile, or"), ("lockfile", "or a bucket")],
)
def test_a_file_system_without_locks_names_what_to_try(
  monkeypatch, tmp_path, locking, remedy
):
  def fault_of(one, other):
    raise ExchangeRefused(
      'UNIMPLEMENTED: Failed to acquire lock on file: "k.__lock" '
      "[os_error_code='38']"
    )

  monkeypatch.setattr(checking, "fault_of", fault_of)
  with pytest.raises(ConfigError, match=f"cannot be locked.*{remedy}"):
    exchanges.check_exchange(
      exchanges.open_exchange(str(tmp_path)), LiveConfig(file_locking=locking)
    )
