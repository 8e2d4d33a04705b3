"""Training loops of one's own, as learners of a run."""

import functools
import itertools
import json
import re
import subprocess
import sys
import textwrap
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from absl import flags
from absl.testing import flagsaver
from flax.training.train_state import TrainState

import ddiloco
from ddiloco.config import ConfigError
from ddiloco.config.types import Exit
from ddiloco.engine.learner.arrays import LearnerArrays
from ddiloco.live import children
from ddiloco.protocol.learner_options import LEFT
from ddiloco.protocol.rules import COMPLETED
from experiments.own_loop import flax_loop
from tests.launch.commands import done, launch
from tests.live import processes
from tests.live.processes import DEADLINE_S, ROOT, newest_round
from tests.loop.own_loop import SETTINGS, params, train
from tests.readme_test import code_with
from tests.store import stores

pytestmark = [pytest.mark.live, pytest.mark.slow]


def same(one, other):
  return jax.tree.all(jax.tree.map(np.array_equal, one, other))


@pytest.fixture(name="trained", scope="module")
def trained_fixture(tmp_path_factory):
  """The workdir of a run that one loop has made, and its island."""
  workdir = tmp_path_factory.mktemp("own") / "run"
  with ddiloco.join(workdir, params(1.0), learner=0, **SETTINGS) as island:
    train(island, island.params, 40)
  return workdir, island


def test_one_loop_is_a_whole_run(trained):
  workdir, island = trained
  assert island.over == LEFT
  assert (island.learner, island.round) == (0, newest_round(workdir))
  assert "</html>" in (workdir / "report.html").read_text()
  assert newest_round(workdir) > 10
  ratios = [
    float(new.mean() / old.mean())
    for new, old in zip(
      island.params["layer"], params(1.0)["layer"], strict=True
    )
  ]
  assert max(ratios) < 0.95 and max(ratios) - min(ratios) < 0.2
  assert processes.processes_of(workdir) == {}, "its syncer has gone with it"


def test_its_report_and_what_a_replay_can_do(trained):
  workdir, _ = trained
  output = done("report", f"--workdir={workdir}").out
  assert re.search(r"120 +tokens processed", output), output
  assert "Stopped: " in output and "SIGTERM" not in output  # it has no end
  code, _, errors = launch("replay", f"--workdir={workdir}")
  assert code == Exit.USER_ERROR and "--decisions_only" in errors
  done("replay", f"--workdir={workdir}", "--decisions_only")
  code, _, errors = launch("learner", f"--workdir={workdir}", "--learner=3")
  assert code == Exit.USER_ERROR and "ddiloco.join" in errors


def test_what_a_finished_island_says(trained):
  _, island = trained
  with pytest.raises(RuntimeError, match="has left the run: left"):
    island.step(island.params, tokens=1)
  with pytest.raises(RuntimeError, match="entered before"), island:
    pass


def test_the_tokens_of_the_run_are_known_without_a_block(trained):
  workdir, before = trained
  island = ddiloco.join(workdir, params(1.0), syncer=False, **SETTINGS)
  try:
    assert island.tokens >= before.tokens > 0
  finally:
    island.close()


def test_a_late_one_begins_with_what_the_run_has(trained, caplog):
  workdir, before = trained
  other = params(5.0)
  with (
    pytest.raises(ZeroDivisionError),
    ddiloco.join(workdir, other, **SETTINGS) as island,
  ):
    tree = island.step(other, tokens=3)
    assert same(tree, before.params)
    joined = f"learner {island.learner} has joined run .* at round [1-9].*"
    assert re.search(joined + "your parameters are replaced", caplog.text)
    with ThreadPoolExecutor() as threads:
      step = threads.submit(island.step, tree, tokens=3)
      with pytest.raises(RuntimeError, match="another thread"):
        step.result()
    wrong = {"layer": [jnp.ones((4, 9)), *tree["layer"][1:]]}
    with pytest.raises(ValueError, match=r"'layer/0' as \(\(4, 9\)"):
      island.step(wrong, tokens=3)
    with pytest.raises(TypeError, match="loss has 'loss' as 'low'"):
      island.step(tree, tokens=3, loss="low")
    train(island, tree, 1)
    raise ZeroDivisionError
  assert island.over == "ZeroDivisionError in its loop"
  assert processes.processes_of(workdir) == {}


def test_a_first_step_is_waited_for_also_where_it_leaves_tensors_alone(trained):
  workdir, _ = trained

  @jax.jit
  def slow(x):
    # On a CPU, XLA computes at once what seems cheap, as any loop does.
    wide = jnp.tile(x, (750, 375))
    return (wide @ wide @ wide)[:4, :8] / 3000**2

  with ddiloco.join(workdir, params(1.0), **SETTINGS) as island:
    # The step that follows a replacement of the parameters is discarded.
    first, *others = island.step(island.params, tokens=3)["layer"]
    first = slow(first)
    assert not first.is_ready()
    island.step({"layer": [first, *others]}, tokens=3)
    # JAX may mark `first` as ready a moment after a result that depends on it.
    corner = island._pace.marker
    assert corner.is_ready() and corner.item() == first[0, 0]


@pytest.mark.parametrize("work", ["encode", "finish"])
@pytest.mark.ci_cases("encode")
def test_a_device_without_memory_is_told(trained, monkeypatch, work):
  workdir, _ = trained
  monkeypatch.setattr(LearnerArrays, work, lambda *_: jnp.zeros(2**45))
  with (
    pytest.raises(MemoryError, match="Use smaller batches, or shard"),
    ddiloco.join(workdir, params(1.0), **SETTINGS) as island,
  ):
    train(island, island.params, 40)
  assert "RESOURCE_EXHAUSTED" in island.over
  assert processes.processes_of(workdir) == {}


@pytest.mark.parametrize(
  "tree, settings, says",
  [
    ({"a": 3}, {}, "no floating-point array"),
    ({"a": "three"}, {}, "'a' as a str"),
    ({"layer": [jnp.ones((4, 8))]}, {}, "layer/1"),
    (
      params(1.0),
      {"sync": SETTINGS["sync"] | {"num_fragments": 3}},
      "num_fragments",
    ),
    (params(1.0), {"sink": 3}, "known keys are"),
  ],
)
def test_what_does_not_fit_the_run_is_named(trained, tree, settings, says):
  workdir, _ = trained
  with (
    pytest.raises(ConfigError, match=says),
    ddiloco.join(workdir, tree, **SETTINGS | settings),
  ):
    pass


def test_a_place_that_cannot_be_used_is_named(tmp_path):
  url = stores.s3_server().url("no-such-bucket")
  with pytest.raises(
    ConfigError, match="--exchange cannot be used.*NoSuchBucket"
  ):
    ddiloco.join(url, params(1.0), workdir=tmp_path)


INTERRUPTED = """
import sys
from ddiloco.loop import island as join
from ddiloco.loop import ties
from tests.loop import own_loop

def interrupt(*args):
  raise KeyboardInterrupt

ties.compare_leaves = interrupt  # called once the learner's life has begun
try:
  with join.join(sys.argv[1], own_loop.params(1.0), **own_loop.SETTINGS):
    print("entered")
except KeyboardInterrupt:
  print("interrupted")
"""


def test_a_loop_that_is_interrupted_while_it_joins_ends(tmp_path):
  said = processes.run_python(INTERRUPTED, str(tmp_path), env={})
  assert said == "interrupted\n"


@pytest.mark.soak
@pytest.mark.long
def test_the_readmes_loop_trains_as_written(tmp_path, monkeypatch):
  small = functools.partial(flax_loop.Decoder, layers=1)
  monkeypatch.setattr(flax_loop, "Decoder", small)
  monkeypatch.setattr(flax_loop, "LENGTH", 16)
  # Steps of 2 ms outrun rounds, so the machine's load would decide how many of
  # them commits overwrite. Who waits has the same loss on any machine.
  exact = {"wait": "exact", "apply": "at_overlap"}
  join = functools.partial(ddiloco.join, sync=exact)
  monkeypatch.setattr(ddiloco, "join", join)
  code = code_with("ddiloco.join").replace("gs://bucket", str(tmp_path))
  assert str(tmp_path) in code
  flags.FLAGS.mark_as_parsed()
  with flagsaver.flagsaver(width=32):
    state, batches = flax_loop.start()
  names = {"state": state, "train_step": flax_loop.train_step, "learner": 0}
  names["schedule"] = optax.constant_schedule(1e-3)
  names["read_batches"] = lambda seed: itertools.islice(batches, 100)
  exec(compile(code, "README.md", "exec"), names)
  assert names["loss"] < 4  # log 256 is 5.5
  assert newest_round(tmp_path / "run") > 10
  rates = ddiloco.load_tables(tmp_path / "run").updates["learning_rate"]
  assert np.nanmedian(rates) == pytest.approx(1e-3)


@pytest.mark.soak
@pytest.mark.parametrize(("name", "count"), [("flax_loop", 6), ("jax_loop", 5)])
@pytest.mark.long
def test_a_loop_trains_with_and_without_its_few_lines(name, count, tmp_path):
  lines = (ROOT / f"experiments/own_loop/{name}.py").read_text().splitlines()
  ours = re.compile(r"ddiloco|island|params=new|^RUN = ")
  alone = [line for line in lines if not ours.search(line)]
  assert len(lines) - len(alone) == count
  body = next(i for i, x in enumerate(alone) if x.startswith("    for step in"))
  loop = textwrap.dedent("\n".join(alone[body:-3]))
  alone[body:-3] = textwrap.indent(loop, "  ").splitlines()
  (tmp_path / "alone.py").write_text("\n".join(alone))
  width = ["--width=32"] if name == "flax_loop" else []
  for program in (
    [str(tmp_path / "alone.py")],
    ["-m", f"experiments.own_loop.{name}", f"--run={tmp_path / 'run'}"],
  ):
    done = subprocess.run(
      [sys.executable, *program, "--steps=100", *width],
      cwd=ROOT,
      env=processes.environment(),
      capture_output=True,
      text=True,
      timeout=2 * DEADLINE_S,  # The syncer and the loop compile in turn.
    )
    assert done.returncode == 0, done.stderr
    (loss,) = re.findall(r"step 100: loss ([\d.]+)", done.stdout)
    assert float(loss) < 4  # log 256 is 5.5


@pytest.mark.soak
def test_two_loops_of_mixed_leaves_reach_the_stop_and_agree(tmp_path, caplog):
  def mixed():
    shared = jnp.arange(32.0).reshape(4, 8)
    half = jnp.full((4, 8), 8, jnp.bfloat16)
    return {"embed": shared, "head": shared, "half": half, "count": 0}

  def decay(tree):
    floats = {name: 0.9 * tree[name] for name in ("embed", "head", "half")}
    return floats | {"count": tree["count"] + 1}

  settings = SETTINGS | {"stop": {"rounds": 40}, "learners": {"count": 2}}
  # Neither can finish alone, however late the other starts.
  settings["sync"] = SETTINGS["sync"] | {"quorum_min": 2}
  settings["live"] = {"start_deadline_s": DEADLINE_S}
  both, means = threading.Barrier(2, timeout=DEADLINE_S), {}

  def share(island):
    state = {"variance": np.full(2, island.learner, np.float32), "n": 7}
    island.average(state)
    both.wait()
    means[island.learner] = island.average(state)
    both.wait()

  def in_a_block():
    with ddiloco.join(tmp_path, mixed(), learner=0, **settings) as island:
      share(island)
      tree = island.params
      while not island.over:
        time.sleep(0.02)
        tree = island.step(decay(tree), tokens=3, loss=jnp.ones(8))
    return island

  def as_in_a_notebook():
    island = ddiloco.join(
      tmp_path, mixed(), learner=1, syncer=False, **settings
    )
    tree = island.params
    share(island)
    while not (island.over or loops[0].done() and loops[0].exception()):
      time.sleep(0.02)
      tree = island.step(decay(tree), tokens=3)
    assert island.step(tree, tokens=3) is tree
    return island

  with ThreadPoolExecutor() as threads:
    loops = [threads.submit(x) for x in (in_a_block, as_in_a_notebook)]
    islands = [loop.result() for loop in loops]
  assert [island.over for island in islands] == [COMPLETED] * 2
  assert islands[0].round == islands[1].round == newest_round(tmp_path) >= 40
  for mean in means.values():
    assert mean["variance"].tolist() == [0.5, 0.5] and mean["n"] == 7
  one, other = (island.final_params(DEADLINE_S) for island in islands)
  assert one.pop("count") > 0 and other.pop("count") > 0
  assert same(one, other) and np.array_equal(one["embed"], one["head"])
  assert one["half"].dtype == jnp.bfloat16 and one["half"].max() < 4
  assert "no evaluation" not in (tmp_path / "report.html").read_text()
  assert "no syncer" not in caplog.text
  loaded = ddiloco.load_params(tmp_path, like=mixed())
  assert loaded.pop("count") == 0 and same(loaded, one)
  # A checkpoint has lost the tie, but the run knows it.
  restored = jax.tree.map(np.array, mixed())
  with ddiloco.join(tmp_path, restored, syncer=False) as late:
    assert late.over == COMPLETED
    assert np.array_equal(late.params["head"], one["embed"])


@pytest.mark.soak
def test_a_loop_that_diverges_raises(trained):
  workdir, _ = trained
  with (
    pytest.raises(FloatingPointError, match="not finite"),
    ddiloco.join(workdir, params(1.0), syncer=False) as island,
  ):
    tree = jax.tree.map(lambda x: x * np.nan, train(island, island.params, 1))
    while not island.over:
      tree = train(island, tree, 1)


@pytest.mark.soak
def test_a_loop_that_is_left_without_a_syncer_raises(trained, monkeypatch):
  workdir, _ = trained
  failing = [sys.executable, "-S", "-c", "raise SystemExit('no luck')"]
  monkeypatch.setattr(children._shipped, "python", lambda: failing)
  monkeypatch.setattr(children, "FINAL_CODES", (1,))
  live = {"dead_after_s": 0.5, "heartbeat_s": 0.1, "lease_s": 0.5}
  with (
    pytest.raises(RuntimeError, match="(?s)has no syncer.*no luck"),
    ddiloco.join(
      f"file://{workdir}/exchange",
      params(1.0),
      workdir=workdir / "2",
      live=live,
    ) as island,
  ):
    train(island, island.params, 5000)


@pytest.mark.soak
def test_the_manuals_checkpoints_resume_the_optimizer(tmp_path, monkeypatch):
  monkeypatch.setattr(
    ddiloco, "join", functools.partial(ddiloco.join, **SETTINGS)
  )
  code = code_with("CheckpointManager", "docs/how-to/own-loop.md")
  batches = []

  def run(steps):
    state = TrainState.create(
      apply_fn=None, params=params(1.0), tx=optax.adam(0.01)
    )
    names = {"ddiloco": ddiloco, "ocp": ocp, "folder": tmp_path, "learner": 0}
    names |= {"state": state, "steps": steps, "save_every": 4}
    names["batch_at"] = batches.append
    names["train_step"] = lambda x, _: (x.apply_gradients(grads=x.params), 1.0)
    exec(compile(code, "own-loop.md", "exec"), names)
    return names["state"]

  run(6)
  assert run(7).opt_state[0].count == 7
  assert batches == [0, 1, 2, 3, 4, 5, 4, 5, 6]


NOTEBOOK = """
import sys
import ddiloco
from tests.loop.own_loop import SETTINGS, params, train

islands = []
for _ in range(2):  # The cell is run again, and nothing is ever closed.
  islands.append(ddiloco.join(sys.argv[1], params(1.0), learner=0, **SETTINGS))
  train(islands[-1], islands[-1].params, 8)
print([island.over for island in islands])
"""


@pytest.mark.soak
@pytest.mark.long
def test_an_island_without_a_block_is_closed_for_its_user(tmp_path):
  said = processes.run_python(NOTEBOOK, str(tmp_path), env={})
  assert said == f"{[LEFT, '']}\n"
  learner = json.loads((tmp_path / "summary.json").read_text())["learners"]["0"]
  assert learner["steps"] == 15  # The second start discards its first step.
  assert processes.processes_of(tmp_path) == {}
