"""For each page, one step for each of its examples, in the page's order.

steps.py has the kinds of step. A function between two steps does what the page
only describes, or checks what it promises.
"""

from ddiloco.config.types import Exit
from tests.manual import checks, inputs
from tests.manual.sizes import (
  ABLATION,
  ALONE,
  BATCHES,
  BRIEF,
  ENDLESS,
  FIRST_RUN,
  ONE_LAYER,
  SHAPE,
  TINY,
  keys,
)
from tests.manual.steps import Elsewhere, Listed, Run, Save, Start, Use

INSTALLS = "It installs packages, and needs a package index."
GOOGLE = "It needs an account with Google."
DOCKER = "It needs Docker and a registry."
SLURM = "It needs a Slurm cluster with GPUs."
SUITE = "It runs this test suite."
NO_COMMAND = "It is a formula, a syntax or an output."
REHEARSAL = (
  "A rehearsal takes a quarter of an hour of real time, whatever the sizes."
  " tests/checks/rehearsal/command_test.py has one."
)
WHOLE_INDEX = (
  "No flag makes it smaller than every study of the paper."
  " tests/experiments/study_paper_test.py runs it with two of them."
)
TRAINED = "Held-out loss went from"
ONE = keys("learners.count=1")
PRETRAIN = TINY + keys("data.vocab_size=320")
BASELINE = PRETRAIN + keys("learners.count=2 sync.num_fragments=1")
SIMULATE = "ddiloco simulate --config=quickstart --workdir=runs/flags {}"
COMPILE_TEST = (
  "tests/accelerators/compile_command_test.py::test_the_command_of_a_page"
)
SHARED_RUN = (
  "tests/cluster/machines_live_test.py::test_each_host_dies_in_turn_on_s3"
)
TWO_MACHINES = (
  "tests/store/two_machines_test.py"
  "::test_the_manuals_commands_train_through_s3_on_two_networks"
)
RECIPE_TEST = (
  "tests/experiments/own_size_test.py::test_all_commands_run_in_a_new_checkout"
)
ARMS_TEST = (
  "tests/experiments/own_arms_test.py"
  "::test_the_manuals_arms_reuse_the_finished_ablations"
)
TORCH = "tests/frameworks/weights_test.py::test_the_manuals_"


def train(words, sizes=TINY, **more):
  """A command that trains to its end."""
  return Run(words, sizes, prints=TRAINED, **more)


STEPS = {}
STEPS["README.md"] = [
  Listed("make quickstart", INSTALLS),
  Listed("make test", SUITE),
  Listed("source .venv", INSTALLS),
  Listed("pip install", INSTALLS),
  Elsewhere("ddiloco local", "docs/tutorial.md"),
  Elsewhere("pretrain:124m", "docs/how-to/pretraining.md"),
  Elsewhere("study ablations", "docs/how-to/reproduce.md"),
  Run("tpu_vm", prints="gcloud compute tpus queued-resources create"),
  Elsewhere(
    "ddiloco.join",
    "tests/loop/join_test.py::test_the_readmes_loop_trains_as_written",
  ),
]
STEPS["CONTRIBUTING.md"] = [
  inputs.link_checkout,
  Run("_workloads", prints="Completed"),
  Listed("make soak", SUITE),
]
STEPS["docs/ci.md"] = [
  Listed("make lock", INSTALLS),
  Listed("make lock ARGS", INSTALLS),
]
STEPS["docs/tutorial.md"] = [
  Listed("-m venv", INSTALLS),
  Listed("source .venv", INSTALLS),
  Listed("pip install", INSTALLS),
  train("runs/first"),
  Listed("round 461", NO_COMMAND),
  checks.check_first_run,
  Run("report"),
  checks.check_report_sections,
  Run("sample", prints="(?m)^My fellow Americans,"),
  Start("runs/second", ENDLESS, numbers={"200": 48}),
  checks.wait_for_restart,
  Run("status", codes=(Exit.OK, Exit.FAILED)),
  checks.check_status,
  inputs.press_ctrl_c,
  checks.keep_stopped_summary,
  Start("runs/second", ENDLESS, numbers={"200": 48}),
  inputs.wait_for_commits("runs/second"),
  inputs.finish_run("--workdir=runs/second"),
  checks.check_resumed_run,
  Run("export"),
  Run("load_file", prints=r"\(\d+, 16\)"),
  checks.check_export,
]
STEPS["docs/chaos.md"] = [
  Run("chaos", f"{ENDLESS} --every_s=2", numbers={"10": 0.2}),
  checks.check_chaos,
  Run("swarm", numbers={"10000": 5}),
  checks.exists("swarm.json"),
]
STEPS["docs/protocol.md"] = [
  Listed("parameters +=", NO_COMMAND),
  Listed("slack =", NO_COMMAND),
  Listed("grace =", NO_COMMAND),
  Listed("H =", NO_COMMAND),
]
STEPS["docs/studies.md"] = [
  Run("--list", prints="ablations"),
  Run("paper_joining", "--quick", numbers={"3": 1, "2": 1}),
  inputs.start_ray,
  Run("--ray=auto", f"--config=quickstart {ABLATION} --only=run=DP"),
]
STEPS["docs/how-to/clusters.md"] = [
  Listed("docker build", DOCKER),
  Listed("docker push", DOCKER),
  Run("ddiloco gke", prints="gcluster job submit"),
  inputs.start_ray,
  train("ddiloco ray", ALONE),
]
STEPS["docs/how-to/evaluating.md"] = [
  Listed("--tasks=piqa", "It needs the extra lm-eval, and downloads a task."),
  inputs.run("ddiloco simulate --config=quickstart --workdir=runs/a", ALONE),
  Run("sample", numbers={"8": 2}, prints="(?m)^Once upon a time"),
]
STEPS["docs/how-to/extending.md"] = [
  train("runs/median"),
  train("runs/late", numbers={"10": 1, "100": 10}),
  train("runs/stale", TINY + keys("sync.num_fragments=1")),
  train("runs/whitened"),
  train("runs/rows"),
  train("runs/power"),
  Save("def two_updates", "my_rules.py"),
  inputs.run(
    SIMULATE.format(keys("sync.close_rule=my_rules:two_updates")), TINY
  ),
  train("runs/majority"),
  train("runs/pull"),
  train("runs/eager"),
  train("runs/signum"),
  train("runs/sqrt"),
  Save("def clipped_sgd", "my_outer.py"),
  train("runs/clipped"),
  Save("def to_file", "my_metrics.py"),
  train("runs/logged", ALONE),
  checks.exists("learner-0.jsonl", "syncer.jsonl", "evaluator.jsonl"),
  inputs.store_run_with_rule,
  Run("DDILOCO_ALLOW_IMPORT"),
]
STEPS["docs/how-to/fine-tuning.md"] = [
  inputs.serve_hub,
  Run("sample --config", "--tokens=8"),
  Use('"messages"', inputs.write_chats),
  train("runs/smol", BATCHES + ONE + keys("data.sequence_length=64")),
  train(
    "--config.stop.tokens=40",
    keys("sync.num_fragments=2"),
    within="ddiloco local --workdir=runs/trial"
    " --config=finetune:HuggingFaceTB/SmolLM2-135M-Instruct"
    " --config.data.path=chats.jsonl --config.data.fields=messages {}",
  ),
  Run("sample --workdir", "--tokens=8"),
  Run("evaluate", prints="loss"),
  Listed("--tasks", "It needs the extra lm-eval, and downloads tasks."),
  Run("export"),
  checks.exists("smol-tuned/config.json", "smol-tuned/model.safetensors"),
  inputs.write_texts,
  inputs.write_gemma,
  train("runs/gemma", ALONE + keys("data.vocab_size=320")),
]
STEPS["docs/how-to/first-accelerator.md"] = [
  Listed("[cuda]", INSTALLS),
  Listed("[tpu]", INSTALLS),
  Run("doctor"),
  train("runs/gpu"),
]
STEPS["docs/how-to/large-corpora.md"] = [
  inputs.write_corpus,
  Run("*.parquet", prints="--config.data.source=tokens"),
  train("source=tokens", ALONE, numbers={"262144": 320}, within=SIMULATE),
  inputs.write_texts,
  Run("tokenizer=bpe", numbers={"4096": 300}, prints="vocab_size=300"),
  Use("#SBATCH", inputs.run_slurm_array),
]
STEPS["docs/how-to/maxtext.md"] = [
  Listed("pip install", INSTALLS),
  Elsewhere(
    "TINY=", "tests/maxtext_test.py::test_the_manuals_two_learners_train"
  ),
]
STEPS["docs/how-to/mixed-slices.md"] = [
  Save("def get_config", "mine.py"),
  train("simulate", keys("stop.tokens=6000 eval.sequences=8")),
  train("local", keys("stop.tokens=6000 eval.sequences=8")),
  checks.shows("docs/how-to/mixed-slices.md", "relative speed"),
  Run("plan", prints="ddiloco tpu_vm --config=mine.py"),
  Run("--dry_run", prints="(?s)300,000 tokens.*queued-resources create"),
]
STEPS["docs/how-to/own-data.md"] = [
  inputs.write_texts,
  train("runs/mine", ALONE),
  inputs.write_alpaca,
  train("runs/pairs", ALONE + keys("stop.tokens=500 inner.warmup=50")),
  inputs.write_chats,
  Run("--show=1"),
  checks.shows("docs/how-to/own-data.md", "Sequence 1"),
  Run("shards"),
  Save("def documents", "my_data.py"),
  train("runs/sums", ALONE),
]
STEPS["docs/how-to/own-loop.md"] = [
  Save("runs/demo", "train.py"),
  Run("python train.py 0", within=inputs.SHOWING_EXIT_CODES),
  checks.check_final_losses,
  Elsewhere("torch.save", f"{TORCH}loop_saves_the_runs_model"),
  Elsewhere(
    "ddiloco.transformers",
    "tests/frameworks/trainer_test.py::test_the_manuals_callback_ends_training",
  ),
  Run(
    "ddiloco.keras",
    numbers={"10**6": 1000},
    within=inputs.KERAS_MODEL,
    prints="stopped True",
  ),
  Elsewhere("lightning", f"{TORCH}lightning_callback_with_spawned_workers"),
  Elsewhere(
    "CheckpointManager",
    "tests/loop/join_test.py"
    "::test_the_manuals_checkpoints_resume_the_optimizer",
  ),
]
STEPS["docs/how-to/own-model.md"] = [
  Elsewhere(
    "ddiloco.compare",
    "tests/frameworks/notebook_test.py"
    "::test_the_manuals_comparison_runs_in_a_cell_and_shows_its_plot",
  ),
  train(
    "runs/small",
    BATCHES + BRIEF + ONE + keys("model.width=16"),
    numbers={"6": 1},
  ),
  train("runs/moe", ALONE + keys("learners.batch_size=4")),
  Save("class Program", "my_model.py"),
  Run("runs/linear", prints="Completed"),
  Save("def get_config", "my_config.py"),
  inputs.run(
    "ddiloco simulate --config=my_config.py --workdir=runs/options",
    keys("stop.rounds=4"),
  ),
  Run("fragments"),
]
STEPS["docs/how-to/planning.md"] = [
  Run("plan --config=flagship"),
  checks.exists("plan.json"),
  Run("goodput", numbers={"240": 24}),
  Elsewhere("compile --config=flagship", COMPILE_TEST),
  Listed("h100:8", "It needs the extra cuda, which only tests/gpus has."),
  Run("runs/links", numbers={"1100": 110, "400": 40, "1050": 100}),
  checks.exists("runs/links/links.json"),
  Listed("rehearse", REHEARSAL),
  Run("ddiloco selftest", f"{FIRST_RUN} --allow_cpu --steps=12"),
  Run("--selftest=", FIRST_RUN),
]
STEPS["docs/how-to/pretraining.md"] = [
  inputs.write_shards,
  Run("prepare", prints="(?s)When does it open.*1 validation shard"),
  train("runs/gpt", PRETRAIN),
  Run("ddiloco plan", prints="(?s)--learners=0.*--learners=1"),
  Start("--learners=0", PRETRAIN, numbers={"8": 2}),
  train("--learners=1", PRETRAIN, numbers={"8": 2}),
  checks.finish_first_machine,
  train("data_parallel", BASELINE, numbers={"8": 2}),
  Run("report"),
  checks.exists("compare.html"),
  Run("export"),
  checks.exists("gpt-124m/tokenizer.json"),
]
STEPS["docs/how-to/recovering.md"] = [
  inputs.start_run("runs/a", ONE),
  inputs.press_ctrl_c,
  Start("local --workdir=runs/a"),
  inputs.wait_for_commits("runs/a"),
  inputs.press_ctrl_c,
  train(
    "2400000",
    "",
    numbers={"2400000": checks.find_tokens("runs/a", 1000), "4": 2},
  ),
  Run("export"),
  train("runs/b", ONE + keys("stop.tokens=2000")),
  # A learner that outpaces the syncer could use up a budget of tokens before
  # the first snapshot, so rounds end this run.
  train(
    "snapshot.every_rounds",
    ALONE + keys("stop.tokens=0 stop.rounds=192"),
    numbers={"100": 48},
  ),
  Run("restore"),
  train("--round=700", "", numbers={"700": checks.find_snapshot_round, "5": 2}),
  Run("--newest", prints="holds a run that continues"),
  Run("replay"),
  checks.exists("replay.json"),
]
STEPS["docs/how-to/reproduce.md"] = [
  Run("--seeds=1", f"--config=quickstart {ABLATION}"),
  Run("study ablations", f"--config=quickstart {ABLATION} --only=run=base"),
  checks.exists("runs/paper/ablations.md"),
  Elsewhere("def get_config", RECIPE_TEST),
  Elsewhere("pip install --target", RECIPE_TEST),
  Elsewhere("uv venv", RECIPE_TEST),
  Elsewhere("source", RECIPE_TEST),
  Elsewhere("uv pip install", RECIPE_TEST),
  Elsewhere("prepare", RECIPE_TEST),
  Elsewhere("--config=mine.py", RECIPE_TEST),
  Elsewhere("STUDY", ARMS_TEST),
  Elsewhere("arms.py", ARMS_TEST),
  Run("goodput", numbers={"20": 1}),
  Run("bandwidth"),
  Listed("runs/paper", WHOLE_INDEX),
  Listed("runs/quick", WHOLE_INDEX),
  train("algorithm=paper", within=SIMULATE),
]
STEPS["docs/how-to/settings.md"] = [
  Save("def get_config", "my_config.py"),
  inputs.run("ddiloco simulate --config=my_config.py --workdir=runs/own", TINY),
  train("runs/int8", TINY + keys("learners.count=2")),
  Listed("Derived from", NO_COMMAND),
  train(
    "scavenging",
    SHAPE
    + keys("data.sequence_length=16 sync.num_fragments=2 stop.rounds=312"),
  ),
]
STEPS["docs/how-to/several-machines.md"] = [
  Listed("pip install", INSTALLS),
  Run("doctor"),
  Elsewhere("--learners=0,1", SHARED_RUN),
  Elsewhere("--learners=2", SHARED_RUN),
  Listed("sshfs", "It needs FUSE and an SSH server."),
  Elsewhere("export AWS", TWO_MACHINES),
  Elsewhere("weed server", TWO_MACHINES),
  Elsewhere("weed shell", TWO_MACHINES),
  Elsewhere("--learners=0", TWO_MACHINES),
  Elsewhere("--learners=1", TWO_MACHINES),
  Start("syncer", ENDLESS),
  Start("evaluate", ENDLESS),
  Start("--learner=0", ENDLESS, prints="joins"),
  Start("status", prints="round"),
  Run("report"),
  Start("--standby", ENDLESS),
  inputs.prepare_slurm_job,
  Start("--process=auto", ENDLESS, within=inputs.SLURM_JOB, prints="joins"),
  inputs.finish_run("--exchange=gs://bucket/run"),
  checks.exists("runs/syncer/eval.jsonl", "runs/syncer/report.html"),
  Start(
    "(4,1,1)", ENDLESS + ONE + keys("learners.batch_size=4 learners.slowdown=2")
  ),
  inputs.wait_for_commits("runs/island"),
  inputs.press_ctrl_c,
  Start("(2,1,1)"),
  inputs.wait_for_commits("runs/island"),
  inputs.press_ctrl_c,
  Run("/dev/urandom"),
  checks.exists("run.key"),
]
STEPS["docs/how-to/steering.md"] = [
  inputs.store_run_with_key,
  inputs.start_run("runs/a"),
  Run("inner.learning_rate", prints="takes effect"),
  Run("data.mixture", "--wait_s=0"),
  Run("interval_steps=96", numbers={"96": 12}),
  Run("--exclude=2", prints="has followed"),
  Run("--readmit=2", prints="has followed"),
  Run("steer", prints="inner.learning_rate"),
  inputs.press_ctrl_c,
  Start(
    "inner.schedule=wsd",
    ENDLESS + ONE + keys("snapshot.keep=1000"),
    numbers={"200000": 2000, "200": 24},
  ),
  checks.wait_for_snapshot,
  Run("stop.tokens=3e6"),
  Run("restore"),
  Run("--round=400", numbers={"400": checks.find_snapshot_round}),
  Run("8e5", "--wait_s=0", numbers={"8e5": checks.find_end_of_cooldown}),
  Run("local --workdir=runs/b", prints="Completed"),
  Run("--finish"),
  inputs.wait_for_all,
]
STEPS["docs/how-to/tpu-vms.md"] = [
  Run("plan"),
  Run("--dry_run", prints="gcloud compute tpus queued-resources create"),
  Listed("auth login", GOOGLE),
  Listed("auth application-default", GOOGLE),
  Listed("config set", GOOGLE),
  Listed("services enable", GOOGLE),
  Listed("buckets create", GOOGLE),
  inputs.train_on_tpu_vms,
  Run("export"),
  checks.exists("runs/first/report.html", "first-model/export.json"),
  Run("status"),
  Run("logs", prints="joins"),
  Run("delete"),
  Run("flagship", "--nocheck_data", prints="europe-west4-a"),
  Run(
    "--env=",
    within="ddiloco tpu_vm --config=tpu:first_run --islands=v6e:2x2"
    " --zones=us-east5-b --exchange=gs://bucket/env --dry_run {}",
  ),
]
STEPS["docs/how-to/troubleshooting.md"] = [
  inputs.run("ddiloco local --config=quickstart --workdir=runs/a", ALONE),
  Run("status"),
  Run("doctor"),
  Listed('"health"', NO_COMMAND),
]
STEPS["docs/how-to/try-an-idea.md"] = [
  Save("def median", "my_rules.py"),
  train("runs/median"),
  Save("STUDY =", "study.py"),
  Run("study", "--seeds=1 --tokens=52000 --jobs=1"),
  checks.check_median_study,
  train("runs/default"),
  Run("report"),
  checks.exists("compare.html"),
  Save("class Eager", "my_eager.py"),
  Save("STUDY =", "eager_study.py"),
  Run("eager_study.py", "--seeds=1 --tokens=52000 --jobs=1"),
  checks.check_eager_study,
  train("runs/eager", ALONE),
  Run("plain_diloco"),
  checks.exists("plain.py"),
  Use("moments: Tensors", inputs.change_plain_file),
  train("runs/moments", numbers={"100": 10, "5": 1}),
  Use("grid=", inputs.change_study),
  Use("claims=", inputs.change_study),
  inputs.run(
    "ddiloco study study.py --output=runs/copies",
    "--seeds=1 --tokens=80000 --jobs=1",
  ),
  checks.check_study_of_copies,
]
STEPS["docs/how-to/upgrading.md"] = [
  inputs.run("ddiloco simulate --config=quickstart --workdir=runs/a", ALONE),
  Run("grep", prints=r"^ddiloco \d+\n$"),
]
STEPS["docs/explanation/large_models.md"] = [
  Run(
    "live.checkpoints",
    within="ddiloco tpu_vm --config=tpu:first_run --islands='2*v6e:2x2'"
    " --zones=us-east5-b,europe-west4-a --exchange=gs://bucket/run"
    " --dry_run {}",
    prints="gs://my-checkpoints-",
  ),
]
STEPS["docs/explanation/networks.md"] = [
  Listed("losses", "It trains a whole table, and has no flag for its size."),
  Listed("map", "It simulates a whole table, and has no flag for its size."),
]
STEPS["docs/reference/api.md"] = [
  Run("def get_config"),
  Run("from_dict"),
  Run("ddiloco.simulate"),
  checks.exists("runs/first/report.html"),
  Run("load_tables", prints="cosine"),
  Run("load_params"),
]
STEPS["docs/reference/bucket.md"] = [Listed("buckets create", GOOGLE)]
STEPS["docs/reference/data.md"] = [
  Save("class Counting", "my_samples.py"),
  train("runs/counting", ALONE),
  train("runs/vqa", ALONE + keys("stop.tokens=200 inner.warmup=20")),
]
STEPS["docs/reference/faults.md"] = [
  Run("runs/faults", prints="Completed"),
  Listed("at WHEN", NO_COMMAND),
  Save('"kill"', "faults.json"),
  inputs.run(SIMULATE.format("--compute=none --faults=faults.json")),
]
STEPS["docs/reference/join.md"] = [
  Run("island.average", within=inputs.JOINED_LOOP, prints=r"\[3\. 3\.\]"),
]
STEPS["launch/scripts/README.md"] = [
  Listed("export CONFIG", SLURM),
  Listed("--array=0", SLURM),
  Listed("--array=1-4", SLURM),
  Listed("sky jobs launch", "It needs SkyPilot and an account with a cloud."),
  Listed("export SOURCE", GOOGLE),
  Listed("tpu_vm.sh", GOOGLE),
]
STEPS["experiments/bandwidth/README.md"] = [
  Run("--table"),
  checks.exists("t13.json", "t13.html"),
  Run("--config=quickstart"),
]
STEPS["experiments/flagship/README.md"] = [
  Run("plan"),
  Listed("rehearse", REHEARSAL),
  Elsewhere("compile --config=flagship", COMPILE_TEST),
  Run("gke", prints="gcluster job submit"),
  Run("compile --config=tpu:dense_2b", ONE_LAYER, prints="fits: "),
  Run("plan"),
  Run(
    "gemma4_e2b",
    keys("model.layers=10 model.shared_kv_layers=5 sync.num_fragments=2"),
    prints="fits: ",
  ),
]
STEPS["experiments/goodput/README.md"] = [
  Run("--table", "--hours=1", numbers={"20": 1}),
  checks.exists("t1.html"),
  Run("goodput.fit", "--evaluations=1 --seeds=1 --hours=1"),
]
