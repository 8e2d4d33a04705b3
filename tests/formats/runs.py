"""Unpacks the stored runs, with or without a run key, to a disk or a bucket."""

import dataclasses
import hashlib
import hmac
import json
import pathlib
import shutil
import tarfile

import blake3

from ddiloco.live.run import exchanges
from ddiloco.store.exchange import TensorStoreExchange
from tests.store import stores

FOLDER = pathlib.Path(__file__).with_name("stored")
EXPECTED = {
  int(number): figures
  for number, figures in json.loads(
    (FOLDER / "expected.json").read_text()
  ).items()
}
SECRET = bytes(range(32))
# Every stored run was made from the quickstart's config with these flags.
TINY = (
  "--config.learners.count=2",
  "--config.model.width=16",
  "--config.model.layers=1",
  "--config.model.heads=2",
  "--config.model.kv_heads=1",
  "--config.model.head_width=8",
  "--config.model.hidden=32",
  "--config.sync.num_fragments=4",
  "--config.sync.interval_steps=4",
  "--config.sync.overlap_steps=1",
  "--config.sync.quorum_min=2",
  "--config.stop.tokens=0",
  "--config.stop.rounds=60",
  "--config.snapshot.every_rounds=16",
  "--config.live.checkpoint_every_steps=20",
  "--config.eval.sequences=64",
  "--config.faults=",
)


@dataclasses.dataclass
class Stored:
  workdir: pathlib.Path
  url: str
  key_file: pathlib.Path | None = None

  @property
  def flags(self):
    key = [f"--run_key_file={self.key_file}"] if self.key_file else []
    return (f"--workdir={self.workdir}", f"--exchange={self.url}", *key)

  def open(self):
    key = self.key_file and exchanges.read_key(str(self.key_file))
    return exchanges.open_exchange(self.url, key)

  def objects(self):
    """Every object of the exchange, as it is stored."""
    store = TensorStoreExchange(self.url)
    return {name: store.get(name).value for name in store.list("")}


def key_file(folder):
  path = folder / "key"
  path.write_bytes(SECRET)
  path.chmod(0o600)
  return path


def framed(number, kind, body):
  """Frames JSON as the release of a format did, without our own code."""
  covered = body if number < 11 else b"%d\n" % number + body
  digest = hashlib.sha256(covered).hexdigest()
  return f"ddiloco {number} {kind} {len(body)} {digest}\n".encode() + body


def sealed(number, name, value):
  """Seals an object as the release of a format did, without our own code."""

  def mac(line, data):
    covered = data if number == 4 else blake3.blake3(data).digest()
    return hmac.digest(SECRET, line + b"\n" + covered, "sha256").hex()

  fingerprint = mac(b"ddiloco run key", b"")[:16]
  run = ("0" if name.startswith("lease/") else "7") * 32
  head = f"ddiloco-sealed {1 if number == 4 else 2} {fingerprint} {run}"
  tag = mac(f"{head} {name}".encode(), value)
  return f"{head} {tag} {name}\n".encode() + value


def unpack(number, folder, *, keyed=False, store="file", variant=""):
  with tarfile.open(FOLDER / f"format{number}{variant}.tar.gz") as archive:
    archive.extractall(folder, filter="data")
  workdir = folder / f"format{number}{variant}_run"
  run = Stored(workdir, str(workdir / "exchange"))
  if not keyed and store == "file":
    return run
  objects = run.objects()
  shutil.rmtree(run.url)
  run = Stored(workdir, stores.new_url(store, run.url))
  target = TensorStoreExchange(run.url, file_sync="none")
  for name, value in objects.items():
    target.put(name, sealed(number, name, value) if keyed else value)
  run.key_file = key_file(folder) if keyed else None
  return run
