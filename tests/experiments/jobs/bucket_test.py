"""A study whose output is a bucket. `make test-s3` uses a real S3 server."""

import contextlib
import json
import shutil
import time

import jax
import numpy as np
import pytest

import ddiloco
from ddiloco.checks.chaos import s3
from ddiloco.store import opening
from experiments._runner import catalogue
from experiments._runner.output import bucket, places
from experiments._runner.paper import index
from tests.experiments.jobs.users import User
from tests.live import processes
from tests.store import stores

pytestmark = pytest.mark.slow

# The last run starts from the first one. The second waits while `hold` exists.
STUDY = """
from experiments.study import Study
keys = {"variant": "data_parallel", "model.preset": "dense_tiny",
  "model.layers": 1, "eval.sequences": 8, "stop.rounds": 3, "data.path": "text"}
grid = {"kind": {"first, é": keys, "held": keys | {"data.source": "held:read"},
  "then": keys | {"then": keys}}}
STUDY = Study("", grid, [], config="quickstart", tokens=(0,), seeds=1,
  timeline_s=(0, 10))
"""
HELD = """
import multiprocessing, os, time
from ddiloco.lm import corpus

def read(config):
  while multiprocessing.parent_process() and os.path.exists("hold"):
    time.sleep(0.05)
  return corpus.open_data(config.with_keys("data", source="files"), None)
"""


@pytest.fixture(autouse=True)
def use_own_cache(tmp_path, monkeypatch):
  monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def read(url, name):
  result = opening.open_store(url).read(name).result()
  return result.value if result.state == "value" else None


def list_names(url):
  return {x.decode() for x in opening.open_store(url).list().result()}


def below(url, path):
  address, mark, query = url.partition("?")
  return f"{address.rstrip('/')}/{path}{mark}{query}"


def set_up_machine(disk):
  disk.mkdir()
  user = User(disk)
  user.environment["XDG_CACHE_HOME"] = str(disk / "cache")
  user.write("idea/study.py", STUDY)
  user.write("held.py", HELD)
  for i in range(20):
    user.write(f"text/{i}.txt", " ".join(str(i * j) for j in range(400)))
  return user


@pytest.mark.soak
def test_a_study_in_s3_survives_a_kill_and_the_loss_of_its_disk(tmp_path):
  url = stores.new_s3_url()
  flags = f"--output={url}", "--jobs=1"
  user = set_up_machine(tmp_path / "old")
  user.write("hold", "")
  with user.start("study", "idea/study.py", *flags) as process:
    try:
      processes.wait_for(
        "a page", lambda: process.poll() is not None or read(url, "study.md")
      )
      processes.wait_for("results", lambda: read(url, "study.json"))
    finally:
      process.kill()
    said = process.communicate()[1]  # The jobs hold the pipe until they end.
  assert process.returncode == -9, said
  (before,) = json.loads(read(url, "study.json"))["runs"]
  facts = read(url, "runs/first,_é.0/study.json")
  assert facts and not read(url, "runs/held.0/study.json")
  shutil.rmtree(tmp_path / "old")

  user = set_up_machine(tmp_path / "new")
  assert "2 of 3 runs to do" in user.study(*flags)
  first, _, then = json.loads(read(url, "study.json"))["runs"]
  assert first == before and first["timeline"]
  assert read(url, "runs/first,_é.0/study.json") == facts
  assert f"| {then['loss']:.4f} |" in read(url, "study.md").decode()
  # It has started from the model that the lost machine had trained.
  assert not any("/before/" in name for name in list_names(url))
  summary = json.loads(read(url, "runs/then.0/summary.json"))
  assert summary["eval"]["initial_loss"] == first["loss"] > then["loss"]
  assert not list(tmp_path.glob("new/cache/ddiloco-studies/*/"))
  assert not list(user.folder.glob("s3:*"))
  params = ddiloco.load_params(below(url, "runs/then.0/exchange"))
  assert all(np.isfinite(x).all() for x in jax.tree.leaves(params))


def finish(output, name, **files):
  """Writes what a job leaves of a run."""
  workdir = output.folder / "runs" / name
  facts = json.dumps({"told": name, "seed": 0})
  files |= {"summary.json": "{}", "study.json": facts}
  workdir.mkdir(parents=True)
  for file, text in files.items():
    (workdir / file).write_text(text)
  return workdir


@pytest.mark.parametrize("kind", ["s3", "gs"])
def test_a_saved_run_leaves_the_disk_and_can_come_back(kind, tmp_path):
  url = stores.new_url(kind, tmp_path)
  # An upload that was cut short has left this.
  opening.open_store(url).write("runs/a.0/stale", b"x").result()
  with places.open_output(url) as output:
    a, b = (finish(output, x, model=x) for x in ("a.0", "b.0"))
    output.save({("b.0", 0)})
    assert not (a / "model").exists() and (b / "model").exists()
  assert not output.folder.exists() and not read(url, "runs/a.0/stale")
  opening.open_store(url).write("runs/b.0/study.json", None).result()
  with places.open_output(url) as output:
    assert (a / "summary.json").exists() and not b.exists()
    output.fetch(a)
    assert (a / "model").read_text() == "a.0"
  message = places.translate_paths(f"see {a}", url)
  assert message == f"see {url.partition('?')[0].rstrip('/')}/runs/a.0"


def test_a_study_leaves_the_users_files_in_a_bucket_alone():
  url = stores.new_s3_url()
  store = opening.open_store(url)
  for name in "idea.md", "paper.md", "runs/a.0/exchange/lease":
    store[name] = b"mine"
  with places.open_output(url) as output:
    with pytest.raises(ValueError, match="holds idea.md, runs/, which no"):
      places.refuse_foreign(output, "idea", url)
  del store["runs/a.0/exchange/lease"]
  with places.open_output(url) as output:
    places.refuse_foreign(output, "precision", url)
    finish(output, "a.0")
    for name in "precision.json", "precision.md":
      shutil.copy(catalogue.RESULTS / name, output.folder)
    output.save()
  with places.open_output(url) as output:
    places.refuse_foreign(output, "precision", url)
    with pytest.raises(ValueError, match="holds paper.md, which no"):
      places.refuse_foreign(output, "paper", url)
    store["paper.md"] = index.render().encode()
    places.refuse_foreign(output, "paper", url)


def test_a_run_that_s3_has_refused_is_uploaded_later(monkeypatch, capsys):
  url = stores.new_s3_url()
  write = bucket.RawObjects.write

  def fail_at_the_model(self, name, data, **options):
    if name.endswith("model"):
      raise bucket.ExchangeError("no reply")
    return write(self, name, data, **options)

  with monkeypatch.context() as patch, places.open_output(url) as output:
    patch.setattr(bucket.RawObjects, "write", fail_at_the_model)
    finish(output, "a.0", model="weights")
    output.save(may_wait=True)
    assert "warning: no reply" in capsys.readouterr().err
    with pytest.raises(RuntimeError, match=r"1 finished run\(s\) wait in"):
      output.save()
  assert not read(url, "runs/a.0/study.json")
  with places.open_output(url) as output:
    output.save()
  assert read(url, "runs/a.0/study.json")
  assert read(url, "runs/a.0/model") == b"weights"


def test_the_newest_command_takes_over_a_folder_in_s3(tmp_path, monkeypatch):
  url = stores.new_s3_url()
  with places.open_output(url) as old:
    old.save()
    with pytest.raises(ValueError, match="another command is running"):
      contextlib.ExitStack().enter_context(places.open_output(url))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "other machine"))
    with places.open_output(url) as new:
      new.save()
    finish(old, "a.0")
    with pytest.raises(RuntimeError, match="another command has taken over"):
      old.save(may_wait=True)
  assert not read(url, "runs/a.0/study.json")


def test_a_command_that_is_replaced_in_an_upload_finishes_no_run(monkeypatch):
  url = stores.new_s3_url()
  write = bucket.RawObjects.write

  def take_over_at_the_model(self, name, data, **options):
    if name.endswith("model"):
      write(self, "runs/.command", lambda: b"another machine")
    return write(self, name, data, **options)

  monkeypatch.setattr(bucket.RawObjects, "write", take_over_at_the_model)
  with places.open_output(url) as output:
    finish(output, "a.0", model="weights")
    with pytest.raises(RuntimeError, match="another command has taken over"):
      output.save()
  assert read(url, "runs/a.0/model") and not read(url, "runs/a.0/study.json")


def test_a_large_object_may_take_longer_than_a_request(monkeypatch):
  server, model = stores.s3_server(), "w" * 1000
  monkeypatch.setattr(bucket, "_BYTES_A_DEADLINE", 1)
  with s3.proxy_of(server.port) as proxy:
    url = server.url(server.new_bucket(), port=proxy.port)
    with places.open_output(url) as output:
      output._store.deadline_s = 0.1

      def delay(handler):
        time.sleep(0.5)
        s3.error(503, "SlowDown")(handler)

      slow = proxy.inject(delay, "PUT .*/model", times=1)
      finish(output, "a.0", model=model)
      output._upload("runs/a.0/model")
    assert slow.hits and read(url, "runs/a.0/model") == model.encode()


def test_a_bucket_that_s3_lacks_is_refused():
  url = stores.new_s3_url().replace("://", "://absent-", 1)
  with pytest.raises(ValueError, match="--output cannot be (read|written)"):
    with places.open_output(url) as output:
      output.save()


@pytest.mark.parametrize(
  "url",
  "gs:/b/x gs:b s3:/b/x GS://b/x gcs://b/x az://b/x memory://x hf://a/b "
  "file://relative s3://b/x?secret=1 gs://".split(),
)
def test_no_other_url_becomes_a_folder(url, tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  with pytest.raises(ValueError, match="--output"), places.open_output(url):
    pass
  assert {x.name for x in tmp_path.iterdir()} <= {"cache"}


def test_a_folder_may_have_a_colon_or_be_a_file_url(tmp_path):
  for name in "runs/12:30", "try:2", "./gs://b":
    assert places.find_folder(name).match(name)
  assert places.find_folder((tmp_path / "a b").as_uri()) == tmp_path / "a b"
