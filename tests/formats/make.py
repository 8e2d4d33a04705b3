"""Adds the stored run of the current format: `python -m tests.formats.make`.

Run it after you have raised `WIRE_FORMAT`. Until a format is released you may
run it again; afterwards its archive must never change. With `--records_only` it
renews only the description of the records, which takes a second.
"""

import argparse
import hashlib
import json
import pathlib
import re
import subprocess
import sys
import tarfile
import tempfile
import typing

from ddiloco.config.types import WIRE_FORMAT
from ddiloco.live.run import restore
from ddiloco.protocol import (
  final,  # noqa: F401 - It defines records.
  tape,
  totals,
  wire,
)
from tests.formats import runs

# These make the run use all that can be stored: deferred state and parts.
FEATURES = (
  "--config.syncer.large=on",
  "--config.live.part_bytes=4096",
  "--config.outer.momentum=0.5",
  "--config.sync.warmup_steps=0",  # Its rounds depend on the machine's speed.
)
PACKED = (
  "config.json",
  "eval.jsonl",
  "launch.jsonl",
  "exchange",
  "checkpoints",
)


def records():
  """The fields and types of every record that is stored, by its class."""
  found = {}

  def visit(hint):
    if hasattr(hint, "__struct_fields__") or hasattr(hint, "_fields"):
      name = f"{hint.__module__.rpartition('.')[2]}.{hint.__name__}"
      if name in found:
        return
      fields = typing.get_type_hints(hint)
      found[name] = ", ".join(f"{k}: {shown(v)}" for k, v in fields.items())
      for field in fields.values():
        visit(field)
    for argument in typing.get_args(hint):
      visit(argument)

  with_kind = [x for x in wire.Frozen.__subclasses__() if hasattr(x, "KIND")]
  taped = [
    x for names in (*tape._LEARNER, *tape._SYNCER) for x in names.values()
  ]
  for root in (*with_kind, *taped, tape.Segment, totals.Head, totals._Closed):
    if root.__module__.startswith("ddiloco."):
      visit(root)
  return dict(sorted(found.items()))


def shown(hint):
  """A type without module names, the same in every version of Python."""
  if typing.get_origin(hint) is None:
    return getattr(hint, "__name__", repr(hint))
  arguments = ", ".join(map(shown, typing.get_args(hint)))
  kind = "tuple" if typing.get_origin(hint) is tuple else "one of"
  return f"{kind}[{arguments}]"


def ddiloco(*arguments):
  command = [sys.executable, "-m", "ddiloco", *arguments]
  return subprocess.check_output(command, text=True)


def figures(workdir):
  """What this release says of the run; later ones must say the same."""
  run = runs.Stored(workdir, str(workdir / "exchange"))
  ddiloco("evaluate", *run.flags, "--of=learner:0")
  lines = (workdir / "eval.jsonl").read_text().splitlines()
  *_, newest, of_learner = map(json.loads, lines)
  replayed = json.loads(ddiloco("replay", *run.flags))
  assert replayed["matched"] == newest["round"] == 60
  listed = restore.listing(run.open())
  snapshots = [x.commit for x in listed if not x.is_restore_point]
  if [commit.round for commit in snapshots] != [32, 48]:
    sys.exit("The run skipped a snapshot that the tests need. Try again.")
  return {
    "run_id": replayed["run_id"],
    "tokens": newest["tokens"],
    "params_digest": newest["params_digest"],
    "loss": newest["loss"],
    "loss_of_learner_0": of_learner["loss"],
    "snapshot_tokens": {x.round: x.tokens for x in snapshots},
    "records": replayed["records"],
    "flags": FEATURES,
  }


def pack(workdir, path):
  for marker in workdir.rglob("commit_success.txt"):
    marker.write_text(re.sub(f"{workdir.parent}/", "", marker.read_text()))
  with tarfile.open(path, "w:gz") as archive:
    for name in PACKED:
      archive.add(workdir / name, f"{workdir.name}/{name}")


def write(name, value):
  (runs.FOLDER / name).write_text(json.dumps(value, indent=2) + "\n")


def main():
  parser = argparse.ArgumentParser("python -m tests.formats.make")
  parser.add_argument("--records_only", action="store_true")
  if not parser.parse_args().records_only:
    store_run()
  write(f"format{WIRE_FORMAT}.json", records())


def store_run():
  archive = runs.FOLDER / f"format{WIRE_FORMAT}.tar.gz"
  with tempfile.TemporaryDirectory() as folder:
    workdir = pathlib.Path(folder) / f"format{WIRE_FORMAT}_run"
    flags = (*runs.TINY, "--config.learners.slowdown=(8.0,)", *FEATURES)
    ddiloco("local", "--config=quickstart", f"--workdir={workdir}", *flags)
    expected = figures(workdir)
    pack(workdir, archive)
  expected["sha256"] = hashlib.sha256(archive.read_bytes()).hexdigest()
  write("expected.json", runs.EXPECTED | {WIRE_FORMAT: expected})


if __name__ == "__main__":
  main()
