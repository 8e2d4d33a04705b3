"""The files, runs and services that pages expect their reader to have."""

import json
import re
import subprocess
import sys
import threading

import pyarrow
import pyarrow.parquet
import tokenizers

from tests import shards
from tests.cluster.gcloud import slurm_test
from tests.live import processes
from tests.lm import tiny
from tests.lm.text import chats, hub_test
from tests.manual import examples, sizes
from tests.manual.examples import ROOT
from tests.manual.steps import add_sizes

# With these, JAX finds that it runs on the only host of a Slurm job.
SLURM_JOB = (
  "SLURM_JOB_ID=7 SLURM_STEP_NODELIST=localhost SLURM_NTASKS=1 SLURM_PROCID=0"
  " SLURM_LOCALID=0 {}"
)
# A plain `wait` hides the exit codes of its jobs.
SHOWING_EXIT_CODES = """
python() { command python "$@"; echo "exit code $?"; }
{}
"""
JOINED_LOOP = """
import ddiloco, numpy as np
batch_stats = {"mean": np.full(2, 3, "float32")}
with ddiloco.join("runs/stats", {"w": np.ones(4, "float32")}) as island:
  {}
print(batch_stats["mean"])
"""
KERAS_MODEL = """
import ddiloco, keras, numpy as np
place, learner = "runs/keras", 0
model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(8)])
model.compile("sgd", "mse")
data = ((x, x) for x in np.random.normal(size=(10_000, 16, 8)))
{}
print("stopped", model.stop_training)
"""


def run(command, small=""):
  """Returns a step with a command that the page only describes."""
  return lambda session: session.run(add_sizes(command, small))


def link_checkout(session):
  """Commands for contributors name files of the checkout."""
  (session.folder / "experiments").symlink_to(ROOT / "experiments")


def write_texts(session):
  """Writes documents with the labels web and code."""
  for label in "web", "code":
    tiny.write_text(session.folder / "texts" / label)


def write_alpaca(session):
  rows = [
    {"instruction": "Add.", "input": f"{i}+1", "output": f"{i + 1}"}
    for i in range(100)
  ]
  session.write("alpaca.json", json.dumps(rows))


def write_chats(session, row=None):
  row = row or json.dumps({"messages": chats.turns("Hi", "Hello.")}) + "\n"
  heldout = json.dumps({"messages": chats.turns("Bye", "Goodbye.")}) + "\n"
  session.write("chats.jsonl", row * 80 + heldout * 20)


def write_corpus(session):
  """Writes Parquet files, and a tokenizer."""
  chats.write_tokenizer(session.folder / "gemma")
  (session.folder / "data").mkdir()
  for part in range(2):
    texts = [f"When does café {part}.{i} open? At six." for i in range(100)]
    file = session.folder / f"data/{part}.parquet"
    pyarrow.parquet.write_table(pyarrow.table({"text": texts}), file)


def run_slurm_array(session, script):
  """Runs two tasks instead of 256, on the corpus in the reader's folder."""
  script = script.replace("/data/corpus", "data").replace("/data/", "gemma/")
  script = script.replace("/256", "/2").replace("/tokens", "/parts")
  for task in 1, 0:
    session.run(f"export SLURM_ARRAY_TASK_ID={task}\n{script}")


def prepare_slurm_job(session):
  session.variables["JAX_COORDINATOR_PORT"] = str(slurm_test.free_port())
  session.write(
    "my_config.py",
    "from ddiloco import configs\n"
    "def get_config(): return configs.get('quickstart')\n",
  )


def write_shards(session):
  """Writes llm.c's shards, and serves their tokenizer under GPT-2's name."""
  serve_hub(session, "openai-community/gpt2")
  tokenizer = tokenizers.Tokenizer.from_str(chats.definition())
  ids = tokenizer.encode("When does it open? At six. Yes, daily.").ids
  for name, copies in ("val_000000", 50), ("train_000001", 2000):
    file = session.folder / "fineweb10B" / f"fineweb_{name}.bin"
    shards.write_llm_c(file, ids * copies)


def serve_hub(session, name="HuggingFaceTB/SmolLM2-135M-Instruct"):
  """Serves a tiny Llama under the name of a released model."""
  hub = hub_test.Hub(session.folder.parent / "hub")
  session.cleanup.enter_context(hub)
  chats.write_model(hub.root / name / hub.main)
  threading.Thread(target=hub.serve_forever, daemon=True).start()
  session.cleanup.callback(hub.shutdown)
  session.variables |= processes.mock_hub_variables(hub.server_port)


def write_gemma(session):
  """Exports a tiny Gemma, in the format of the released one."""
  chats.write_tokenizer(session.folder / "tokenizer")
  keys = "model.preset=gemma3_270m data.path=texts data.vocab_size=320"
  keys += " data.tokenizer=file data.tokenizer_path=tokenizer/tokenizer.json"
  flags = sizes.ALONE + sizes.keys(f"{keys} stop.rounds=2")
  session.run(f"ddiloco simulate --config=quickstart --workdir=made {flags}")
  session.run(
    "ddiloco export --workdir=made --format=transformers --output=gemma-3-270m"
  )


def store_run_with_rule(session):
  """Leaves a run in the bucket, whose config names the reader's merge rule."""
  rule = examples.find("docs/how-to/try-an-idea.md", "def median")
  session.write("my_rules.py", rule)
  _simulate_in_bucket(session, sizes.keys("merge.rule=my_rules:median"))


def store_run_with_key(session):
  """Leaves a signed run on labelled texts in the bucket."""
  write_texts(session)
  session.run(examples.find("docs/how-to/several-machines.md", "> run.key"))
  flags = sizes.keys("data.path=texts")
  _simulate_in_bucket(session, f"{flags} --run_key_file=run.key")


def _simulate_in_bucket(session, flags):
  place = "--workdir=runs/other --exchange=gs://bucket/run"
  command = f"ddiloco simulate --config=quickstart {place} {flags}"
  session.run(add_sizes(command, sizes.ALONE))


def start_ray(session):
  """Starts a cluster on loopback, which `--address=auto` then finds."""
  session.variables["RAY_TMPDIR"] = "/tmp"  # Its sockets need a short path.
  nodes = subprocess.Popen(
    [sys.executable, "-m", "tests.live.nodes"],
    env=session.variables,
    stdin=subprocess.PIPE,
    stdout=subprocess.PIPE,
    text=True,
  )
  session.cleanup.enter_context(nodes)  # It ends with its input.
  address = nodes.stdout.readline().strip()
  assert address.startswith("127.0.0.1:")
  session.variables["RAY_ADDRESS"] = address


def train_on_tpu_vms(session):
  """Repeats the dry run in earnest, on the stand-in cloud."""
  command = examples.find("docs/how-to/tpu-vms.md", "runs/first --dry_run")
  small = "--poll_s=2 --syncer_machine=n2-standard-8"
  command = command.replace("--dry_run", small).replace("2x2", "1x1")
  session.cloud.set(boots=True)
  session.run(add_sizes(command, sizes.FIRST_RUN))
  assert "the run has completed" in session.output


def start_run(workdir, flags=""):
  """Returns a step that leaves a run training in the background."""

  def start(session):
    command = f"ddiloco local --config=quickstart --workdir={workdir} {flags}"
    session.background.append(session.start(add_sizes(command, sizes.ENDLESS)))
    wait_for_commits(workdir)(session)

  return start


def wait_for_commits(workdir):
  """Returns a step that waits until the last started run has gone on."""

  def wait(session):
    path = session.folder / workdir
    before = max(processes.newest_round(path), 0)
    session.background[-1].wait_for(
      "commit", lambda: processes.newest_round(path) > before + 48
    )

  return wait


def press_ctrl_c(session):
  session.output = session.background.pop().press_ctrl_c()


def finish_run(place):
  """Returns a step that ends a run, and waits for all of its commands."""

  def finish(session):
    session.run(f"ddiloco steer {place} --finish")
    wait_for_all(session)

  return finish


def wait_for_all(session):
  """Every command in the background must end well by itself."""
  while session.background:
    session.background.pop().finish()


def change_plain_file(session, diff):
  """Saves the plain file, and a copy with the changes of this diff."""
  assert diff.count("\n") <= 20
  plain = changed = (ROOT / "experiments/plain_diloco.py").read_text()
  for hunk in re.split("@@.*\n", diff):
    lines = hunk.splitlines(keepends=True)
    old, new = ("".join(x[1:] for x in lines if x[0] != c) for c in "+-")
    assert changed.count(old) == 1
    changed = changed.replace(old, new)
  session.write("plain.py", plain)
  session.write("moments.py", changed)


def change_study(session, line):
  """Replaces the line of study.py that sets the same field."""
  field = line.partition("=")[0]
  changed, count = re.subn(f"{field}=.*", line, session.read("study.py"))
  assert count == 1
  session.write("study.py", changed)
