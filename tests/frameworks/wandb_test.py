"""A receiver's steps only rise, and the real W&B client keeps every value."""

import json
import os
import struct
import sys

import pytest

from ddiloco.config import ConfigError, LiveConfig
from ddiloco.engine.telemetry import Telemetry
from tests.launch.commands import SMALL, done

BLOCK_BYTES = 1 << 15


def read_records(data):
  """Yields the records of W&B's log, which has the block format of LevelDB."""
  from wandb.proto import wandb_internal_pb2

  at, record = 7, b""
  while at < len(data):
    if (left := -at % BLOCK_BYTES) in range(1, 7):
      at += left
      continue
    _, size, kind = struct.unpack_from("<IHB", data, at)
    record, at = record + data[at + 7 : at + 7 + size], at + 7 + size
    if kind in (1, 4):  # It is whole, or this was its last part.
      yield wandb_internal_pb2.Record.FromString(record)
      record = b""


def read_history(file):
  """Returns the name of an offline run, and the rows that it would upload."""
  name, rows = "", []
  for record in read_records(file.read_bytes()):
    name = record.run.display_name or name
    if items := record.history.item:
      pairs = ((x.key or x.nested_key[0], x.value_json) for x in items)
      rows.append({key: json.loads(text) for key, text in pairs})
  return name, rows


def to_file(actor):
  def write(values, step):
    with open(f"{os.environ['METRICS_FOLDER']}/{actor}.jsonl", "a") as file:
      print(json.dumps(values | {"_step": step}), file=file)

  return write


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_wandb_keeps_all_that_a_receiver_gets(tmp_path, monkeypatch):
  monkeypatch.setenv("METRICS_FOLDER", str(tmp_path))
  for name, receiver in ("own", f"{__name__}:to_file"), ("wandb", "wandb"):
    flags = f"--workdir={tmp_path / name}", f"--config.live.metrics={receiver}"
    assert "monotonically" not in done("simulate", SMALL, *flags).err
  runs = dict(map(read_history, tmp_path.glob("wandb/wandb/offline*/*.wandb")))
  assert runs.keys() >= {"learner-0", "learner-1", "syncer"}
  for actor, rows in runs.items():
    lines = (tmp_path / f"{actor}.jsonl").read_text().splitlines()
    expected = list(map(json.loads, lines))
    steps = [x["_step"] for x in expected]
    assert steps == sorted(set(steps)) == [x["_step"] for x in rows]
    for row, values in zip(rows, expected, strict=True):
      assert row.keys() >= values.keys()
  for name in "train/loss", "exchange/counted":
    some = [x for x in runs["learner-0"] if name in x]
    assert some and all(x["_step"] >= x["tokens"] for x in some)
    assert some[0]["round"] < some[-1]["round"]


def test_a_missing_client_is_named(tmp_path, monkeypatch):
  monkeypatch.setitem(sys.modules, "wandb", None)
  with pytest.raises(ConfigError, match=r"ddiloco\[wandb\]"):
    Telemetry(LiveConfig(metrics="wandb"), tmp_path, "syncer")
