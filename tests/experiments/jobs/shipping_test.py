"""What goes to a node, and that a node with other inputs refuses the run."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from experiments._runner import inputs
from experiments._runner.jobs import shipping
from tests.experiments.jobs.users import User

SEND = """
import pathlib, sys, msgspec
from experiments import study
from experiments._runner.jobs import shipping
shipping.INPUT_BYTES_MAX = int(sys.argv[1])
sys.path.append("idea")
run = study.Run({"a": "b"}, 0, tuple(sys.argv[2:]))
out, node = pathlib.Path("out"), pathlib.Path("../node").resolve()
shipment, paths = shipping.describe(study.make_order(run), out, out / run.name)
for path in paths:
  shipping.unpack(shipping.pack(path), node)
sys.stdout.buffer.write(msgspec.json.encode(shipment))
"""
RECEIVE = """
import json, os, pathlib, sys, msgspec
from experiments._runner.jobs import shipping
node = pathlib.Path("../node").resolve()
shipment = msgspec.json.decode(sys.argv[1], type=shipping.Shipment)
os.chdir(shipping.locate(node, shipment.cwd))
sys.path[:0] = [str(shipping.locate(node, x)) for x in shipment.import_folders]
try:
  print(" ".join(shipping.receive(shipment, node).arguments))
except shipping.RejectedInput as error:
  print(error)
"""


def run_python(user, *arguments):
  command = [sys.executable, "-c", *arguments]
  return subprocess.check_output(
    command, cwd=user.folder, env=user.environment, text=True
  )


def send(user, *flags, bytes_max=100):
  config = "--config=idea/config.py"
  return run_python(user, SEND, str(bytes_max), config, *flags)


@pytest.mark.slow
def test_a_node_needs_none_of_the_users_files(tmp_path):
  user = User(tmp_path)
  user.write("idea/unrelated.py", "")
  shipment = send(user, f"--config.data.path={user.folder}/corpus")
  copy = shipping.locate(tmp_path.resolve() / "node", user.folder)
  sent = [str(x.relative_to(copy)) for x in shipping.list_files(copy)]
  assert sent == [
    "constants.py",
    "corpus/a.txt",
    "idea/config.py",
    "idea/program.py",
  ]
  shutil.rmtree(user.folder)
  user.write("corpus/a.txt", "The node has other text at that path.")
  assert run_python(user, RECEIVE, shipment).split() == [
    f"--config={copy}/idea/config.py",
    f"--config.data.path={copy}/corpus",
  ]


@pytest.mark.slow
def test_a_node_refuses_another_corpus_config_or_code(tmp_path):
  user = User(tmp_path)
  rounds = "import os\nROUNDS = int(os.environ.get('ROUNDS', 30))"
  user.write("constants.py", rounds)
  shipment = send(user, bytes_max=1)
  assert not list(tmp_path.glob("node/**/a.txt"))
  accepted = run_python(user, RECEIVE, shipment)
  assert accepted.endswith(f"--config.data.path={user.folder}/corpus\n")

  user.write("corpus/a.txt", "Twelve Bytes")
  user.environment["ROUNDS"] = "31"
  refused = run_python(user, RECEIVE, shipment)
  assert "machine in stop.rounds, the content of data.path. " in refused
  assert "Put other data into a bucket" in refused

  older = json.dumps(json.loads(shipment) | {"code_version": "0.1.0+abc"})
  assert "but the study has 0.1.0+abc" in run_python(user, RECEIVE, older)


def test_returned_files_stay_in_their_workdir(tmp_path):
  names = "../../up", "/absolute"
  shipping.unpack(dict.fromkeys(names, shipping.as_array(b"")), tmp_path / "a")
  assert sorted(os.listdir(tmp_path / "a")) == ["absolute", "up"]


DOCUMENTS = """
import pathlib
from ddiloco.lm.documents import Document

def read(config):
  word = pathlib.Path("word").read_text()
  return [Document(str(i), f"{word} {i} ".encode() * 99) for i in range(40)]
"""
READS = """
import pathlib
from experiments import study
from experiments._runner.jobs import datasets, job, outputs
job.prepare({}, 1, pathlib.Path())
flags = "--config=quickstart:data_parallel", "--config.stop.rounds=1"
flags += ("--config.model.preset=dense_tiny",)
flags += "--config.data.source=texts:read", "--config.eval.sequences=8"
out = pathlib.Path("out").absolute()
for name, word, rate in ("a", "one", 1), ("b", "one", 2), ("c", "two", 3):
  pathlib.Path("word").write_text(word)
  run = study.Run({"x": name}, 0, (*flags, f"--config.inner.b1=0.{rate}"))
  job.make(study.make_order(run), out, out / "runs" / name, lambda pace: None)
  read = outputs.read(out / "runs" / name / "study.json")["datasets"]
  print(datasets.find_conflict(out, read))
"""


@pytest.mark.soak
def test_runs_must_have_read_the_same_text_from_a_function(tmp_path):
  user = User(tmp_path)
  user.write("texts.py", DOCUMENTS)
  first, same, other = run_python(user, READS).splitlines()
  assert first == same == ""
  assert other.startswith("texts:read gave it other text than it gave /")


def test_a_pattern_counts_by_its_files(tmp_path):
  def digest(folder, text):
    (tmp_path / folder).mkdir()
    (tmp_path / folder / "a.txt").write_text(text)
    return inputs._path_digest(f"{tmp_path / folder}/*.txt")

  assert digest("a", "one") == digest("b", "one") != digest("c", "two")
